//! Authentication. Tries the front proxy, client certificates, bearer tokens and anonymous access, in that order.
//! Source: `k8s.io/apiserver/pkg/authentication`, `pkg/kubeapiserver/authenticator/config.go`.
//!
//! A connection's client certificate is verified once. Each request is then authenticated by front proxy headers,
//! certificate or token (static, bootstrap, service account, JWT issuer, webhook), and is otherwise anonymous.

mod account;
mod bootstrap;
mod front_proxy;
mod jwt;
pub(crate) mod last_used;
mod metrics;
mod webhook;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use coracle_api_meta::{Status, UserInfo, Value};
use coracle_pki::{BootstrapToken, CertificateInfo, Jwt, LEGACY_ISSUER};
use coracle_store::{Key, Store};
use coracle_streams::UpgradeKind;
use coracle_tasks::{Task, locked};
use data_encoding::HEXLOWER;
use futures::future::BoxFuture;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, header};
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use crate::cache::Cache;
use crate::config::access::{Anonymous, Authentication};
use crate::config::{Config, StartError};
use crate::identity::sha256;
use crate::outgoing::Outgoing;
use crate::request::RequestCtx;
use crate::storage::Storage;
use account::Accounts;
use jwt::TokenIssuer;
use webhook::Webhook;

/// The caller of an in-process request.
#[derive(Clone)]
pub(crate) struct Caller(pub Arc<UserInfo>);

/// The identities that a connection's client certificate proves.
#[derive(Clone, Default)]
pub(crate) struct Peer {
    /// The certificate's user, if a client CA signed it.
    pub user: Option<Arc<UserInfo>>,
    /// The certificate's common name, if a front proxy CA signed it.
    pub proxy: Option<Arc<str>>,
    /// A certificate was presented but is not signed by a client CA, has expired, or has a malformed identity. Source:
    /// `x509.go`, whose error still allows token authentication but rules out anonymous access.
    pub is_untrusted: bool,
    /// The earliest expiry in the verified chain.
    pub expires: Option<jiff::Timestamp>,
}

/// The client's IP address.
#[derive(Clone, Copy)]
pub(crate) struct PeerAddress(pub std::net::IpAddr);

/// Sends GOAWAY on the request's HTTP/2 connection when notified.
#[derive(Clone)]
pub(crate) struct GoAway(pub Arc<Notify>);

const WEBSOCKET_BEARER: &str = "base64url.bearer.authorization.k8s.io.";
/// Size and TTL of the cache of verified external JWTs. Source: `tokencache`, 10 s.
const CACHED_TOKENS_MAX: usize = 4096;
const CACHED_TOKEN_TTL: Duration = Duration::from_secs(10);
/// Time between attempts to reach an issuer.
const ISSUER_INTERVAL: Duration = Duration::from_secs(10);
const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";
const BLANK_TOKEN: &str =
    "the provided Authorization header contains extra space before the bearer token, and is ignored";

pub(crate) struct Authenticator {
    accounts: Accounts,
    /// Taken once, by the task that records token use.
    usage_receiver: Mutex<Option<last_used::UsageReceiver>>,
    webhook: Option<Webhook>,
    active: ArcSwap<ActiveConfig>,
    /// The newest configuration that has issuers, and the task that waits for their keys.
    waiting: Mutex<Option<(Arc<ActiveConfig>, AbortHandle)>>,
    reloads: Mutex<metrics::Loads>,
}

/// The part of the configuration that can be reloaded.
struct ActiveConfig {
    issuers: Vec<Arc<TokenIssuer>>,
    anonymous: Anonymous,
    hash: Option<String>,
    /// Users of recently verified tokens. Per configuration, because another may map the same token differently.
    recent: Cache<[u8; 32], UserInfo>,
}

impl ActiveConfig {
    fn new(config: &Config, authentication: &Authentication) -> Self {
        let default = || Anonymous { enabled: config.anonymous, conditions: Vec::new() };
        Self {
            issuers: authentication.issuers.iter().map(|issuer| Arc::new(TokenIssuer::new(issuer))).collect(),
            anonymous: authentication.anonymous.clone().unwrap_or_else(default),
            hash: authentication.hash.clone(),
            recent: Cache::new(CACHED_TOKENS_MAX),
        }
    }

    /// Returns whether the keys of every issuer are available, fetching those that are missing.
    async fn is_ready(&self, outgoing: &Outgoing) -> bool {
        futures::future::join_all(self.issuers.iter().map(|issuer| issuer.is_ready(outgoing)))
            .await
            .into_iter()
            .all(|ready| ready)
    }
}

