//! The requests of one pull or push to one endpoint: choice of scheme, redirects, authentication and retries.
//!
//! Credentials and tokens are kept per origin. A mirror or the target of a redirect gets only the credentials that
//! name it, never those of the registry.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use coracle_http_client::url::{self, Origin};
use coracle_http_client::{REDIRECTS_MAX, Result as SendResult, Stage, redirect_target};
use http::header::{AUTHORIZATION, HeaderValue, RANGE};
use http::{HeaderMap, Method, Response, StatusCode, Uri};
use hyper::body::Incoming;
use tokio::sync::Mutex;

use crate::challenge::Challenge;
use crate::hosts::{Endpoint, is_registry_itself};
use crate::http::{Client, discard};
use crate::payload::Payload;
use crate::retry::{self, Backoff};
use crate::token::TokenRequest;
use crate::{Config, Credentials, Error, Reference, Result, mirrors, silent_mirrors};

/// What a session's tokens must permit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Pull,
    Push,
    Login,
}

pub(crate) struct Session<'a> {
    pub endpoint: Endpoint,
    pub access: Access,
    config: &'a Config,
    pub reference: &'a Reference,
    /// For the registry that the reference names.
    credentials: &'a Credentials,
    client: Client,
    /// Its place among the endpoints of the repository.
    pub place: usize,
    pub is_last: bool,
    /// Whether this mirror has limited the rate, failed or sent wrong content in this pull.
    was_passed_over: AtomicBool,
    /// Whether no other endpoint could stand in for it then, so that it is waited for from now on.
    is_last_resort: AtomicBool,
    /// Set by the first response.
    scheme: OnceLock<&'static str>,
    unreachable: AtomicBool,
    is_rate_limited: AtomicBool,
    /// Whether it has answered the request for a manifest with something else, such as a web page.
    pub is_no_registry: AtomicBool,
    /// Whether the network has failed a request, so that no TLS setting would help.
    pub has_network_error: AtomicBool,
    /// The `Authorization` header of each origin that has challenged a request.
    authorizations: Mutex<BTreeMap<Origin, HeaderValue>>,
}

impl<'a> Session<'a> {
    /// `is_last` says that no other endpoint can be tried, so that server errors are worth a retry.
    pub fn new(
        endpoint: Endpoint,
        config: &'a Config,
        reference: &'a Reference,
        credentials: &'a Credentials,
        is_last: bool,
    ) -> Self {
        Self {
            client: Client::new(config, &endpoint),
            endpoint,
            access: Access::Pull,
            config,
            reference,
            credentials,
            place: 0,
            is_last,
            was_passed_over: AtomicBool::new(false),
            is_last_resort: AtomicBool::new(false),
            scheme: OnceLock::new(),
            unreachable: AtomicBool::new(false),
            is_rate_limited: AtomicBool::new(false),
            is_no_registry: AtomicBool::new(false),
            has_network_error: AtomicBool::new(false),
            authorizations: Mutex::default(),
        }
    }

    /// Whether this is a mirror that has never responded as a registry, and so is not worth another try in this pull.
    pub fn is_unreachable(&self) -> bool {
        !self.is_last && (self.is_silent() || self.is_no_registry.load(Ordering::Relaxed))
    }

    /// Whether it has been asked, and has never responded.
    pub fn is_silent(&self) -> bool {
        self.scheme.get().is_none() && self.unreachable.load(Ordering::Relaxed)
    }

    /// Whether its failures are retried, instead of being left to the next endpoint.
    pub fn is_waited_for(&self) -> bool {
        self.is_last || self.is_last_resort.load(Ordering::Relaxed)
    }

    /// Whether this is a mirror that is asked only when all other endpoints have failed.
    pub fn is_passed_over(&self) -> bool {
        self.was_passed_over.load(Ordering::Relaxed) && !self.is_waited_for()
    }

    /// Prefers the other endpoints for the rest of the pull, and says so once. Returns `false` if this one is waited for.
    pub fn pass_over(&self, reason: &dyn Display) -> bool {
        if self.is_waited_for() {
            return false;
        }
        if !self.was_passed_over.swap(true, Ordering::Relaxed) {
            tracing::warn!("passing over the registry mirror {}: {reason}", self.endpoint.authority);
        }
        true
    }

