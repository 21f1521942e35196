//! One repository of a registry and its mirrors. Source: OCI distribution specification 1.1.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use coracle_http_client::url;
use http::header::{ACCEPT, RANGE, RETRY_AFTER};
use http::{HeaderMap, Method, Response, StatusCode, Uri};
use hyper::body::{Body as _, Incoming};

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
        let session = |(place, endpoint)| {
            let mut session = Session::new(endpoint, config, reference, credentials, place + 1 == count);
            session.place = place;
            session
        };
        let sessions = endpoints.into_iter().enumerate().map(session).collect();
        Self { reference, is_anonymous: credentials.is_anonymous(), sessions }
    }

    /// Resolves the reference with `HEAD`, which does not count against Docker Hub's pull quota.
    pub async fn resolve(&self) -> Result<Resolved> {
        let mut failures = Failures::default();
        let by_tag = self.reference.digest.is_none();
        for session in self.turns(by_tag) {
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
        for session in self.turns(false).preferred {
            let response = session.request(&Method::HEAD, &format!("blobs/{digest}"), &HeaderMap::new()).await;
            if response.is_ok_and(|response| response.status().is_success()) {
                return true;
            }
        }
        false
    }

    async fn document(&self, path: &str, digest: Option<&Digest>) -> Result<Vec<u8>> {
        let mut failures = Failures::default();
        for session in self.turns(digest.is_none()) {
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
            let response = session.request(&Method::GET, path, &headers).await?;
            if !response.status().is_success() {
                return Err(session.status_error(&Method::GET, path, response).await);
            }
            match read_body(response.into_body(), DOCUMENT_BYTES_MAX).await {
                Err(Error::Registry(reason)) if !session.pass_over(&reason) && backoff.wait(None).await => {}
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

    /// Starts to download a layer at `offset`, from an endpoint that is not in `excluded`. The response may begin at 0
    /// instead: see its status. Also returns the session that has responded.
    pub async fn layer(
        &self,
        layer: &Descriptor,
        offset: u64,
        excluded: &Failures,
    ) -> Result<(&Session<'a>, Response<Incoming>)> {
        let mut failures = excluded.clone();
        for session in self.turns(false) {
            if excluded.0.contains_key(&session.place) {
                continue;
            }
            match session.layer(layer, offset).await {
                Ok(response) => return Ok((session, response)),
                Err(error) => failures.push(session, error),
            }
        }

        // A foreign layer is not stored in the registry.
        let last = self.sessions.last().filter(|session| !excluded.0.contains_key(&session.place));
        for (session, location) in last.into_iter().cycle().zip(&layer.urls) {
            match session.get_from(url::parse(location)?, offset).await {
                Ok(response) if response.status().is_success() => return Ok((session, response)),
                Ok(response) => tracing::warn!(status = %response.status(), "failed to download a foreign layer"),
                Err(error) => tracing::warn!(%error, "failed to download a foreign layer"),
            }
        }
        Err(failures.into_error())
    }

    fn turns(&self, by_tag: bool) -> Turns<'_, 'a> {
        let is_capable = |endpoint: &Endpoint| if by_tag { endpoint.can_resolve } else { endpoint.can_pull };
        let usable = self.sessions.iter().filter(|session| is_capable(&session.endpoint) && !session.is_unreachable());
        let preferred: Vec<_> = usable.clone().filter(|session| !session.is_passed_over()).collect();
        let mirrors: Vec<_> = usable.filter(|session| !session.is_waited_for()).collect();
        Turns { preferred: preferred.into_iter(), mirrors: mirrors.into_iter() }
    }
}

/// The endpoints to try for one request. The mirrors that were passed over come last, also if this request made them so:
/// the registry itself may be out of reach.
struct Turns<'r, 'a> {
    preferred: std::vec::IntoIter<&'r Session<'a>>,
    mirrors: std::vec::IntoIter<&'r Session<'a>>,
}

impl<'r, 'a> Iterator for Turns<'r, 'a> {
    type Item = &'r Session<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        self.preferred.next().or_else(|| self.mirrors.find(|mirror| mirror.become_last_resort()))
    }
}

impl Session<'_> {
    async fn layer(&self, layer: &Descriptor, offset: u64) -> Result<Response<Incoming>> {
        let path = format!("blobs/{}", layer.digest);
        let response = self.get_from(self.uri(&path)?, offset).await?;
        if !response.status().is_success() {
            return Err(self.status_error(&Method::GET, &path, response).await);
        }

        let length = response.body().size_hint().exact().unwrap_or(layer.size);
        if !self.is_last && response.status() == StatusCode::OK && length != layer.size {
            return Err(Error::Corrupt(format!("layer {} has {length} bytes instead of {}", layer.digest, layer.size)));
        }
        Ok(response)
    }

    /// Requests a blob from `offset` on, or all of it if the server refuses the range.
    async fn get_from(&self, uri: Uri, offset: u64) -> Result<Response<Incoming>> {
        if offset > 0 {
            let headers = HeaderMap::from_iter([(RANGE, header_value(&format!("bytes={offset}-"))?)]);
            let response = self.request_uri(&Method::GET, uri.clone(), &headers).await?;
            // Servers refuse a range with many statuses. These few are not about the range.
            if matches!(response.status().as_u16(), 200..300 | 404 | 429 | 503) {
                return Ok(response);
            }
        }
        self.request_uri(&Method::GET, uri, &HeaderMap::new()).await
    }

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

/// The latest error of each endpoint that was tried for one request, with its authority, by its place.
#[derive(Clone, Default)]
pub(crate) struct Failures(BTreeMap<usize, (String, Error)>);

impl Failures {
    /// Also passes over a mirror that is at fault. One that only lacks the content is not, and a silent one is skipped.
    pub fn push(&mut self, session: &Session<'_>, error: Error) {
        if !matches!(error, Error::NotFound(_) | Error::Denied(_)) && !session.is_silent() {
            session.pass_over(&error);
        }
        tracing::debug!(endpoint = session.endpoint.authority, %error, "registry request failed");
        self.0.insert(session.place, (session.endpoint.authority.clone(), error));
    }

    /// Returns the error of the last endpoint, prefixed with those of the mirrors.
    fn into_error(mut self) -> Error {
        let Some((_, (authority, last))) = self.0.pop_last() else {
            return Error::Config("no reachable host in hosts.toml has the capability for this request".into());
        };
        let mirrors: String = self.0.values().map(|(mirror, error)| format!("mirror {mirror}: {error}; ")).collect();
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