/// An authenticated user and the token's matching audiences.
#[derive(Debug, Clone)]
pub(crate) struct Identity {
    pub user: UserInfo,
    pub audiences: Vec<String>,
    pub notices: Option<TokenNotices>,
}

/// Notices about a deprecated, stale or malformed token.
#[derive(Debug, Clone, Default)]
pub(crate) struct TokenNotices {
    /// Audit annotations.
    annotations: Vec<(&'static str, String)>,
    /// A warning for the client.
    warning: Option<&'static str>,
}

impl TokenNotices {
    pub(crate) fn apply(&self, ctx: &RequestCtx) {
        for (key, value) in &self.annotations {
            ctx.annotate(key, value);
        }
        if let Some(text) = self.warning {
            ctx.warn(text);
        }
    }
}

/// Returns the user that a verified client certificate names, if any. A malformed identity is an error, not anonymous.
/// Source: `parseUIDFromCert`.
pub(crate) fn certificate_user(der: &[u8]) -> Result<Option<UserInfo>, String> {
    let info = CertificateInfo::from_der(der).map_err(|error| error.to_string())?;
    if info.common_name.is_empty() {
        return Ok(None);
    }
    let uid: &str = match info.uids.as_slice() {
        [] => "",
        [one] if !one.is_empty() => one,
        uids => return Err(format!("expected one UID that is not empty, found {uids:?}")),
    };
    let groups: Vec<&str> = info.organizations.iter().map(String::as_str).collect();
    let mut user = UserInfo::authenticated(&info.common_name, &groups);
    uid.clone_into(&mut user.uid);
    let hex = HEXLOWER.encode(&sha256(der));
    user.extra.insert(CREDENTIAL_ID.to_owned(), vec![format!("X509SHA256={hex}")]);
    Ok(Some(user))
}

/// Adds `system:authenticated` to any user that is not anonymous. Source: `group.NewAuthenticatedGroupAdder`.
fn with_authenticated_group(mut user: UserInfo) -> UserInfo {
    const GROUPS: [&str; 2] = ["system:authenticated", "system:unauthenticated"];
    if user.username != "system:anonymous" && !GROUPS.into_iter().any(|group| user.in_group(group)) {
        user.groups.push(GROUPS[0].to_owned());
    }
    user
}

fn is_authenticated(user: &UserInfo) -> bool {
    user.username != "system:anonymous" && !user.in_group("system:unauthenticated")
}

impl Authenticator {
    pub(crate) fn new(config: &Config) -> Result<Self, StartError> {
        let webhook = config.access.token_webhook.as_ref().map(Webhook::new).transpose();
        let (uses, usage_receiver) = last_used::channel();
        Ok(Self {
            accounts: Accounts::new(uses),
            usage_receiver: Mutex::new(Some(usage_receiver)),
            webhook: webhook.map_err(StartError::Access)?,
            active: ArcSwap::from_pointee(ActiveConfig::new(config, &config.access.authentication)),
            waiting: Mutex::default(),
            reloads: Mutex::new(metrics::Loads::starting_with(config.access.authentication.hash.clone())),
        })
    }

    /// Reads the issuers' discovery documents, so that a wrong URL or CA is logged before a user tries to log in.
    pub(crate) fn discover_issuers(&self, storage: &Arc<Storage>) {
        for issuer in self.active.load().issuers.clone() {
            let stopping = storage.stopping.clone();
            let storage = Arc::clone(storage);
            let discover = async move { issuer.prepare(&storage.outgoing).await };
            Task::finite("issuer discovery", stopping.run_until_cancelled_owned(discover)).spawn();
        }
    }

    pub(crate) fn count_failed_reload(&self) {
        locked(&self.reloads).failed();
    }

    pub(crate) fn usage_receiver(&self) -> Option<last_used::UsageReceiver> {
        self.usage_receiver.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Applies a new configuration once the keys of all its issuers are fetched, unless a newer one arrives first.
    /// Source: `updateAuthenticationConfig`.
    pub(crate) fn configure(self: &Arc<Self>, storage: &Arc<Storage>, authentication: &Authentication) {
        let active = Arc::new(ActiveConfig::new(&storage.config, authentication));
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, older)) = waiting.take() {
            older.abort();
        }
        if active.issuers.is_empty() {
            locked(&self.reloads).succeeded(active.hash.clone());
            self.active.store(active);
            return;
        }
        let weak = Arc::downgrade(storage);
        let authenticator = Arc::clone(self);
        let stopping = storage.stopping.clone();
        let next = Arc::clone(&active);
        let wait = async move {
            let mut has_failed = false;
            while let Some(storage) = weak.upgrade() {
                if next.is_ready(&storage.outgoing).await {
                    authenticator.activate(next);
                    return;
                }
                if !std::mem::replace(&mut has_failed, true) {
                    authenticator.count_failed_reload();
                }
                drop(storage);
                tokio::time::sleep(ISSUER_INTERVAL).await;
            }
        };
        *waiting = Some((
            active,
            Task::finite("authentication reload", stopping.run_until_cancelled_owned(wait)).spawn().abort_handle(),
        ));
    }