    /// If this mirror was passed over, makes it one that is waited for and returns `true`.
    pub fn become_last_resort(&self) -> bool {
        let was_passed_over = self.was_passed_over.load(Ordering::Relaxed);
        self.is_last_resort.fetch_or(was_passed_over, Ordering::Relaxed);
        was_passed_over
    }

    /// Whether any request has got status 429.
    pub fn is_rate_limited(&self) -> bool {
        self.is_rate_limited.load(Ordering::Relaxed)
    }

    /// Returns the URL of a path below the repository, such as `manifests/latest`.
    pub fn uri(&self, path: &str) -> Result<Uri> {
        let Endpoint { authority, path: root, .. } = &self.endpoint;
        let Reference { registry, repository, .. } = self.reference;
        let scheme = *self.scheme.get().unwrap_or(&self.endpoint.scheme);
        let mut text = format!("{scheme}://{authority}{root}/{repository}/{path}");
        if !is_registry_itself(&Origin::new(scheme == "https", authority), registry) {
            // Tells a mirror of several registries which one is meant.
            text += "?ns=";
            text.extend(form_urlencoded::byte_serialize(registry.as_bytes()));
        }
        Ok(url::parse(&text)?)
    }

    /// Requests a path below the repository and returns the final response, whatever its status. Its extensions have
    /// the [`Uri`] that it came from.
    pub async fn request(&self, method: &Method, path: &str, headers: &HeaderMap) -> Result<Response<Incoming>> {
        self.request_uri(method, self.uri(path)?, headers).await
    }

    /// Like [`Self::request`], for any URL.
    pub async fn request_uri(&self, method: &Method, uri: Uri, headers: &HeaderMap) -> Result<Response<Incoming>> {
        self.request_with_body(method, uri, headers, &Payload::default()).await
    }

    /// Like [`Self::request_uri`], with a body that is sent again at each attempt. A blob is sent again only after a
    /// challenge or a redirect: a failed attempt leaves its upload in an unknown state.
    #[coracle_tasks::boxed]
    pub async fn request_with_body(
        &self,
        method: &Method,
        mut uri: Uri,
        headers: &HeaderMap,
        body: &Payload,
    ) -> Result<Response<Incoming>> {
        let mut redirects = 0;
        let mut backoff = Backoff::default();
        let mut challenged = Vec::new();
        let repeats = !matches!(body, Payload::Blob { .. });
        loop {
            let authorization = self.authorizations.lock().await.get(&Origin::of(&uri)).cloned();
            let mut headers = headers.clone();
            headers.extend(authorization.clone().map(|value| (AUTHORIZATION, value)));
            let mut response = match self.send(method, &mut uri, headers, body).await {
                Ok(response) => response,
                Err(error) if repeats && self.may_retry(error.stage) && backoff.wait(None).await => continue,
                Err(error) => {
                    if !self.unreachable.swap(true, Ordering::Relaxed) && self.is_unreachable() {
                        self.report_silence(&error);
                    }
                    self.has_network_error
                        .store(error.tls_fault.is_none() && error.stage != Stage::Fatal, Ordering::Relaxed);
                    return Err(error.into());
                }
            };
            let status = response.status();
            self.note_status(status);
            let origin = Origin::of(&uri);
            let retry_after = retry::retry_after(response.headers(), SystemTime::now());
            if let Some(target) = redirect_target(&uri, &response)? {
                redirects += 1;
                if redirects > REDIRECTS_MAX {
                    return Err(Error::Registry(format!(
                        "{}: stopped after {REDIRECTS_MAX} redirects",
                        url::redacted(&uri)
                    )));
                }
                uri = target;
            } else if status == StatusCode::UNAUTHORIZED && !challenged.contains(&origin) {
                if !self.authorize(&origin, &Challenge::all(response.headers()), authorization).await? {
                    return Ok(response);
                }
                challenged.push(origin);
            } else if repeats && retry::is_transient(status, self.is_waited_for()) && backoff.wait(retry_after).await {
                // The token may have expired during the wait.
                challenged.clear();
            } else {
                if status == StatusCode::TOO_MANY_REQUESTS {
                    self.pass_over(&status);
                }
                response.extensions_mut().insert(uri);
                return Ok(response);
            }
            discard(response).await;
        }
    }

