//! Authenticates JWTs of external issuers: OIDC discovery, key fetching and claim mapping.
//! Source: `k8s.io/apiserver/plugin/pkg/authenticator/token/oidc`.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{UserInfo, Value};
use coracle_client::full_body;
use coracle_json::json;
use coracle_pki::{JwkSet, Jwt, JwtError};
use coracle_tasks::locked;
use futures::future::BoxFuture;
use http::{Request, Uri, header};
use http_body_util::{BodyExt, Limited};
use tokio::sync::Mutex;

use crate::config::access::{Claim, Expression, Issuer, Mapping};
use crate::outgoing::{self, CallRecord, Destination, Location, Outgoing, Trust};
use crate::time;

const DOCUMENT_BYTES_MAX: usize = 1 << 20;
const FETCH_TIME_MAX: Duration = Duration::from_secs(10);
/// Minimum time between key fetches, whatever tokens arrive.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Limit on cached issuers of distributed claims.
const OTHER_ISSUERS_MAX: usize = 64;
const HTTPS_PORT: u16 = 443;
/// Allowed clock skew. Source: go-oidc, which lets `nbf` be a minute ahead.
const NOT_BEFORE_LEEWAY_SECONDS: i64 = 60;

/// An issuer and its cached keys.
pub(super) struct TokenIssuer {
    issuer: Issuer,
    /// Read without a lock, so that tokens with a cached key never wait for a fetch.
    keys: ArcSwapOption<JwkSet>,
    /// Locked during a fetch.
    fetch_state: Mutex<FetchState>,
    pub(super) fetches: std::sync::Mutex<super::metrics::Loads>,
    key_calls: CallRecord,
    claim_calls: CallRecord,
    /// Issuers of distributed claims.
    others: Mutex<HashMap<String, Arc<TokenIssuer>>>,
}

#[derive(Default)]
struct FetchState {
    location: Option<String>,
    /// The time of the last fetch.
    last: Option<Instant>,
}

impl TokenIssuer {
    pub(super) fn new(issuer: &Issuer) -> Self {
        let keys = ArcSwapOption::empty();
        Self {
            issuer: issuer.clone(),
            keys,
            fetch_state: Mutex::default(),
            fetches: Default::default(),
            key_calls: CallRecord::new(&format!("the OIDC issuer {}", issuer.url)),
            claim_calls: CallRecord::new(&format!("the source of distributed claims of {}", issuer.url)),
            others: Mutex::default(),
        }
    }

    pub(super) fn url(&self) -> &str {
        &self.issuer.url
    }

    /// Finds out where the keys are. After a failure, the first token tries again.
    pub(super) async fn prepare(&self, outgoing: &Outgoing) {
        match self.key_calls.observe(self.discover(outgoing).await) {
            Ok(location) => self.fetch_state.lock().await.location = Some(location),
            Err(error) => tracing::warn!(issuer = %self.issuer.url, %error, "failed to reach a token issuer"),
        }
    }

    /// Returns whether the keys are cached or can be fetched.
    pub(super) async fn is_ready(&self, outgoing: &Outgoing) -> bool {
        let cached = self.keys.load().is_some();
        cached || self.fetch(outgoing).await.is_ok()
    }

    /// Authenticates a token that names this issuer.
    pub(super) async fn identify(&self, outgoing: &Outgoing, jwt: &Jwt<'_>) -> Result<UserInfo, String> {
        self.validate(outgoing, jwt).await?;
        let failed = |error| format!("oidc: could not expand distributed claims: {error}");
        match self.resolve_distributed_claims(outgoing, jwt.claims()).await.map_err(failed)? {
            Some(expanded) => self.user(&expanded),
            None => self.user(jwt.claims()),
        }
    }

    /// Validates the token's algorithm, signature, validity period and audience.
    async fn validate(&self, outgoing: &Outgoing, jwt: &Jwt<'_>) -> Result<(), String> {
        let allowed = &self.issuer.algorithms;
        if !allowed.is_empty() && !allowed.iter().any(|algorithm| algorithm == jwt.algorithm()) {
            return Err(format!(
                "oidc: verify token: oidc: id token signed with unsupported algorithm, expected {allowed:?} got {:?}",
                jwt.algorithm()
            ));
        }
        self.verify(outgoing, jwt).await?;
        self.check_times(jwt.claims())?;
        self.check_audience(jwt.claims())
    }

