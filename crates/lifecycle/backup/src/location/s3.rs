//! A client of an S3-compatible store: signed URLs from `rusty_s3`, and one HTTP/1.1 connection for each request.

use std::io::{self, Read};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use coracle_backoff::Backoff;
use coracle_client::{BoxError, ClientConfig};
use coracle_tasks::Task;
use http::{Method, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use rusty_s3::actions::ListObjectsV2;
use rusty_s3::{Credentials, S3Action as _, UrlStyle};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use crate::stream::BodyReader;
use crate::wait;
use crate::wire::printable;

/// How long a signature is valid.
pub(super) const VALIDITY: Duration = Duration::from_secs(3600);
const CONNECT_TIME_MAX: Duration = Duration::from_secs(15);
/// For sending a request, with a part of an upload, until the response begins.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(600);
const STALL_TIME_MAX: Duration = Duration::from_secs(120);
const ATTEMPTS_MAX: u32 = 4;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));
const DOCUMENT_BYTES_MAX: u64 = 8 << 20;
const PAGES_MAX: usize = 100;

/// How to reach an S3-compatible store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct S3Options {
    /// Such as `https://s3.example.com`.
    pub endpoint: Option<String>,
    /// `None` for `us-east-1`.
    pub region: Option<String>,
    /// In the format of `~/.aws/credentials`. With `None`, `AWS_ACCESS_KEY_ID` and its relatives are read.
    pub credentials_file: Option<PathBuf>,
    /// The CAs of the endpoint's certificate; `None` for the system's.
    pub ca_file: Option<PathBuf>,
}

#[derive(Debug)]
pub(super) struct Bucket {
    pub api: rusty_s3::Bucket,
    options: S3Options,
}

impl Bucket {
    pub fn new(name: &str, options: &S3Options) -> Result<Self> {
        let endpoint = options.endpoint.as_deref().context("a location in S3 needs --s3-endpoint")?;
        let region = options.region.clone().unwrap_or_else(|| "us-east-1".to_owned());
        let api = endpoint
            .parse()
            .ok()
            .and_then(|url| rusty_s3::Bucket::new(url, UrlStyle::Path, name.to_owned(), region).ok());
        let api =
            api.with_context(|| format!("--s3-endpoint {endpoint:?} is not a URL such as https://s3.example.com"))?;
        let bucket = Self { api, options: options.clone() };
        bucket.credentials()?;
        bucket.tls()?;
        Ok(bucket)
    }

    /// They are read for each request, so that they can be replaced while a cluster runs.
    pub fn credentials(&self) -> Result<Credentials> {
        let Some(path) = &self.options.credentials_file else {
            let missing = "S3 needs --s3-credentials-file, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
            return Credentials::from_env().context(missing);
        };
        let read = || anyhow::Ok(coracle_api_meta::text::decode(std::fs::read(path)?)?);
        let text = read().with_context(|| format!("read {}", path.display()))?;
        parse_credentials(&text).with_context(|| {
            format!("{} has no aws_access_key_id and aws_secret_access_key in the profile [default]", path.display())
        })
    }

    fn tls(&self) -> Result<rustls::ClientConfig> {
        let read = |path: &PathBuf| std::fs::read(path).with_context(|| format!("read {}", path.display()));
        let config =
            ClientConfig { ca_pem: self.options.ca_file.as_ref().map(read).transpose()?, ..Default::default() };
        config.tls().context("--s3-ca-file")
    }

    pub fn has(&self, key: &str) -> Result<bool> {
        let (dir, name) = key.split_at(key.rfind('/').map_or(0, |at| at + 1));
        Ok(self.list(dir, name)?.iter().any(|(found, _)| found == name))
    }

    pub fn get(&self, key: &str) -> Result<Box<dyn Read + Send>> {
        let url = self.api.get_object(Some(&self.credentials()?), key).sign(VALIDITY);
        Ok(Box::new(self.send(&Method::GET, url.as_str(), &Bytes::new())?.into_body()))
    }

    pub fn delete(&self, key: &str) -> Result<()> {
        let url = self.api.delete_object(Some(&self.credentials()?), key).sign(VALIDITY);
        self.send(&Method::DELETE, url.as_str(), &Bytes::new()).map(drop)
    }

    /// Returns the names and sizes of the objects directly below `dir` whose names begin with `start`.
    pub fn list(&self, dir: &str, start: &str) -> Result<Vec<(String, u64)>> {
        let (credentials, mut files, mut token) = (self.credentials()?, Vec::new(), None::<String>);
        for _ in 0..PAGES_MAX {
            let mut action = self.api.list_objects_v2(Some(&credentials));
            action.with_prefix(format!("{dir}{start}"));
            action.with_delimiter("/");
            if let Some(token) = token {
                action.with_continuation_token(token);
            }
            let text = self.call(&Method::GET, action.sign(VALIDITY).as_str(), &Bytes::new())?;
            let page = ListObjectsV2::parse_response(&text).map_err(|error| anyhow!("S3 sent no list: {error}"))?;
            for object in page.contents {
                files.extend(object.key.strip_prefix(dir).map(|name| (name.to_owned(), object.size.unwrap_or(0))));
            }
            token = page.next_continuation_token;
            if token.is_none() {
                return Ok(files);
            }
        }
        bail!("the list of the bucket has more than {PAGES_MAX} pages")
    }

