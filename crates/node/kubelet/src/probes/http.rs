//! The HTTP/1.1 client of probes and hooks. It does not verify certificates, and follows redirects only to the same
//! host.

use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use coracle_http_client::url::{self, Origin};
use coracle_http_client::{Client, Error, Proxies, REDIRECTS_MAX, Stage, TlsOptions};
use http_body_util::{BodyExt, Empty};
use k8s_openapi::api::core::v1::{Container, HTTPGetAction};

use super::port_number;

/// The limit on how much of a response body is read. Source: kubelet `maxRespBodyLength`.
const BODY_BYTES_MAX: usize = 10 * 1024;

/// The destination and headers of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) secure: bool,
    pub(crate) host: String,
    pub(crate) port: u16,
    /// Path and query.
    pub(crate) path: String,
    pub(crate) headers: Vec<(String, String)>,
}

pub(crate) struct ProbeResponse {
    pub(crate) status: u16,
    pub(crate) body: String,
    location: Option<String>,
}

impl Target {
    pub(crate) fn of(get: &HTTPGetAction, container: &Container, pod_ip: &str) -> Result<Self, String> {
        let host = get.host.as_deref().filter(|host| !host.is_empty()).unwrap_or(pod_ip);
        let path = get.path.as_deref().unwrap_or_default();
        let headers = get.http_headers.iter().flatten();
        Ok(Self {
            secure: get.scheme.as_deref().is_some_and(|scheme| scheme.eq_ignore_ascii_case("https")),
            host: host.to_owned(),
            port: port_number(&get.port, container)?,
            path: if path.starts_with('/') { path.to_owned() } else { format!("/{path}") },
            headers: headers.map(|header| (header.name.clone(), header.value.clone())).collect(),
        })
    }

    pub(crate) fn authority(&self) -> String {
        let host = if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() };
        format!("{host}:{}", self.port)
    }

    fn url(&self) -> String {
        format!("{}://{}{}", if self.secure { "https" } else { "http" }, self.authority(), self.path)
    }

    /// Returns the target of a redirect, or `None` if it is on another host.
    fn redirected(&self, location: &str) -> Option<Self> {
        let base = url::parse(&escaped(&self.url())).ok()?;
        let uri = url::join(&base, location).ok()?;
        let Origin { tls, host, port } = Origin::of(&uri);
        let path = uri.path_and_query().map_or("/", |path| path.as_str()).to_owned();
        host.eq_ignore_ascii_case(&self.host).then(|| Self { secure: tls, port, path, ..self.clone() })
    }
}

/// Sends a GET request. Error messages match those of Go's HTTP client. [`Stage::Dial`] says that no request was sent.
pub(crate) async fn get(target: &Target, limit: Duration) -> Result<ProbeResponse, Error> {
    let deadline = tokio::time::Instant::now() + limit;
    let mut target = target.clone();
    for redirects in 0..=REDIRECTS_MAX {
        let failed = |cause: Error| {
            let stage = if cause.stage == Stage::Dial && redirects > 0 { Stage::Protocol } else { cause.stage };
            let mut error = Error::new(stage, format!("Get {:?}: {cause}", target.url()));
            error.tls_fault = cause.tls_fault;
            error
        };
        let timed_out = "context deadline exceeded (Client.Timeout exceeded while awaiting headers)";
        let response = match tokio::time::timeout_at(deadline, get_once(&target)).await {
            Ok(response) => response.map_err(&failed)?,
            Err(_) => return Err(failed(Error::new(Stage::Timeout, timed_out))),
        };
        let next = response.location.as_deref().and_then(|location| target.redirected(location));
        match next.filter(|_| matches!(response.status, 301 | 302 | 303 | 307 | 308)) {
            Some(next) => target = next,
            None => return Ok(response),
        }
    }
    Err(Error::new(Stage::Protocol, format!("Get {:?}: stopped after {REDIRECTS_MAX} redirects", target.url())))
}

async fn get_once(target: &Target) -> Result<ProbeResponse, Error> {
    let origin = Origin { tls: target.secure, host: target.host.clone(), port: target.port };
    let io = CLIENT.connect_directly(&origin).await?;
    let failed = |error: hyper::Error| Error::new(Stage::Protocol, error);
    let (mut sender, connection) = coracle_http::connect(io).await.map_err(failed)?;
    let _connection =
        AbortOnDrop(coracle_tasks::Task::request("probe connection", async move { drop(connection.await) }).spawn());
    let mut response = sender.send_request(request(target)?.map(coracle_http::body)).await.map_err(failed)?;
    let location = response.headers().get(http::header::LOCATION);
    let location = location.and_then(|value| value.to_str().ok()).map(str::to_owned);
    let mut body = Vec::new();
    while body.len() < BODY_BYTES_MAX {
        match response.body_mut().frame().await {
            Some(Ok(frame)) => body.extend_from_slice(frame.data_ref().map_or(&[][..], |data| data)),
            _ => break,
        }
    }
    body.truncate(BODY_BYTES_MAX);
    Ok(ProbeResponse {
        status: response.status().as_u16(),
        body: String::from_utf8_lossy(&body).into_owned(),
        location,
    })
}