    /// Returns the claims with a distributed groups claim resolved, or `None` if there is none.
    /// Source: OpenID Connect Core, 5.6.2.
    async fn resolve_distributed_claims(&self, outgoing: &Outgoing, claims: &Value) -> Result<Option<Value>, String> {
        let Some(Mapping::Claim(Claim { name, .. })) = &self.issuer.groups else { return Ok(None) };
        let Some(names) = claims.get("_claim_names").filter(|_| claims.get(name).is_none()) else { return Ok(None) };
        let names = names.as_object().ok_or("oidc: error parsing distributed claim names: they are no object")?;
        let sources = claims.get("_claim_sources").ok_or("oidc: no claim sources")?;
        let sources = sources.as_object().ok_or("oidc: could not parse claim sources: they are no object")?;
        let Some(source) = names.get(name).and_then(Value::as_str) else { return Ok(None) };
        let missing = || format!("id token _claim_names contained a source {source} missing in _claims_sources");
        let claim_source = sources.get(source).ok_or_else(missing)?;
        let url = claim_source.str_at(&["endpoint"]);
        if url.is_empty() {
            return Ok(None);
        }
        let response = self.get_bytes(outgoing, url, claim_source.str_at(&["access_token"])).await;
        let response = self.claim_calls.observe(response);
        let response = response.map_err(|error| format!("while getting distributed claim {name:?}: {error}"))?;
        let token = String::from_utf8_lossy(&response).trim().to_owned();
        let jwt = Jwt::parse(&token).map_err(|error| {
            format!("getting untrusted issuer from endpoint {url} failed for claim {name:?}: {error}")
        })?;
        let other = self.other_issuer(jwt.issuer()).await;
        let validated: BoxFuture<'_, _> = Box::pin(other.validate(outgoing, &jwt));
        validated.await.map_err(|error| format!("verify distributed claim token: {error}"))?;
        let value = jwt.claims().get(name).cloned().ok_or_else(|| {
            format!("jwt returned by distributed claim endpoint {url:?} did not contain claim: {name}")
        })?;
        let mut expanded = claims.clone();
        expanded[name] = value;
        Ok(Some(expanded))
    }

    /// Returns another issuer with this one's trust settings.
    async fn other_issuer(&self, url: &str) -> Arc<TokenIssuer> {
        let mut others = self.others.lock().await;
        if others.len() >= OTHER_ISSUERS_MAX {
            others.clear();
        }
        let issuer = || Issuer {
            url: url.to_owned(),
            discovery_url: crate::config::access::discovery_url(url, None),
            ..self.issuer.clone()
        };
        Arc::clone(others.entry(url.to_owned()).or_insert_with(|| Arc::new(Self::new(&issuer()))))
    }

    /// Verifies the signature. Refetches the keys if none matches, because issuers rotate them.
    async fn verify(&self, outgoing: &Outgoing, jwt: &Jwt<'_>) -> Result<(), String> {
        let failed = |error: JwtError| format!("oidc: verify token: failed to verify signature: {error}");
        if let Some(set) = self.keys.load_full() {
            match jwt.verify(&set) {
                Ok(()) => return Ok(()),
                Err(error @ (JwtError::Algorithm(_) | JwtError::Malformed)) => return Err(failed(error)),
                Err(_) => {}
            }
        }
        let set = self.fetch(outgoing).await?;
        jwt.verify(&set).map_err(failed)
    }

    async fn fetch(&self, outgoing: &Outgoing) -> Result<Arc<JwkSet>, String> {
        let mut fetch_state = self.fetch_state.lock().await;
        if fetch_state.last.is_some_and(|at| at.elapsed() < FETCH_INTERVAL_MIN) {
            return self.keys.load_full().ok_or_else(|| "oidc: authenticator not initialized".to_owned());
        }
        fetch_state.last = Some(Instant::now());
        let read = self.key_calls.observe(self.read_keys(outgoing, &mut fetch_state.location).await);
        // Callers that waited for this fetch must not repeat it.
        fetch_state.last = Some(Instant::now());
        let keys = Arc::new(read.inspect_err(|error| {
            locked(&self.fetches).failed();
            tracing::warn!(issuer = %self.issuer.url, %error, "failed to fetch the keys of a token issuer");
        })?);
        self.keys.store(Some(Arc::clone(&keys)));
        Ok(keys)
    }

    /// Fetches the key set. A failure clears `location`, so that the next attempt repeats discovery.
    async fn read_keys(&self, outgoing: &Outgoing, location: &mut Option<String>) -> Result<JwkSet, String> {
        let url = match location.take() {
            Some(cached) => cached,
            None => self.discover(outgoing).await?,
        };
        let body = self.get_bytes(outgoing, &url, "").await?;
        let document: Value = coracle_json::from_slice(&body).map_err(|error| format!("oidc: Get {url:?}: {error}"))?;
        let keys = JwkSet::read(&document).ok_or_else(|| format!("oidc: {url:?} holds no key set"))?;
        locked(&self.fetches).succeeded(Some(crate::config::access::hash(&body)));
        *location = Some(url);
        Ok(keys)
    }