    /// Like [`Self::send`], and returns the document of the response.
    pub fn call(&self, method: &Method, url: &str, body: &Bytes) -> Result<String> {
        Ok(io::read_to_string(self.send(method, url, body)?.into_body().take(DOCUMENT_BYTES_MAX))?)
    }

    /// Sends a request, several times if the store is unreachable or busy. Fails unless its status is a success.
    pub fn send(&self, method: &Method, url: &str, body: &Bytes) -> Result<Response<BodyReader>> {
        let (uri, mut delays): (Uri, _) = (url.parse()?, BACKOFF.delays());
        let is_busy = |status: StatusCode| status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
        let response = loop {
            let response = wait(self.send_once(method, &uri, body.clone()));
            if response.as_ref().is_ok_and(|it| !is_busy(it.status())) || delays.failures() + 1 == ATTEMPTS_MAX {
                // The rest of the URL is as good as a password.
                break response.with_context(|| format!("reach {}", self.api.base_url().authority()))?;
            }
            std::thread::sleep(delays.failed());
        };
        let status = response.status();
        let response =
            response.map(|body| BodyReader::new(body.map_err(BoxError::from).boxed_unsync(), STALL_TIME_MAX));
        if status.is_success() {
            return Ok(response);
        }
        let text = io::read_to_string(response.into_body().take(DOCUMENT_BYTES_MAX)).unwrap_or_default();
        bail!("S3 responded {status}{}", error_of(&text).map(|error| format!(": {error}")).unwrap_or_default())
    }

    async fn send_once(&self, method: &Method, uri: &Uri, body: Bytes) -> Result<Response<Incoming>> {
        let (authority, is_secure) = (uri.authority().context("no host")?, uri.scheme_str() == Some("https"));
        let host = authority.host().trim_matches(['[', ']']);
        let port = authority.port_u16().unwrap_or(if is_secure { 443 } else { 80 });
        let connect = async {
            let ips = coracle_resolve::lookup(host).await?;
            let addresses: Vec<SocketAddr> = ips.into_iter().map(|ip| SocketAddr::new(ip, port)).collect();
            let tcp = tokio::net::TcpStream::connect(addresses.as_slice()).await?;
            if !is_secure {
                return anyhow::Ok(Box::new(tcp) as Box<dyn Stream>);
            }
            let name = rustls::pki_types::ServerName::try_from(host.to_owned())?;
            let tls = tokio_rustls::TlsConnector::from(Arc::new(self.tls()?)).connect(name, tcp).await?;
            Ok(Box::new(tls) as Box<dyn Stream>)
        };
        let stream = timeout(CONNECT_TIME_MAX, connect).await.map_err(|_| anyhow!("timed out"))??;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(hyper_util::rt::TokioIo::new(stream)).await?;
        // The request or its body reports a failure.
        Task::request("S3 connection", async move { drop(connection.await) }).spawn();
        let path = uri.path_and_query().map_or("/", |path| path.as_str());
        let request = Request::builder().method(method).uri(path).header(header::HOST, authority.as_str());
        let request = request.header(header::CONTENT_LENGTH, body.len()).body(Full::new(body))?;
        Ok(timeout(REQUEST_TIME_MAX, sender.send_request(request)).await.map_err(|_| anyhow!("timed out"))??)
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Fails if a document is an error, which S3 may send with the status 200.
pub(super) fn check(document: &str) -> Result<()> {
    let error = error_of(document);
    ensure!(error.is_none(), "S3 responded {}", error.unwrap_or_default());
    Ok(())
}

/// Returns the text of the first element of that name.
pub(super) fn field<'a>(document: &'a str, name: &str) -> Option<&'a str> {
    Some(document.split_once(&format!("<{name}>"))?.1.split_once('<')?.0)
}

fn error_of(document: &str) -> Option<String> {
    let text = format!("{}: {}", field(document, "Code")?, field(document, "Message").unwrap_or_default());
    Some(printable(text.trim_end_matches([':', ' '])).chars().take(500).collect())
}

/// Reads the profile `default`, or the lines before any profile.
fn parse_credentials(text: &str) -> Option<Credentials> {
    let (mut is_default, mut values) = (true, std::collections::BTreeMap::new());
    for line in text.trim_start_matches('\u{feff}').lines().map(str::trim) {
        match line.split_once('=') {
            _ if line.starts_with('[') => is_default = line == "[default]",
            Some((name, value)) if is_default => _ = values.insert(name.trim().to_ascii_lowercase(), value.trim()),
            _ => {}
        }
    }
    let (key, secret) = (*values.get("aws_access_key_id")?, *values.get("aws_secret_access_key")?);
    Some(match values.get("aws_session_token") {
        Some(token) => Credentials::new_with_token(key, secret, *token),
        None => Credentials::new(key, secret),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_only_the_default_profile() {
        let other = "[other]\naws_access_key_id = no\naws_secret_access_key = no\n";
        let text = format!("[default]\n# mine\naws_access_key_id = id\naws_secret_access_key=a=\r\n{other}");
        let found = parse_credentials(&text).expect("credentials");
        assert_eq!((found.key(), found.secret(), found.token()), ("id", "a=", None));
        assert!(parse_credentials(other).is_none());
    }

    #[test]
    fn an_error_document_is_a_failure_whatever_its_status() {
        let error = check("<Error><Code>InternalError</Code><Message>Try\nagain</Message></Error>");
        assert_eq!(error.expect_err("an error").to_string(), "S3 responded InternalError: Try again");
        check("<CompleteMultipartUploadResult><ETag>1</ETag></CompleteMultipartUploadResult>").expect("a success");
    }
}