    /// Activates a configuration unless it was superseded. The check is needed because aborting a task is asynchronous.
    fn activate(&self, active: Arc<ActiveConfig>) {
        let waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        if waiting.as_ref().is_some_and(|(newest, _)| Arc::ptr_eq(newest, &active)) {
            locked(&self.reloads).succeeded(active.hash.clone());
            self.active.store(active);
            tracing::info!("reloaded the authentication configuration");
        }
    }

    /// Authenticates a request. Removes spent credentials and front proxy headers from it.
    pub(crate) async fn authenticate(&self, storage: &Storage, parts: &mut Parts) -> Result<Arc<UserInfo>, Status> {
        let user = self.identify(storage, parts).await;
        // Close unauthenticated HTTP/2 connections, which are cheap to abuse.
        // Source: `UnauthenticatedHTTP2DOSMitigation`.
        if !user.as_ref().is_ok_and(|user| is_authenticated(user))
            && let Some(GoAway(go_away)) = parts.extensions.get::<GoAway>()
        {
            go_away.notify_one();
        }
        let user = user?;
        if let Some(config) = &storage.config.access.request_header {
            front_proxy::strip(config, &mut parts.headers);
        }
        Ok(user)
    }

    async fn identify(&self, storage: &Storage, parts: &mut Parts) -> Result<Arc<UserInfo>, Status> {
        if let Some(Caller(user)) = parts.extensions.get::<Caller>() {
            return Ok(Arc::clone(user));
        }
        let mut peer = parts.extensions.get::<Peer>().cloned().unwrap_or_default();
        // A connection can outlive its certificate, which then counts as untrusted.
        if peer.expires.is_some_and(|at| at < crate::time::now()) {
            peer = Peer { is_untrusted: true, ..Peer::default() };
        }
        if let (Some(config), Some(name)) = (&storage.config.access.request_header, &peer.proxy)
            && let Some(user) = front_proxy::identify(config, name, &parts.headers)
        {
            return Ok(with_authenticated_group(user).into());
        }
        if let Some(user) = peer.user {
            return Ok(user);
        }
        let token = match bearer(&parts.headers) {
            Some(token) if !token.is_empty() => Some(token),
            blank => {
                if blank.is_some() {
                    parts.extensions.insert(TokenNotices { warning: Some(BLANK_TOKEN), ..TokenNotices::default() });
                }
                take_websocket_token(&mut parts.headers)?
            }
        };
        if let Some(token) = token {
            let audiences = storage.config.audiences();
            return match self.token(storage, &token, &audiences).await {
                Ok(identity) => {
                    if let Some(notices) = identity.notices {
                        parts.extensions.insert(notices);
                    }
                    Ok(identity.user.into())
                }
                Err(error) => {
                    tracing::debug!(%error, "rejected a bearer token");
                    Err(Status::unauthorized())
                }
            };
        }
        if peer.is_untrusted || !self.active.load().anonymous.allows(parts.uri.path()) {
            return Err(Status::unauthorized());
        }
        Ok(UserInfo::anonymous().into())
    }

    /// Returns the service account token counters with their metric names.
    pub(crate) fn account_tokens(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
        self.accounts.counts()
    }