    async fn discover(&self, outgoing: &Outgoing) -> Result<String, String> {
        let document = self.get(outgoing, &self.issuer.discovery_url).await?;
        let issuer = document.str_at(&["issuer"]);
        if issuer != self.issuer.url {
            return Err(format!(
                "oidc: issuer did not match the issuer returned by provider, expected {:?} got {issuer:?}",
                self.issuer.url
            ));
        }
        let location = document.str_at(&["jwks_uri"]);
        if location.is_empty() {
            Err("oidc: the provider names no jwks_uri".to_owned())
        } else {
            Ok(location.to_owned())
        }
    }

    async fn get(&self, outgoing: &Outgoing, url: &str) -> Result<Value, String> {
        let body = self.get_bytes(outgoing, url, "").await?;
        coracle_json::from_slice(&body).map_err(|error| format!("oidc: Get {url:?}: {error}"))
    }

    async fn get_bytes(&self, outgoing: &Outgoing, url: &str, token: &str) -> Result<Bytes, String> {
        let failed = |cause: String| format!("oidc: Get {url:?}: {cause}");
        let uri: Uri = url.parse().map_err(|error: http::uri::InvalidUri| failed(error.to_string()))?;
        if uri.scheme_str() != Some("https") {
            return Err(failed("URL scheme must be https".to_owned()));
        }
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let trust = match &self.issuer.ca_pem {
            Some(pem) => Trust::Bundle(pem.as_bytes().to_vec()),
            None => Trust::System,
        };
        let to = Destination {
            location: Location::Host {
                host: host.clone(),
                port: uri.port_u16().unwrap_or(HTTPS_PORT),
                network: self.issuer.network,
            },
            server_name: host,
            trust,
            identity: outgoing::Identity::Anonymous,
        };
        let exchange = async {
            let mut request = Request::get(uri)
                .header(header::ACCEPT, "application/json")
                .header(header::USER_AGENT, "kube-apiserver");
            if !token.is_empty() {
                request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
            }
            let request = request.body(full_body("")).map_err(|error| error.to_string())?;
            let response = outgoing.send(&to, request).await?;
            let status = response.status();
            let body = Limited::new(response.into_body(), DOCUMENT_BYTES_MAX).collect().await;
            let body = body.map_err(|error| error.to_string())?.to_bytes();
            if !status.is_success() {
                return Err(format!("the provider answered {}", status.as_u16()));
            }
            Ok(body)
        };
        match tokio::time::timeout(FETCH_TIME_MAX, exchange).await {
            Ok(response) => response.map_err(failed),
            Err(_) => Err(failed("context deadline exceeded".to_owned())),
        }
    }

    fn check_times(&self, claims: &Value) -> Result<(), String> {
        let now = time::now().as_second();
        let seconds = |field: &str| {
            let Some(value) = claims.get(field).filter(|value| !value.is_null()) else { return Ok(None) };
            let number = value.as_f64().or_else(|| value.as_str()?.parse().ok());
            #[allow(clippy::cast_possible_truncation)]
            match number.filter(|seconds| seconds.abs() < 2_f64.powi(63)) {
                Some(seconds) => Ok(Some(seconds as i64)),
                None => Err(format!("oidc: verify token: oidc: failed to unmarshal claims: {field} is no time")),
            }
        };
        match seconds("exp")? {
            Some(expires) if now < expires => {}
            Some(expires) => {
                return Err(format!("oidc: verify token: oidc: token is expired (Token Expiry: {expires})"));
            }
            None => return Err("oidc: verify token: oidc: token has no expiry".to_owned()),
        }
        if seconds("nbf")?.is_some_and(|from| from > now + NOT_BEFORE_LEEWAY_SECONDS) {
            return Err("oidc: verify token: oidc: current time is before the nbf (not before) time".to_owned());
        }
        Ok(())
    }

    fn check_audience(&self, claims: &Value) -> Result<(), String> {
        let actual = texts(claims.get("aud").unwrap_or(&Value::Null)).unwrap_or_default();
        let expected = &self.issuer.audiences;
        if actual.iter().any(|audience| expected.contains(audience)) {
            return Ok(());
        }
        Err(format!("oidc: verify token: oidc: expected audience in {expected:?} got {actual:?}"))
    }

