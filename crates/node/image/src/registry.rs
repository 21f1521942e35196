//! One repository of a registry and its mirrors. Source: OCI distribution specification 1.1.

use std::sync::atomic::Ordering;

use coracle_http_client::url;
use http::header::{ACCEPT, RANGE, RETRY_AFTER};
use http::{HeaderMap, Method, Response, StatusCode};
use hyper::body::Incoming;

use crate::hosts::Endpoint;
use crate::http::read_body;
use crate::manifest::{DOCKER_LIST, DOCKER_MANIFEST, Descriptor, OCI_INDEX, OCI_MANIFEST};
use crate::retry::{self, Backoff};
use crate::session::{Access, Session, header_value};
use crate::store::DOCUMENT_BYTES_MAX;
use crate::{Config, Credentials, Digest, Error, Reference, Result};

const ERROR_BODY_BYTES_MAX: u64 = 1 << 20;
const EXPLANATION_CHARS_MAX: usize = 500;
const DIGEST_HEADER: &str = "docker-content-digest";

pub(crate) struct Repository<'a> {
    pub reference: &'a Reference,
    /// Whether the pull has no credentials for the registry.
    pub is_anonymous: bool,
    /// One for each endpoint, in the order in which they are tried.
    sessions: Vec<Session<'a>>,
}

/// The result of resolving a reference.
pub(crate) struct Resolved {
    pub digest: Digest,
    /// The manifest or index, if it had to be downloaded to learn the digest.
    pub content: Option<Vec<u8>>,
}

impl<'a> Repository<'a> {
    pub fn new(
        endpoints: Vec<Endpoint>,
        config: &'a Config,
        reference: &'a Reference,
        credentials: &'a Credentials,
    ) -> Self {
        let count = endpoints.len();
        let session = |(index, endpoint)| Session::new(endpoint, config, reference, credentials, index + 1 == count);
        let sessions = endpoints.into_iter().enumerate().map(session).collect();
        Self { reference, is_anonymous: credentials.is_anonymous(), sessions }
    }

    /// Resolves the reference with `HEAD`, which does not count against Docker Hub's pull quota.
    pub async fn resolve(&self) -> Result<Resolved> {
        let mut failures = Failures::default();
        let by_tag = self.reference.digest.is_none();
        for session in self.sessions(by_tag) {
            match self.resolve_at(session).await {
                Ok(resolved) => return Ok(resolved),
                Err(error) => failures.push(session, error),
            }
        }

        // A mirror may only be slow, and the only one to have the image, so the next attempt waits for it in full.
        self.sessions.iter().for_each(Session::forget_silence);
        Err(self.with_advice(failures.into_error()).await)
    }

    /// Adds how to set a mirror, if the registry has none and cannot be reached.
    async fn with_advice(&self, error: Error) -> Error {
        if !matches!(&self.sessions[..], [only] if only.has_network_error.load(Ordering::Relaxed)) {
            return error;
        }

        let registry = self.reference.registry.clone();
        match coracle_tasks::spawn_blocking(move || crate::mirrors::advice(&registry)).await {
            Ok(advice) => Error::Registry(format!("{error}; {advice}")),
            Err(_) => error,
        }
    }

    async fn resolve_at(&self, session: &Session<'_>) -> Result<Resolved> {
        let path = format!("manifests/{}", self.reference.target());
        let response = session.request(&Method::HEAD, &path, &accept_manifests()?).await?;
        let status = response.status();
        if status == StatusCode::NOT_FOUND || retry::is_transient(status, true) {
            return Err(session.status_error(&Method::HEAD, &path, response).await);
        }
        let reported = response.headers().get(DIGEST_HEADER).and_then(|value| Digest::parse(value.to_str().ok()?).ok());
        if let Some(digest) = self.reference.digest.clone().or(reported).filter(|_| status.is_success()) {
            return Ok(Resolved { digest, content: None });
        }
        // The server does not support `HEAD`, reported no digest, or rejected the request; only a body has the reason.
        let content = self.document_at(session, &path, self.reference.digest.as_ref()).await?;
        let digest = self.reference.digest.clone().unwrap_or_else(|| Digest::of(&content));
        Ok(Resolved { digest, content: Some(content) })
    }