    /// Authenticates a bearer token for one of `audiences`.
    pub(crate) fn token<'a>(
        &'a self,
        storage: &'a Storage,
        token: &'a str,
        audiences: &'a [&'a str],
    ) -> BoxFuture<'a, Result<Identity, String>> {
        Box::pin(self.authenticate_token(storage, token, audiences))
    }

    async fn authenticate_token(&self, storage: &Storage, token: &str, audiences: &[&str]) -> Result<Identity, String> {
        let config = &storage.config;
        if let Some(user) = config.static_tokens.get(token) {
            return with_api_audiences(config, with_authenticated_group(user.clone()), audiences);
        }
        if let Ok(parsed) = BootstrapToken::parse(token)
            && let Some(user) = bootstrap::identify(&*storage.store, &parsed)
        {
            return with_api_audiences(config, user, audiences);
        }
        let mut errors = Vec::new();
        if let Ok(jwt) = Jwt::parse(token) {
            // The cluster's issuer may equal the legacy one. Bound tokens differ by their `kubernetes.io` claim.
            if jwt.issuer() == LEGACY_ISSUER && jwt.claims().get("kubernetes.io").is_none() {
                // Check audiences first, so that a review for other audiences does not count as a use.
                let matching = with_api_audiences(config, UserInfo::default(), audiences);
                let found = matching.and_then(|matching| {
                    let (user, notices) = self.accounts.identify_legacy(config, &*storage.store, token)?;
                    Ok(Identity { user, notices: Some(notices), ..matching })
                });
                match found {
                    Ok(identity) => return Ok(identity),
                    Err(error) => errors.push(error),
                }
            } else if config.issuers().contains(&jwt.issuer()) {
                if let Some((signer, key_id)) = config.tokens.signer.as_ref().zip(jwt.key_id()) {
                    Box::pin(signer.learn(key_id)).await;
                }
                match self.accounts.identify(config, &*storage.store, token, audiences) {
                    Ok(identity) => return Ok(identity),
                    Err(error) => errors.push(error),
                }
            } else if let Some(found) = self.identify_jwt(storage, token, &jwt).await {
                match found {
                    Ok(user) => return with_api_audiences(config, with_authenticated_group(user), audiences),
                    Err(error) => errors.push(error),
                }
            }
        }
        if let Some(webhook) = &self.webhook {
            match Box::pin(webhook.identify(token, audiences, &config.audiences())).await {
                Ok(Some(identity)) => {
                    return Ok(Identity { user: with_authenticated_group(identity.user), ..identity });
                }
                Ok(None) => {}
                Err(error) => errors.push(error),
            }
        }
        errors.insert(0, "invalid bearer token".to_owned());
        Err(if let [one] = errors.as_slice() { one.clone() } else { format!("[{}]", errors.join(", ")) })
    }

    /// Authenticates a JWT of a configured issuer. Returns `None` if its issuer is not configured.
    async fn identify_jwt(&self, storage: &Storage, token: &str, jwt: &Jwt<'_>) -> Option<Result<UserInfo, String>> {
        let active = self.active.load_full();
        // Google may omit the scheme. Source: `untrustedIssuer`.
        let named = match jwt.issuer() {
            "accounts.google.com" => "https://accounts.google.com",
            url => url,
        };
        let issuer = active.issuers.iter().find(|issuer| issuer.url() == named)?;
        let key = sha256(token);
        if let Some(user) = active.recent.get(&key) {
            return Some(Ok(user));
        }
        let found = Box::pin(issuer.identify(&storage.outgoing, jwt)).await;
        if let Ok(user) = &found {
            active.recent.put(key, user.clone(), CACHED_TOKEN_TTL);
        }
        Some(found)
    }
}

/// Treats a token without audiences as having those of the API server.
/// Source: `authenticator.WrapAudienceAgnosticToken`.
fn with_api_audiences(config: &Config, user: UserInfo, audiences: &[&str]) -> Result<Identity, String> {
    let api_audiences = config.audiences();
    let matching: Vec<String> = audiences
        .iter()
        .filter(|audience| api_audiences.contains(audience))
        .map(|&audience| audience.to_owned())
        .collect();
    if matching.is_empty() {
        return Err(format!("token audiences {api_audiences:?} is invalid for the target audiences {audiences:?}"));
    }
    Ok(Identity { user, audiences: matching, notices: None })
}

/// Describes the credentials of an unauthenticated request, for the audit log. Source: `getAuthMethods`.
pub(crate) fn failure_message(parts: &Parts) -> String {
    let mut methods = Vec::new();
    let value = parts.headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()).unwrap_or_default();
    match value.trim().split_once(' ') {
        Some((scheme, _)) if scheme.eq_ignore_ascii_case("basic") => methods.push("basic"),
        Some((scheme, _)) if scheme.eq_ignore_ascii_case("bearer") => methods.push("bearer"),
        _ => {}
    }
    let peer = parts.extensions.get::<Peer>();
    if peer.is_some_and(|peer| peer.is_untrusted || peer.user.is_some() || peer.proxy.is_some()) {
        methods.push("x509");
    }
    if methods.is_empty() {
        return "Authentication failed, no credentials provided".to_owned();
    }
    format!("Authentication failed, attempted: {}", methods.join(", "))
}