    fn user(&self, claims: &Value) -> Result<UserInfo, String> {
        let issuer = &self.issuer;
        let user = UserInfo {
            username: username(&issuer.username, claims)?,
            groups: issuer.groups.as_ref().map_or(Ok(Vec::new()), |mapping| groups(mapping, claims))?,
            uid: issuer.uid.as_ref().map_or(Ok(String::new()), |mapping| uid(mapping, claims))?,
            extra: extra(&issuer.extra, claims)?,
        };
        for (claim, expected) in &issuer.required_claims {
            let value = claims.get(claim);
            let value = value.ok_or_else(|| format!("oidc: required claim {claim} not present in ID token"))?;
            let value = value.as_str().ok_or_else(|| format!("oidc: parse claim {claim}: it is no string"))?;
            if value != expected {
                return Err(format!(
                    "oidc: required claim {claim} value does not match. Got = {value}, want = {expected}"
                ));
            }
        }
        check_rules(&issuer.claim_rules, claims)
            .map_err(|error| format!("oidc: error evaluating claim validation expression: {error}"))?;
        if !issuer.user_rules.is_empty() {
            // Rules see every field, even empty ones.
            let user_info =
                json!({"username": user.username, "uid": user.uid, "groups": user.groups, "extra": user.extra});
            check_rules(&issuer.user_rules, &user_info)
                .map_err(|error| format!("oidc: error evaluating user info validation rule: {error}"))?;
        }
        Ok(user)
    }
}

fn check_rules(rules: &[(Expression, String)], value: &Value) -> Result<(), String> {
    for (rule, message) in rules {
        if !rule.holds(value)? {
            return Err(format!("validation expression '{}' failed: {message}", rule.source));
        }
    }
    Ok(())
}

fn username(mapping: &Mapping, claims: &Value) -> Result<String, String> {
    match mapping {
        Mapping::Expression(expression) => {
            let value = expression
                .eval(claims)
                .map_err(|error| format!("oidc: error evaluating username claim expression: {error}"))?;
            match value.as_str() {
                Some("") => Err("oidc: empty username via CEL expression is not allowed".to_owned()),
                Some(name) => Ok(name.to_owned()),
                None => Err(
                    "oidc: error evaluating username claim expression: username claim expression must return a string"
                        .to_owned(),
                ),
            }
        }
        Mapping::Claim(Claim { name, prefix }) => {
            let value = claims.get(name).and_then(Value::as_str);
            let value = value.ok_or_else(|| format!("oidc: parse username claims {name:?}: claim not present"))?;
            // An unverified email address is not an identity.
            if name == "email"
                && let Some(verified) = claims.get("email_verified")
                && verified.as_bool() != Some(true)
            {
                return Err("oidc: email not verified".to_owned());
            }
            Ok(format!("{prefix}{value}"))
        }
    }
}

/// Reads a string or a list of strings.
fn texts(value: &Value) -> Option<Vec<String>> {
    match value {
        Value::Null => Some(Vec::new()),
        Value::String(text) => Some(vec![text.clone()]),
        Value::Array(items) => items.iter().map(|item| item.as_str().map(str::to_owned)).collect(),
        _ => None,
    }
}

fn groups(mapping: &Mapping, claims: &Value) -> Result<Vec<String>, String> {
    match mapping {
        Mapping::Expression(expression) => {
            let value = expression
                .eval(claims)
                .map_err(|error| format!("oidc: error evaluating group claim expression: {error}"))?;
            let found = texts(&value)
                .ok_or("oidc: error evaluating group claim expression: it is no string or list of strings")?;
            Ok(found.into_iter().filter(|group| !group.is_empty()).collect())
        }
        Mapping::Claim(Claim { name, prefix }) => {
            let Some(value) = claims.get(name) else { return Ok(Vec::new()) };
            let found = texts(value)
                .ok_or_else(|| format!("oidc: parse groups claim {name:?}: it is no string or list of strings"))?;
            Ok(found.into_iter().map(|group| format!("{prefix}{group}")).collect())
        }
    }
}

fn uid(mapping: &Mapping, claims: &Value) -> Result<String, String> {
    match mapping {
        Mapping::Expression(expression) => {
            let value = expression
                .eval(claims)
                .map_err(|error| format!("oidc: error evaluating uid claim expression: {error}"))?;
            let text = value.as_str().ok_or("oidc: error evaluating uid claim expression: it must return a string")?;
            Ok(text.to_owned())
        }
        Mapping::Claim(Claim { name, .. }) => {
            let value = claims.get(name).and_then(Value::as_str);
            value.map(str::to_owned).ok_or_else(|| format!("oidc: parse uid claim {name:?}: claim not present"))
        }
    }
}

fn extra(mappings: &[(String, Expression)], claims: &Value) -> Result<BTreeMap<String, Vec<String>>, String> {
    let mut extra = BTreeMap::new();
    let id = claims.str_at(&["jti"]);
    if !id.is_empty() {
        extra.insert(super::CREDENTIAL_ID.to_owned(), vec![format!("JTI={id}")]);
    }
    for (key, expression) in mappings {
        let failed = |error: &str| format!("oidc: error evaluating extra claim expression: {error}");
        let value = expression.eval(claims).map_err(|error| failed(&error))?;
        let mut found = texts(&value).ok_or_else(|| failed("it is no string or list of strings"))?;
        found.retain(|item| !item.is_empty());
        if !found.is_empty() {
            extra.insert(key.clone(), found);
        }
    }
    Ok(extra)
}