fn request(target: &Target) -> Result<http::Request<Empty<Bytes>>, Error> {
    let mut builder = http::Request::get(escaped(&target.path));
    // As upstream, an empty `Accept` or `User-Agent` removes the header, and an empty `Host` is the default.
    let is_any_of = |name: &str, names: &[&str]| names.iter().any(|other| other.eq_ignore_ascii_case(name));
    let given = target.headers.iter().filter(|(name, value)| !(value.is_empty() && is_any_of(name, &["Host"])));
    let has = |name: &str| given.clone().any(|(other, _)| other.eq_ignore_ascii_case(name));
    let sent = given.clone().filter(|(name, value)| !(value.is_empty() && is_any_of(name, &["Accept", "User-Agent"])));
    for (name, value) in sent {
        builder = builder.header(name, value);
    }
    for (name, value) in [
        ("Host", target.authority().as_str()),
        ("User-Agent", &format!("kube-probe/{}", coracle_api_meta::KubeVersion::DEFAULT)),
        ("Accept", "*/*"),
        ("Connection", "close"),
    ] {
        if !has(name) {
            builder = builder.header(name, value);
        }
    }
    builder.body(Empty::new()).map_err(|error| Error::new(Stage::Fatal, error))
}

/// Percent-encodes the bytes that a request line cannot hold.
fn escaped(path: &str) -> String {
    let mut text = String::with_capacity(path.len());
    for byte in path.bytes() {
        if byte.is_ascii_graphic() && !b"\"<>`".contains(&byte) {
            text.push(char::from(byte));
        } else {
            text.push_str(&format!("%{byte:02X}"));
        }
    }
    text
}

struct AbortOnDrop(tokio::task::JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Accepts any certificate: a probe checks a server's health, not its identity.
static CLIENT: LazyLock<Client> =
    LazyLock::new(|| Client::new(TlsOptions { skip_verify: Some(true), ..TlsOptions::default() }, Proxies::default()));

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use hyper::body::Incoming;
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer};

    use super::*;

    fn acceptor() -> tokio_rustls::TlsAcceptor {
        let (_, issued) =
            coracle_pki::Authority::create("untrusted", jiff::Timestamp::now(), jiff::SignedDuration::from_hours(1))
                .expect("authority");
        let chain =
            CertificateDer::pem_slice_iter(issued.cert_pem.as_bytes()).collect::<Result<_, _>>().expect("chain");
        let key = PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).expect("key");
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .expect("certificate");
        tokio_rustls::TlsAcceptor::from(Arc::new(config))
    }

    async fn respond(request: http::Request<Incoming>) -> Result<http::Response<String>, http::Error> {
        let agent = request.headers().get("user-agent").and_then(|agent| agent.to_str().ok()).unwrap_or_default();
        let response = http::Response::builder();
        match request.uri().path() {
            "/good" => response.body(format!("hello {agent}")),
            "/moved" => response.status(302).header("location", "/good").body(String::new()),
            "/closed" => response.status(302).header("location", "https://127.0.0.1:0/").body(String::new()),
            "/relative" => response.status(302).header("location", "bad").body(String::new()),
            "/away" => response.status(302).header("location", "https://elsewhere.test/").body(String::new()),
            _ => response.status(503).body("not yet".to_owned()),
        }
    }

    /// The certificate is not verified, and only redirects to the same host are followed.
    #[tokio::test]
    async fn https_skips_certificate_verification() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("listen");
        let port = listener.local_addr().expect("address").port();
        let acceptor = acceptor();
        let server = tokio::spawn(async move {
            while let Ok((tcp, _)) = listener.accept().await {
                let acceptor = acceptor.clone();
                tokio::spawn(async move {
                    let Ok(tls) = acceptor.accept(tcp).await else { return };
                    let service = hyper::service::service_fn(respond);
                    let server = hyper::server::conn::http1::Builder::new();
                    let _ = server.serve_connection(hyper_util::rt::TokioIo::new(tls), service).await;
                });
            }
        });
        let fetch = async |path: &str| {
            let target =
                Target { secure: true, host: "127.0.0.1".to_owned(), port, path: path.to_owned(), headers: Vec::new() };
            let response = get(&target, Duration::from_secs(10)).await.expect("response");
            (response.status, response.body)
        };
        assert_eq!(fetch("/good").await, (200, "hello kube-probe/1.37".to_owned()));
        assert_eq!(fetch("/moved").await, (200, "hello kube-probe/1.37".to_owned()));
        assert_eq!(fetch("/away").await, (302, String::new()));
        assert_eq!(fetch("/bad").await, (503, "not yet".to_owned()));
        assert_eq!(fetch("/relative").await, (503, "not yet".to_owned()));

        let target =
            |port| Target { secure: true, host: "127.0.0.1".into(), port, path: "/closed".into(), headers: vec![] };
        let stage = async |port| get(&target(port), Duration::from_secs(10)).await.err().map(|error| error.stage);
        assert_eq!([stage(0).await, stage(port).await], [Some(Stage::Dial), Some(Stage::Protocol)]);
        server.abort();
    }

    #[test]
    fn escapes_the_path_and_drops_empty_headers() {
        let headers = ["accept", "User-Agent", "Host", "X-Empty"].map(|name| (name.to_owned(), String::new())).into();
        let path = "/a b/%2F\u{e9}?query=SELECT 1".to_owned();
        let request =
            request(&Target { secure: false, host: "pod".to_owned(), port: 80, path, headers }).expect("request");
        assert_eq!(request.uri(), "/a%20b/%2F%C3%A9?query=SELECT%201");
        let sent = request.headers().iter().map(|(name, value)| format!("{name}={value:?}"));
        let mut sent: Vec<String> = sent.collect();
        sent.sort();
        assert_eq!(sent, [r#"connection="close""#, r#"host="pod:80""#, r#"x-empty="""#]);
    }
}