    /// Downloads and verifies a manifest or an index.
    pub async fn manifest(&self, digest: &Digest) -> Result<Vec<u8>> {
        self.document(&format!("manifests/{digest}"), Some(digest)).await
    }

    /// Downloads the manifest or index that the reference's tag names.
    pub async fn manifest_by_tag(&self) -> Result<Vec<u8>> {
        self.document(&format!("manifests/{}", self.reference.target()), None).await
    }

    /// Downloads and verifies a blob that fits in memory.
    pub async fn small_blob(&self, digest: &Digest) -> Result<Vec<u8>> {
        self.document(&format!("blobs/{digest}"), Some(digest)).await
    }

    /// Whether any endpoint says that the repository has a blob.
    pub async fn has_blob(&self, digest: &Digest) -> bool {
        for session in self.sessions(false) {
            let response = session.request(&Method::HEAD, &format!("blobs/{digest}"), &HeaderMap::new()).await;
            if response.is_ok_and(|response| response.status().is_success()) {
                return true;
            }
        }
        false
    }

    async fn document(&self, path: &str, digest: Option<&Digest>) -> Result<Vec<u8>> {
        let mut failures = Failures::default();
        for session in self.sessions(digest.is_none()) {
            match self.document_at(session, path, digest).await {
                Ok(content) => return Ok(content),
                Err(error) => failures.push(session, error),
            }
        }
        Err(failures.into_error())
    }

    async fn document_at(&self, session: &Session<'_>, path: &str, digest: Option<&Digest>) -> Result<Vec<u8>> {
        let is_manifest = path.starts_with("manifests/");
        let headers = if is_manifest { accept_manifests()? } else { HeaderMap::new() };
        let mut backoff = Backoff::default();
        let content = loop {
            let response = self.get(session, path, &headers).await?;
            match read_body(response.into_body(), DOCUMENT_BYTES_MAX).await {
                Err(Error::Registry(_)) if backoff.wait(None).await => {}
                result => break result?,
            }
        };
        // A mirror that has closed may answer every path with a web page. Failing here lets the next endpoint try.
        if digest.is_none() && !content.trim_ascii_start().starts_with(b"{") {
            session.is_no_registry.store(true, Ordering::Relaxed);
            return Err(Error::Corrupt("the response is not an image manifest".into()));
        }

        match digest.filter(|digest| !digest.matches(&content)) {
            Some(digest) => {
                let kind = if is_manifest { "manifest" } else { "blob" };
                Err(Error::Corrupt(format!("{kind} does not match its digest {digest}")))
            }
            None => Ok(content),
        }
    }

    /// Starts to download a layer at `offset`. The response may begin at 0 instead: see its status.
    /// Also returns the session that has responded.
    pub async fn layer(&self, layer: &Descriptor, offset: u64) -> Result<(&Session<'a>, Response<Incoming>)> {
        let mut headers = HeaderMap::new();
        if offset > 0 {
            headers.insert(RANGE, header_value(&format!("bytes={offset}-"))?);
        }
        let mut failures = Failures::default();
        let path = format!("blobs/{}", layer.digest);
        for session in self.sessions(false) {
            match self.get(session, &path, &headers).await {
                Ok(response) => return Ok((session, response)),
                Err(error) => failures.push(session, error),
            }
        }
        // A foreign layer is not stored in the registry.
        for (session, location) in self.sessions.last().into_iter().cycle().zip(&layer.urls) {
            match session.request_uri(&Method::GET, url::parse(location)?, &headers).await {
                Ok(response) if response.status().is_success() => return Ok((session, response)),
                Ok(response) => tracing::warn!(status = %response.status(), "failed to download a foreign layer"),
                Err(error) => tracing::warn!(%error, "failed to download a foreign layer"),
            }
        }
        Err(failures.into_error())
    }

