//! Who asks. The proxy in front, then certificates, then bearer tokens, then nobody.
//! Source: `k8s.io/apiserver/pkg/authentication`, `pkg/kubeapiserver/authenticator/config.go`.

mod account;
mod bootstrap;
mod front_proxy;
mod jwt;
pub(crate) mod uses;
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
use futures::future::BoxFuture;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, header};
use sha2::{Digest, Sha256};
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use crate::access::{Anonymous, Authentication};
use crate::cache::Cache;
use crate::config::{Config, StartError};
use crate::http::Ctx;
use crate::outgoing::Outgoing;
use crate::server::Server;
use account::Accounts;
use jwt::TokenIssuer;
use webhook::Webhook;

/// The caller of an in-process request.
#[derive(Clone)]
pub(crate) struct Caller(pub Arc<UserInfo>);

/// What the certificate that a connection showed is good for.
#[derive(Clone, Default)]
pub(crate) struct Peer {
    /// The user that it names, where an authority of clients signed it.
    pub user: Option<Arc<UserInfo>>,
    /// Its common name, where the authority of front proxies signed it.
    pub proxy: Option<Arc<str>>,
    /// A certificate was shown for which no authority of clients vouches, that is over, or that names its user badly. Source:
    /// `x509.go`, whose error leaves it to tokens to say who it is, and lets nobody be anonymous.
    pub is_unknown: bool,
    /// When the certificate, or what it was trusted for, is over.
    pub expires: Option<jiff::Timestamp>,
}

/// Where a connection comes from.
#[derive(Clone, Copy)]
pub(crate) struct PeerAddress(pub std::net::IpAddr);

/// Tells the client of an HTTP/2 connection to come again on another.
#[derive(Clone)]
pub(crate) struct GoAway(pub Arc<Notify>);

const WEBSOCKET_BEARER: &str = "base64url.bearer.authorization.k8s.io.";
/// Tokens of other issuers that were checked lately. Source: `tokencache`, 10 s.
const CACHED_TOKENS_MAX: usize = 4096;
const CACHED_TOKEN_TTL: Duration = Duration::from_secs(10);
/// Issuers that could not be reached are asked again after this.
const ISSUER_INTERVAL: Duration = Duration::from_secs(10);
const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";
const BLANK_TOKEN: &str =
    "the provided Authorization header contains extra space before the bearer token, and is ignored";

pub(crate) struct Authenticator {
    accounts: Accounts,
    /// For who notes uses of tokens, once.
    told: Mutex<Option<uses::Told>>,
    webhook: Option<Webhook>,
    setup: ArcSwap<Setup>,
    /// The newest configuration with issuers, and what waits for these.
    waiting: Mutex<Option<(Arc<Setup>, AbortHandle)>>,
}

/// What can be configured anew.
struct Setup {
    issuers: Vec<Arc<TokenIssuer>>,
    anonymous: Anonymous,
    /// Users of tokens that were checked lately. Another configuration may judge the same tokens otherwise.
    recent: Cache<[u8; 32], UserInfo>,
}

impl Setup {
    fn new(config: &Config, authentication: &Authentication) -> Self {
        let default = || Anonymous { enabled: config.anonymous, conditions: Vec::new() };
        Self {
            issuers: authentication.issuers.iter().map(|issuer| Arc::new(TokenIssuer::new(issuer))).collect(),
            anonymous: authentication.anonymous.clone().unwrap_or_else(default),
            recent: Cache::new(CACHED_TOKENS_MAX),
        }
    }

    /// Whether the keys of every issuer are known; asks for those that are not.
    async fn is_ready(&self, outgoing: &Outgoing) -> bool {
        futures::future::join_all(self.issuers.iter().map(|issuer| issuer.is_ready(outgoing)))
            .await
            .into_iter()
            .all(|ready| ready)
    }
}

/// A user and the audiences that its token is for.
#[derive(Debug, Clone)]
pub(crate) struct Identity {
    pub user: UserInfo,
    pub audiences: Vec<String>,
    pub remarks: Option<Remarks>,
}