    /// Requests a range that is not empty, from a URL that has responded before. Makes only one attempt.
    pub async fn request_range(&self, mut uri: Uri, range: Range<u64>) -> Result<Response<Incoming>> {
        let value = header_value(&format!("bytes={}-{}", range.start, range.end - 1))?;
        let mut headers = HeaderMap::from_iter([(RANGE, value)]);
        let authorization = self.authorizations.lock().await.get(&Origin::of(&uri)).cloned();
        headers.extend(authorization.map(|value| (AUTHORIZATION, value)));

        let response = self.send(&Method::GET, &mut uri, headers, &Payload::default()).await?;
        self.note_status(response.status());
        Ok(response)
    }

    fn note_status(&self, status: StatusCode) {
        self.is_rate_limited.fetch_or(status == StatusCode::TOO_MANY_REQUESTS, Ordering::Relaxed);
    }

    fn report_silence(&self, error: &coracle_http_client::Error) {
        let mirror = &self.endpoint.authority;
        let advice = if self.endpoint.is_of_cluster {
            format!(
                "; to pull without the cluster's mirrors, add `registry-mirror: [none]` to {}",
                mirrors::config_file()
            )
        } else {
            String::new()
        };
        tracing::warn!(%error, "skipping the registry mirror {mirror}, which does not respond{advice}");

        if error.stage == Stage::Dial {
            silent_mirrors::remember(self.config, &self.endpoint);
        }
    }

    /// Lets the next pull wait for this endpoint as long as for any other.
    pub fn forget_silence(&self) {
        silent_mirrors::forget(self.config, &self.endpoint);
    }

    /// Records the scheme of the endpoint's first response.
    fn set_scheme(&self, scheme: &'static str) {
        if self.scheme.set(scheme).is_ok() {
            self.forget_silence();
        }
    }

    /// A server that has responded during this pull may be restarting. One that never has is given up at once.
    fn may_retry(&self, stage: Stage) -> bool {
        let has_responded = self.scheme.get().is_some();
        match stage {
            Stage::Protocol => self.is_last || has_responded,
            Stage::Dial | Stage::Timeout => self.is_last && has_responded,
            Stage::Fatal => false,
        }
    }

    /// Whether `origin` is the endpoint, over the scheme in use or over TLS.
    fn is_endpoint(&self, origin: &Origin) -> bool {
        origin.has_authority(&self.endpoint.authority) && !self.is_downgrade(origin)
    }

    fn is_downgrade(&self, origin: &Origin) -> bool {
        !origin.tls && self.scheme.get() == Some(&"https")
    }

    /// Sends one request. The first to the endpoint finds out its scheme, and changes `uri` if it is the fallback.
    async fn send(
        &self,
        method: &Method,
        uri: &mut Uri,
        mut headers: HeaderMap,
        body: &Payload,
    ) -> SendResult<Response<Incoming>> {
        if !self.is_endpoint(&Origin::of(uri)) {
            return self.client.send(method, uri, headers, body.clone()).await;
        }
        for (name, value) in &self.endpoint.headers {
            // A token from a challenge replaces a configured `Authorization`.
            if name != AUTHORIZATION || !headers.contains_key(AUTHORIZATION) {
                headers.append(name, value.clone());
            }
        }
        let result = self.client.send(method, uri, headers.clone(), body.clone()).await;
        if self.scheme.get().is_none()
            && let Some(scheme) = self.endpoint.fallback_scheme
            && self.suggests_other_scheme(&result)
            && let Some((_, rest)) = uri.to_string().split_once("://")
            && let Ok(fallback) = url::parse(&format!("{scheme}://{rest}"))
        {
            match self.client.send(method, &fallback, headers, body.clone()).await {
                // A TLS server's reply to plain HTTP, after a handshake that failed for another reason.
                Ok(response) if scheme == "http" && response.status() == StatusCode::BAD_REQUEST => {}
                Ok(response) => {
                    self.set_scheme(scheme);
                    *uri = fallback;
                    return Ok(response);
                }
                // The server does speak TLS, so this error is the informative one.
                Err(error) if scheme == "https" && error.stage == Stage::Fatal => return Err(error),
                Err(_) => {}
            }
        }
        if result.is_ok() {
            self.set_scheme(self.endpoint.scheme);
        }
        result
    }

