//! Signs and sends one request, and repeats it while the store is unreachable or busy.

use std::convert::Infallible;
use std::fmt;
use std::io::{self, Read as _};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use coracle_backoff::Backoff;
use coracle_client::BoxError;
use coracle_http_client::Stage;
use coracle_tasks::locked;
use http::{HeaderMap, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, StreamBody};
use md5::{Digest as _, Md5};
use rusty_s3::Method;

use super::Bucket;
use super::xml::Document;
use crate::stream::BodyReader;
use crate::wait;
use crate::wire::printable;

pub(super) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(15));
const ATTEMPTS_MAX: u32 = 10;
/// An endpoint that has never responded is more likely wrong than busy.
const FIRST_ATTEMPTS_MAX: u32 = 4;
/// No attempt begins later than this after the first failure.
const RETRY_TIME_MAX: Duration = Duration::from_secs(60);
const STALL_TIME_MAX: Duration = Duration::from_secs(60);
const VALIDITY_SECONDS: u64 = 3600;
const DOCUMENT_BYTES_MAX: u64 = 8 << 20;
/// A body is sent in pieces, so that the client can tell a slow link from one that hangs.
const FRAME_BYTES: usize = 64 << 10;
/// The codes that are worth another attempt, whatever their status.
const TRANSIENT_CODES: [&str; 6] =
    ["InternalError", "SlowDown", "ServiceUnavailable", "RequestTimeout", "OperationAborted", "BadDigest"];

pub(super) struct Request<'a> {
    pub method: Method,
    /// Empty for the bucket itself.
    pub key: &'a str,
    /// Sorted by name.
    pub query: &'a [(&'a str, &'a str)],
    pub body: Bytes,
    /// Where a download continues.
    pub offset: u64,
}

impl<'a> Request<'a> {
    pub fn new(method: Method, key: &'a str, query: &'a [(&'a str, &'a str)]) -> Self {
        Self { method, key, query, body: Bytes::new(), offset: 0 }
    }
}

/// An error that the store has responded with.
#[derive(Debug)]
pub(super) struct Refusal {
    status: StatusCode,
    pub code: String,
    message: String,
    /// The bucket's, if it is not the one that the request was signed for.
    region: Option<String>,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = printable(&format!("{}: {}: {}", self.status, self.code, self.message));
        write!(f, "S3 responded {:.500}", text.trim_end_matches([':', ' ']))?;
        self.region.iter().try_for_each(|region| write!(f, " (the bucket is in the region {:.64})", printable(region)))
    }
}

impl std::error::Error for Refusal {}

impl Bucket {
    /// Returns a response whose status is a success, before its body is read.
    pub(super) fn send(&self, request: &Request<'_>) -> Result<Response<BodyReader>> {
        self.retry(|| self.send_once(request))
    }

    /// Returns the document of the response. That can be an error even with the status 200.
    pub(super) fn call(&self, request: &Request<'_>) -> Result<Document> {
        self.retry(|| {
            let (head, body) = self.send_once(request)?.into_parts();
            let document = read_document(body)?;
            if document.root() == "Error" { Err(self.refusal(&head, &document).into()) } else { Ok(document) }
        })
    }

    fn retry<T>(&self, attempt: impl Fn() -> Result<T>) -> Result<T> {
        let mut delays = BACKOFF.delays();
        let mut failing_since = None;
        loop {
            let error = match attempt() {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };

            // A redirect leads to another host, which only the user may name.
            let refusal = error.downcast_ref::<Refusal>().filter(|refusal| refusal.status.is_client_error());
            match refusal.and_then(|refusal| refusal.region.as_ref()) {
                Some(region) => locked(&self.region).clone_from(region),
                None if is_transient(&error) => {}
                None => return Err(error),
            }

            let limit = if self.has_responded.load(Ordering::Relaxed) { ATTEMPTS_MAX } else { FIRST_ATTEMPTS_MAX };
            let is_late = failing_since.get_or_insert_with(Instant::now).elapsed() > RETRY_TIME_MAX;
            if delays.failures() + 1 >= limit || is_late {
                return Err(error);
            }
            std::thread::sleep(delays.failed());
        }
    }

    pub(super) fn send_once(&self, request: &Request<'_>) -> Result<Response<BodyReader>> {
        let mut headers = HeaderMap::new();
        // Every store checks this one, and a bucket with Object Lock demands a checksum.
        let checksum =
            matches!(request.method, Method::Put).then(|| data_encoding::BASE64.encode(&Md5::digest(&request.body)));
        if let Some(checksum) = &checksum {
            headers.insert("content-md5", checksum.parse()?);
        }
        if request.offset > 0 {
            headers.insert(header::RANGE, format!("bytes={}-", request.offset).parse()?);
        }
        headers.insert(header::CONTENT_LENGTH, request.body.len().into());

        let frame = |piece| Ok::<_, Infallible>(hyper::body::Frame::data(request.body.slice_ref(piece)));
        let frames: Vec<_> = request.body.chunks(FRAME_BYTES).map(frame).collect();
        let body = StreamBody::new(futures::stream::iter(frames));
        let uri = self.sign(request, checksum.as_deref())?;
        let response = wait(self.client()?.send(&request.method.to_str().parse()?, &uri, headers, body))?;
        self.has_responded.store(true, Ordering::Relaxed);

        let response =
            response.map(|body| BodyReader::new(body.map_err(BoxError::from).boxed_unsync(), STALL_TIME_MAX));
        if response.status().is_success() {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        // A proxy in between responds with anything, and the status is enough.
        Err(self.refusal(&head, &read_document(body).unwrap_or_default()).into())
    }

    fn sign(&self, request: &Request<'_>, checksum: Option<&str>) -> Result<Uri> {
        let credentials = self.settings.credentials()?;
        let url = rusty_s3::signing::sign(
            &jiff::Timestamp::now(),
            request.method,
            self.api.object_url(request.key),
            credentials.key(),
            credentials.secret(),
            credentials.token(),
            &locked(&self.region),
            VALIDITY_SECONDS,
            request.query.iter().copied(),
            checksum.map(|checksum| ("content-md5", checksum)).into_iter(),
        );
        Ok(url.as_str().parse()?)
    }

    fn refusal(&self, head: &http::response::Parts, document: &Document) -> Refusal {
        let field = |name: &str| document.field(name).unwrap_or_default().to_owned();
        let named = head.headers.get("x-amz-bucket-region").and_then(|value| value.to_str().ok());
        let region = named.map_or_else(|| field("Region"), str::to_owned);
        let region = Some(region).filter(|region| !region.is_empty() && *region != *locked(&self.region));
        Refusal { status: head.status, code: field("Code"), message: field("Message"), region }
    }
}

fn read_document(body: BodyReader) -> Result<Document> {
    let text = io::read_to_string(body.take(DOCUMENT_BYTES_MAX));
    let text = text.map_err(|error| coracle_http_client::Error::new(Stage::Protocol, error))?;
    Document::parse(&text).map_err(|error| error.context("S3 sent no XML"))
}

fn is_transient(error: &anyhow::Error) -> bool {
    match error.downcast_ref::<Refusal>() {
        Some(Refusal { status, code, .. }) => {
            matches!(status.as_u16(), 408 | 429 | 500 | 502..) || TRANSIENT_CODES.contains(&code.as_str())
        }
        None => error.downcast_ref::<coracle_http_client::Error>().is_some_and(|error| error.stage != Stage::Fatal),
    }
}