/// What is to be said of a token that should be another one.
#[derive(Debug, Clone, Default)]
pub(crate) struct Remarks {
    /// For the audit log.
    annotations: Vec<(&'static str, String)>,
    /// For the client.
    warning: Option<&'static str>,
}

impl Remarks {
    pub(crate) fn tell(&self, ctx: &Ctx) {
        for (key, value) in &self.annotations {
            ctx.annotate(key, value);
        }
        if let Some(text) = self.warning {
            ctx.warn(text);
        }
    }
}

/// The user that a verified client certificate names, if it does. Who is named in a way that nobody understands is not
/// anonymous either. Source: `parseUIDFromCert`.
pub(crate) fn user_of_certificate(der: &[u8]) -> Result<Option<UserInfo>, String> {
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
    let digest = Sha256::digest(der);
    let hex: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
    user.extra.insert(CREDENTIAL_ID.to_owned(), vec![format!("X509SHA256={hex}")]);
    Ok(Some(user))
}

/// Everybody who is somebody is in this group. Source: `group.NewAuthenticatedGroupAdder`.
fn authenticated(mut user: UserInfo) -> UserInfo {
    const GROUPS: [&str; 2] = ["system:authenticated", "system:unauthenticated"];
    if user.username != "system:anonymous" && !GROUPS.into_iter().any(|group| user.in_group(group)) {
        user.groups.push(GROUPS[0].to_owned());
    }
    user
}

fn is_somebody(user: &UserInfo) -> bool {
    user.username != "system:anonymous" && !user.in_group("system:unauthenticated")
}

impl Authenticator {
    pub(crate) fn new(config: &Config) -> Result<Self, StartError> {
        let webhook = config.access.token_webhook.as_ref().map(Webhook::new).transpose();
        let (uses, told) = uses::channel();
        Ok(Self {
            accounts: Accounts::new(uses),
            told: Mutex::new(Some(told)),
            webhook: webhook.map_err(StartError::Access)?,
            setup: ArcSwap::from_pointee(Setup::new(config, &config.access.authentication)),
            waiting: Mutex::default(),
        })
    }

    pub(crate) fn told(&self) -> Option<uses::Told> {
        self.told.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Takes another configuration as soon as each of its issuers has told its keys, unless a newer one comes before.
    /// Source: `updateAuthenticationConfig`.
    pub(crate) fn configure(server: &Arc<Server>, authentication: &Authentication) {
        let own = &server.authenticator;
        let setup = Arc::new(Setup::new(&server.config, authentication));
        let mut waiting = own.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, older)) = waiting.take() {
            older.abort();
        }
        if setup.issuers.is_empty() {
            own.setup.store(setup);
            return;
        }
        let (weak, stopping) = (Arc::downgrade(server), server.stopping().clone());
        let next = Arc::clone(&setup);
        let wait = async move {
            while let Some(server) = weak.upgrade() {
                if next.is_ready(&server.outgoing).await {
                    server.authenticator.settle(next);
                    return;
                }
                drop(server);
                tokio::time::sleep(ISSUER_INTERVAL).await;
            }
        };
        *waiting = Some((setup, tokio::spawn(stopping.run_until_cancelled_owned(wait)).abort_handle()));
    }

    /// Takes a configuration whose issuers are known, unless a newer one came: an end that was asked for comes late.
    fn settle(&self, setup: Arc<Setup>) {
        let waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        if waiting.as_ref().is_some_and(|(newest, _)| Arc::ptr_eq(newest, &setup)) {
            self.setup.store(setup);
            tracing::info!("the issuers of the new authentication configuration are known: it counts now");
        }
    }

    /// The user of a request. Credentials that are no longer needed are taken out of its headers, and so is what only a
    /// proxy in front may say.
    pub(crate) async fn request(&self, server: &Server, parts: &mut Parts) -> Result<Arc<UserInfo>, Status> {
        let user = self.identify(server, parts).await;
        // Strangers keep no connection that is so cheap to abuse. Source: `UnauthenticatedHTTP2DOSMitigation`.
        if !user.as_ref().is_ok_and(|user| is_somebody(user))
            && let Some(GoAway(told)) = parts.extensions.get::<GoAway>()
        {
            told.notify_one();
        }
        let user = user?;
        if let Some(config) = &server.config.access.request_header {
            front_proxy::strip(config, &mut parts.headers);
        }
        Ok(user)
    }