/// Returns the bearer token, which is empty if an extra space precedes it.
fn bearer(headers: &HeaderMap) -> Option<String> {
    // Decode lossily: a non-ASCII token must fail rather than count as anonymous.
    let value = String::from_utf8_lossy(headers.get(header::AUTHORIZATION)?.as_bytes());
    // Source: `bearertoken.go`, which splits at every space.
    let mut parts = value.trim().split(' ');
    let scheme = parts.next()?;
    let token = parts.next()?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.to_owned())
}

/// Extracts the bearer token from the WebSocket subprotocols, and removes it so that no backend receives it.
/// Source: `k8s.io/apiserver/pkg/authentication/request/websocket`.
fn take_websocket_token(headers: &mut HeaderMap) -> Result<Option<String>, Status> {
    if coracle_streams::is_upgrade(headers) != Some(UpgradeKind::WebSocket) {
        return Ok(None);
    }
    let sent = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|value| value.to_str().ok());
    let (tokens, others): (Vec<&str>, Vec<&str>) =
        sent.flat_map(|value| value.split(',')).map(str::trim).partition(|name| name.starts_with(WEBSOCKET_BEARER));
    let encoded = match tokens.as_slice() {
        [] => return Ok(None),
        [one] if !others.is_empty() => one.trim_start_matches(WEBSOCKET_BEARER).trim_end_matches('='),
        _ => return Err(Status::unauthorized()),
    };
    let token = URL_SAFE_NO_PAD.decode(encoded).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let token = token.ok_or_else(Status::unauthorized)?;
    let others = HeaderValue::from_str(&others.join(",")).map_err(|_| Status::unauthorized())?;
    headers.insert(header::SEC_WEBSOCKET_PROTOCOL, others);
    Ok(Some(token).filter(|token| !token.is_empty()))
}

fn load(store: &dyn Store, collection: &str, name: &str) -> Option<Value> {
    let entry = store.local_get(&Key::new(collection, name))?;
    coracle_json::from_slice(&entry.value).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn pending_configuration_yields_to_a_newer_one() {
        let active = |enabled| {
            let anonymous = Anonymous { enabled, conditions: Vec::new() };
            Arc::new(ActiveConfig { issuers: Vec::new(), anonymous, hash: None, recent: Cache::new(1) })
        };
        let (uses, _receiver) = last_used::channel();
        let authenticator = Authenticator {
            accounts: Accounts::new(uses),
            usage_receiver: Mutex::default(),
            webhook: None,
            active: ArcSwap::new(active(false)),
            reloads: Mutex::default(),
            waiting: Mutex::default(),
        };
        let older = active(true);
        let newer = active(true);
        authenticator.activate(Arc::clone(&older));
        assert!(!authenticator.active.load().anonymous.enabled, "superseded by a configuration without issuers");
        let task = tokio::spawn(async {}).abort_handle();
        *authenticator.waiting.lock().expect("lock") = Some((Arc::clone(&newer), task));
        authenticator.activate(older);
        assert!(!authenticator.active.load().anonymous.enabled, "superseded by a pending configuration");
        authenticator.activate(newer);
        assert!(authenticator.active.load().anonymous.enabled);
    }

    #[test]
    fn accepts_non_ascii_tokens() {
        let mut headers = HeaderMap::new();
        headers.insert(header::AUTHORIZATION, HeaderValue::from_bytes("Bearer schlüssel".as_bytes()).expect("value"));
        assert_eq!(bearer(&headers).as_deref(), Some("schlüssel"));
    }

    #[test]
    fn strips_the_token_from_websocket_protocols() {
        let token = format!("{WEBSOCKET_BEARER}{}", URL_SAFE_NO_PAD.encode("secret"));
        let take = |protocols: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
            headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
            headers.insert(header::SEC_WEBSOCKET_PROTOCOL, protocols.parse().expect("value"));
            let taken = take_websocket_token(&mut headers).map_err(|status| status.code);
            (taken, headers[header::SEC_WEBSOCKET_PROTOCOL].to_str().expect("text").to_owned())
        };
        let (taken, left) = take(&format!("a, {token}, b"));
        assert_eq!((taken, left.as_str()), (Ok(Some("secret".to_owned())), "a,b"));
        assert_eq!(take("a, b").0, Ok(None));
        assert_eq!(take(&token).0, Err(401), "no subprotocol is left to negotiate");
        assert_eq!(take(&format!("a, {token}, {token}")).0, Err(401));
    }
}