    fn sessions(&self, by_tag: bool) -> Vec<&Session<'a>> {
        let is_capable = |endpoint: &Endpoint| if by_tag { endpoint.can_resolve } else { endpoint.can_pull };
        self.sessions.iter().filter(|session| is_capable(&session.endpoint) && !session.is_unreachable()).collect()
    }

    async fn get(&self, session: &Session<'_>, path: &str, headers: &HeaderMap) -> Result<Response<Incoming>> {
        let mut response = session.request(&Method::GET, path, headers).await?;
        if response.status() == StatusCode::RANGE_NOT_SATISFIABLE {
            response = session.request(&Method::GET, path, &HeaderMap::new()).await?;
        }
        if response.status().is_success() {
            return Ok(response);
        }
        Err(session.status_error(&Method::GET, path, response).await)
    }
}

impl Session<'_> {
    /// Turns an unsuccessful response into an error that includes the server's explanation.
    pub async fn status_error(&self, method: &Method, path: &str, response: Response<Incoming>) -> Error {
        let (head, body) = response.into_parts();
        let message = explanation(body).await;
        match head.status {
            StatusCode::NOT_FOUND => Error::NotFound(format!("{}: not found", self.reference)),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Error::Denied(format!(
                "{} access denied, repository does not exist or may require authorization: server message: {}",
                if self.access == Access::Push { "push" } else { "pull" },
                message.unwrap_or_else(|| "insufficient_scope: authorization failed".to_owned())
            )),
            status => {
                let uri = self.uri(path).map_or_else(|_| path.to_owned(), |uri| url::redacted(&uri));
                let mut text = format!("unexpected status from {method} request to {uri}: {status}");
                text.extend(message.map(|message| format!(": {message}")));
                let retry_after = head.headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok());
                text.extend(retry_after.map(|value| format!(" (Retry-After: {value})")));
                Error::Registry(text)
            }
        }
    }
}

/// The errors of the endpoints that were tried for one request.
#[derive(Default)]
struct Failures(Vec<(String, Error)>);

impl Failures {
    fn push(&mut self, session: &Session<'_>, error: Error) {
        tracing::debug!(endpoint = session.endpoint.authority, %error, "registry request failed");
        self.0.push((session.endpoint.authority.clone(), error));
    }

    /// Returns the error of the last endpoint, prefixed with those of the mirrors.
    fn into_error(mut self) -> Error {
        let Some((authority, last)) = self.0.pop() else {
            return Error::Config("no reachable host in hosts.toml has the capability for this request".into());
        };
        let mirrors: String = self.0.iter().map(|(mirror, error)| format!("mirror {mirror}: {error}; ")).collect();
        if mirrors.is_empty() { last } else { last.during(&format!("{mirrors}{authority}")) }
    }
}

fn accept_manifests() -> Result<HeaderMap> {
    let media_types = [OCI_INDEX, DOCKER_LIST, OCI_MANIFEST, DOCKER_MANIFEST, "*/*"].join(", ");
    Ok(HeaderMap::from_iter([(ACCEPT, header_value(&media_types)?)]))
}

/// Returns the reason that a registry or its token service gives for a refusal, as one short line.
pub(crate) async fn explanation(body: Incoming) -> Option<String> {
    let message = server_message(&read_body(body, ERROR_BODY_BYTES_MAX).await.ok()?)?;
    Some(message.replace(char::is_control, " ").chars().take(EXPLANATION_CHARS_MAX).collect())
}

/// Source: OCI distribution specification, error codes; RFC 6749 section 5.2. Docker Hub sends `details`.
fn server_message(body: &[u8]) -> Option<String> {
    let Ok(value) = coracle_json::from_slice::<coracle_json::Value>(body) else {
        let text = std::str::from_utf8(body).ok()?.trim();
        return (!text.is_empty() && !text.starts_with('<')).then(|| text.to_owned());
    };
    let Some(first) = value.get("errors").and_then(|errors| errors.get(0)) else {
        let fields = ["details", "error_description", "message", "error"];
        return fields.iter().find_map(|name| value.get(*name)?.as_str()).map(str::to_owned);
    };

    let field = |name: &str| first.get(name).and_then(|field| field.as_str()).unwrap_or_default().to_owned();
    Some(format!("{}: {}", field("code").to_lowercase(), field("message")))
}