    async fn identify(&self, server: &Server, parts: &mut Parts) -> Result<Arc<UserInfo>, Status> {
        if let Some(Caller(user)) = parts.extensions.get::<Caller>() {
            return Ok(Arc::clone(user));
        }
        let mut peer = parts.extensions.get::<Peer>().cloned().unwrap_or_default();
        // Connections outlive the certificates that they began with, which are then as good as a stranger's.
        if peer.expires.is_some_and(|at| at < crate::time::now()) {
            peer = Peer { is_unknown: true, ..Peer::default() };
        }
        if let (Some(config), Some(name)) = (&server.config.access.request_header, &peer.proxy)
            && let Some(user) = front_proxy::identify(config, name, &parts.headers)
        {
            return Ok(authenticated(user).into());
        }
        if let Some(user) = peer.user {
            return Ok(user);
        }
        let token = match bearer(&parts.headers) {
            Some(token) if !token.is_empty() => Some(token),
            blank => {
                if blank.is_some() {
                    parts.extensions.insert(Remarks { warning: Some(BLANK_TOKEN), ..Remarks::default() });
                }
                take_protocol(&mut parts.headers)?
            }
        };
        if let Some(token) = token {
            let audiences = server.config.audiences();
            return match self.token(server, &token, &audiences).await {
                Ok(identity) => {
                    if let Some(remarks) = identity.remarks {
                        parts.extensions.insert(remarks);
                    }
                    Ok(identity.user.into())
                }
                Err(why) => {
                    tracing::debug!(%why, "a bearer token was refused");
                    Err(Status::unauthorized())
                }
            };
        }
        if peer.is_unknown || !self.setup.load().anonymous.allows(parts.uri.path()) {
            return Err(Status::unauthorized());
        }
        Ok(UserInfo::anonymous().into())
    }

    /// How often tokens of service accounts were used, by the names of metrics.
    pub(crate) fn account_tokens(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
        self.accounts.counts()
    }

    /// The user of a token that is meant for one of `audiences`; otherwise why not.
    pub(crate) fn token<'a>(
        &'a self,
        server: &'a Server,
        token: &'a str,
        audiences: &'a [&'a str],
    ) -> BoxFuture<'a, Result<Identity, String>> {
        Box::pin(self.look_up(server, token, audiences))
    }

    async fn look_up(&self, server: &Server, token: &str, audiences: &[&str]) -> Result<Identity, String> {
        let config = &server.config;
        if let Some(user) = config.static_tokens.get(token) {
            return own_audiences(config, authenticated(user.clone()), audiences);
        }
        if let Ok(parsed) = BootstrapToken::parse(token)
            && let Some(user) = bootstrap::identify(&*server.store, &parsed)
        {
            return own_audiences(config, user, audiences);
        }
        let mut errors = Vec::new();
        if let Ok(jwt) = Jwt::parse(token) {
            // The cluster's own issuer may have the same name; its tokens say what they are bound to in a claim of their own.
            if jwt.issuer() == LEGACY_ISSUER && jwt.claims().get("kubernetes.io").is_none() {
                // Audiences first: a token that is asked about for others does not count as used.
                let meant = own_audiences(config, UserInfo::default(), audiences);
                let found = meant.and_then(|meant| {
                    let (user, remarks) = self.accounts.identify_legacy(config, &*server.store, token)?;
                    Ok(Identity { user, remarks: Some(remarks), ..meant })
                });
                match found {
                    Ok(identity) => return Ok(identity),
                    Err(error) => errors.push(error),
                }
            } else if config.issuers().contains(&jwt.issuer()) {
                match self.accounts.identify(config, &*server.store, token, audiences) {
                    Ok(identity) => return Ok(identity),
                    Err(error) => errors.push(error),
                }
            } else if let Some(found) = self.issued(server, token, &jwt).await {
                match found {
                    Ok(user) => return own_audiences(config, authenticated(user), audiences),
                    Err(error) => errors.push(error),
                }
            }
        }
        if let Some(webhook) = &self.webhook {
            match Box::pin(webhook.identify(token, audiences, &config.audiences())).await {
                Ok(Some(identity)) => return Ok(Identity { user: authenticated(identity.user), ..identity }),
                Ok(None) => {}
                Err(error) => errors.push(error),
            }
        }
        errors.insert(0, "invalid bearer token".to_owned());
        Err(if let [one] = errors.as_slice() { one.clone() } else { format!("[{}]", errors.join(", ")) })
    }

    /// The user of a token of a configured issuer; `None` when there is no such issuer.
    async fn issued(&self, server: &Server, token: &str, jwt: &Jwt<'_>) -> Option<Result<UserInfo, String>> {
        let setup = self.setup.load_full();
        // Google names itself in two ways. Source: `untrustedIssuer`.
        let named = match jwt.issuer() {
            "accounts.google.com" => "https://accounts.google.com",
            url => url,
        };
        let issuer = setup.issuers.iter().find(|issuer| issuer.url() == named)?;
        let key: [u8; 32] = Sha256::digest(token.as_bytes()).into();
        if let Some(user) = setup.recent.get(&key) {
            return Some(Ok(user));
        }
        let found = Box::pin(issuer.identify(&server.outgoing, jwt)).await;
        if let Ok(user) = &found {
            setup.recent.put(key, user.clone(), CACHED_TOKEN_TTL);
        }
        Some(found)
    }
}