    fn suggests_other_scheme(&self, result: &SendResult<Response<Incoming>>) -> bool {
        match result {
            Ok(response) => self.endpoint.scheme == "http" && response.status() == StatusCode::BAD_REQUEST,
            // Without a port, the other scheme uses another one.
            Err(error) if error.stage == Stage::Dial => url::port_of(&self.endpoint.authority).is_none(),
            Err(error) => error.stage == Stage::Protocol,
        }
    }

    /// Responds to a challenge. Returns whether there is a new `Authorization` header to repeat the request with.
    async fn authorize(
        &self,
        origin: &Origin,
        challenges: &[Challenge],
        rejected: Option<HeaderValue>,
    ) -> Result<bool> {
        let mut authorizations = self.authorizations.lock().await;
        if authorizations.get(origin) != rejected.as_ref() {
            // A concurrent request has renewed it.
            return Ok(true);
        }
        let credentials = self.credentials_for(origin).await;
        let offered = |scheme: &str| challenges.iter().find(|challenge| challenge.scheme == scheme);
        let value = if !credentials.registry_token.is_empty() {
            format!("Bearer {}", credentials.registry_token)
        } else if let Some(challenge) = offered("bearer") {
            format!("Bearer {}", self.fetch_token(origin, challenge, &credentials).await?)
        } else if offered("basic").is_some() && !credentials.username.is_empty() {
            url::basic_authorization(&credentials)
        } else {
            return Ok(false);
        };
        authorizations.insert(origin.clone(), header_value(&value)?);
        Ok(true)
    }

    async fn fetch_token(&self, origin: &Origin, challenge: &Challenge, credentials: &Credentials) -> Result<String> {
        let request = TokenRequest::new(&self.client, credentials, challenge, &self.reference.repository, self.access)?;
        let realm = Origin::of(&request.realm);
        let insecure = !realm.tls && {
            let config = coracle_tasks::blocking(|| self.config.with_config_file())?;
            config.insecure_registries.iter().any(|authority| realm.has_authority(authority))
        };
        if origin.tls && !realm.tls && !credentials.is_anonymous() && !url::is_loopback(&realm.host) && !insecure {
            return Err(Error::Denied(format!(
                "refusing to send credentials to the token service at {realm} without TLS (see the setting insecure-registry)"
            )));
        }
        let token = request.fetch(self.is_waited_for()).await;
        if let Err(error @ Error::Registry(_)) = &token {
            self.pass_over(error);
        }
        token
    }

    async fn credentials_for(&self, origin: &Origin) -> Credentials {
        let is_protected = origin.tls || self.is_endpoint(origin) || url::is_loopback(&origin.host);
        if self.is_downgrade(origin) || !is_protected {
            return Credentials::default();
        }
        if let Some(credentials) = self.endpoint.credentials.as_ref().filter(|_| self.is_endpoint(origin)) {
            return credentials.clone();
        }
        if is_registry_itself(origin, &self.reference.registry) {
            return self.credentials.clone();
        }
        let name = origin.registry_name();
        let repository = &self.reference.repository;
        // In an image name, a bare host name such as `mirror` would be read as a Docker Hub user.
        if !name.contains(['.', ':']) && name != "localhost" {
            return Credentials::default();
        }
        self.config
            .node_credentials
            .lookup(&format!("{name}/{repository}"))
            .await
            .into_iter()
            .next()
            .unwrap_or_default()
    }
}

pub(crate) fn header_value(text: &str) -> Result<HeaderValue> {
    HeaderValue::from_str(text).map_err(|_| Error::Denied("credentials contain characters that cannot be sent".into()))
}