/// For tokens that say nothing of audiences: they are this API's. Source: `authenticator.WrapAudienceAgnosticToken`.
fn own_audiences(config: &Config, user: UserInfo, audiences: &[&str]) -> Result<Identity, String> {
    let own = config.audiences();
    let meant: Vec<String> =
        audiences.iter().filter(|audience| own.contains(audience)).map(|&audience| audience.to_owned()).collect();
    if meant.is_empty() {
        return Err(format!("token audiences {own:?} is invalid for the target audiences {audiences:?}"));
    }
    Ok(Identity { user, audiences: meant, remarks: None })
}

/// What a request that was refused showed, for the audit log. Source: `getAuthMethods`.
pub(crate) fn attempted(parts: &Parts) -> String {
    let mut methods = Vec::new();
    let value = parts.headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()).unwrap_or_default();
    match value.trim().split_once(' ') {
        Some((scheme, _)) if scheme.eq_ignore_ascii_case("basic") => methods.push("basic"),
        Some((scheme, _)) if scheme.eq_ignore_ascii_case("bearer") => methods.push("bearer"),
        _ => {}
    }
    let peer = parts.extensions.get::<Peer>();
    if peer.is_some_and(|peer| peer.is_unknown || peer.user.is_some() || peer.proxy.is_some()) {
        methods.push("x509");
    }
    if methods.is_empty() {
        return "Authentication failed, no credentials provided".to_owned();
    }
    format!("Authentication failed, attempted: {}", methods.join(", "))
}

/// The token of the header; empty when another blank stands before it.
fn bearer(headers: &HeaderMap) -> Option<String> {
    // Not ASCII alone: who shows a bad token is not nobody.
    let value = String::from_utf8_lossy(headers.get(header::AUTHORIZATION)?.as_bytes());
    // Source: `bearertoken.go`, which splits at each blank.
    let mut parts = value.trim().split(' ');
    let (scheme, token) = (parts.next()?, parts.next()?);
    scheme.eq_ignore_ascii_case("bearer").then(|| token.to_owned())
}

/// The token that a WebSocket shows as the name of a protocol. It is taken away, so that nobody behind this server gets it.
/// Source: `k8s.io/apiserver/pkg/authentication/request/websocket`.
fn take_protocol(headers: &mut HeaderMap) -> Result<Option<String>, Status> {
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
    async fn a_configuration_that_waited_gives_way_to_a_newer_one() {
        let setup = |enabled| {
            let anonymous = Anonymous { enabled, conditions: Vec::new() };
            Arc::new(Setup { issuers: Vec::new(), anonymous, recent: Cache::new(1) })
        };
        let (uses, _told) = uses::channel();
        let own = Authenticator {
            accounts: Accounts::new(uses),
            told: Mutex::default(),
            webhook: None,
            setup: ArcSwap::new(setup(false)),
            waiting: Mutex::default(),
        };
        let (older, newer) = (setup(true), setup(true));
        own.settle(Arc::clone(&older));
        assert!(!own.setup.load().anonymous.enabled, "the newest had no issuers to wait for");
        let task = tokio::spawn(async {}).abort_handle();
        *own.waiting.lock().expect("lock") = Some((Arc::clone(&newer), task));
        own.settle(older);
        assert!(!own.setup.load().anonymous.enabled, "a newer one waits");
        own.settle(newer);
        assert!(own.setup.load().anonymous.enabled);
    }

    #[test]
    fn tokens_in_letters_of_all_languages_are_tokens() {
        let mut headers = HeaderMap::new();
        headers.insert(header::AUTHORIZATION, HeaderValue::from_bytes("Bearer schlüssel".as_bytes()).expect("value"));
        assert_eq!(bearer(&headers).as_deref(), Some("schlüssel"));
    }

    #[test]
    fn tokens_of_websockets_go_no_further() {
        let token = format!("{WEBSOCKET_BEARER}{}", URL_SAFE_NO_PAD.encode("secret"));
        let take = |protocols: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
            headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
            headers.insert(header::SEC_WEBSOCKET_PROTOCOL, protocols.parse().expect("value"));
            let taken = take_protocol(&mut headers).map_err(|status| status.code);
            (taken, headers[header::SEC_WEBSOCKET_PROTOCOL].to_str().expect("text").to_owned())
        };
        let (taken, left) = take(&format!("a, {token}, b"));
        assert_eq!((taken, left.as_str()), (Ok(Some("secret".to_owned())), "a,b"));
        assert_eq!(take("a, b").0, Ok(None));
        assert_eq!(take(&token).0, Err(401), "no protocol is left to agree on");
        assert_eq!(take(&format!("a, {token}, {token}")).0, Err(401));
    }
}
