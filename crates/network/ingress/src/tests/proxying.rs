use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio_rustls::client::TlsStream;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::proxy::Proxy;
use crate::server::{self, Server};

type Result<T = ()> = std::result::Result<T, crate::pool::BoxError>;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Responds with the request as text, and with a trailer.
async fn echo(mut request: Request<Incoming>) -> Result<Response<UnsyncBoxBody<Bytes, Infallible>>> {
    if request.uri().path() == "/hang" {
        std::future::pending::<()>().await;
    }
    if request.headers().contains_key("upgrade") {
        let upgrade = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let (mut reader, mut writer) = tokio::io::split(TokioIo::new(upgrade.await.expect("upgrade")));
            tokio::io::copy(&mut reader, &mut writer).await
        });
        return Ok(Response::builder().status(101).header("upgrade", "websocket").body(UnsyncBoxBody::default())?);
    }
    let (head, body) = request.into_parts();
    let text = format!("{:?} {} {:?} {:?}", head.version, head.uri, head.headers, body.collect().await?.to_bytes());
    let trailers = HeaderMap::from_iter([("grpc-status".parse()?, 0.into())]);
    Ok(Response::new(Full::from(text).with_trailers(std::future::ready(Some(Ok(trailers)))).boxed_unsync()))
}

async fn start_backend() -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let builder = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
                builder.serve_connection_with_upgrades(TokioIo::new(stream), hyper::service::service_fn(echo)).await
            });
        }
    });
    Ok(address)
}

struct Fixture {
    objects: Objects,
    proxy: Arc<Proxy>,
    http: SocketAddr,
}

impl Fixture {
    /// Routes `a.test` to a backend.
    async fn new(annotations: &[(&str, &str)]) -> Result<Self> {
        let (mut objects, proxy) = (Objects::default(), Arc::<Proxy>::default());
        objects.service("web", &[start_backend().await?]);
        let spec = json!({"rules": [rule("a.test", "Prefix", "/", "web")], "tls": [{"secretName": "a"}]});
        objects.ingress("web", annotations, spec);
        let fixture = Self { http: listen(&proxy, false, TIMEOUT).await?, objects, proxy };
        fixture.update();
        Ok(fixture)
    }

    fn update(&self) {
        self.proxy.set_table(self.objects.plan().table);
    }

    /// Returns the new certificate as a trust root.
    fn issue(&mut self, secret: &str, host: &str) -> Result<rustls::RootCertStore> {
        let issued = rcgen::generate_simple_self_signed([host.to_owned()])?;
        let key =
            crate::certificates::parse(issued.cert.pem().as_bytes(), issued.signing_key.serialize_pem().as_bytes())?;
        self.objects.certificates.insert(plan::key("ns", secret), Certificate { key: Some(key), error: None });
        self.update();
        let mut roots = rustls::RootCertStore::empty();
        roots.add(issued.cert.der().clone())?;
        Ok(roots)
    }

    async fn send(&self, line: &str, host: &str, rest: &str) -> Result<String> {
        exchange(self.http, &format!("{line} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{rest}")).await
    }

    async fn status(&self, line: &str, host: &str, rest: &str) -> Result<String> {
        Ok(self.send(line, host, rest).await?.split(' ').nth(1).unwrap_or_default().to_owned())
    }
}

async fn listen(proxy: &Arc<Proxy>, tls: bool, head_timeout: Duration) -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let (address, tls) = (listener.local_addr()?, tls.then(|| server::tls_acceptor(proxy)));
    tokio::spawn(
        Server { proxy: proxy.clone(), tls, head_timeout, stop: CancellationToken::new() }
            .run(listener, crate::worker::Worker::start_all()?),
    );
    Ok(address)
}

async fn exchange(address: SocketAddr, request: &str) -> Result<String> {
    let (mut stream, mut response) = (TcpStream::connect(address).await?, Vec::new());
    // The connection is reset after the response if the proxy did not read the whole request.
    let _ = stream.write_all(request.as_bytes()).await;
    let _ = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut response)).await?;
    Ok(String::from_utf8(response)?)
}

async fn connect_tls(
    address: SocketAddr,
    name: &'static str,
    roots: &rustls::RootCertStore,
) -> Result<TlsStream<TcpStream>> {
    let mut config =
        rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots.clone())
            .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    Ok(connector.connect(name.try_into()?, TcpStream::connect(address).await?).await?)
}

#[tokio::test]
async fn replaces_forwarding_headers() -> Result {
    let headers = "X-Forwarded-For: forged\r\nX_Forwarded_Proto: forged\r\nForwarded: forged\r\nX-Real-IP: forged\r\n\
                   X-Forwarded-Prefix: forged\r\nConnection: x-forwarded-for, hop\r\nHop: forged\r\nUpgrade: h2c\r\n\r\n";
    let response = Fixture::new(&[]).await?.send("GET /x?y=1", "A.test:80", headers).await?;
    for part in ["HTTP/1.1 /x?y=1", r#""x-forwarded-for": "127.0.0.1""#, r#"proto": "http""#, r#""host": "A.test:80""#]
    {
        assert!(response.contains(part), "{part} in {response}");
    }
    assert!(!response.contains("forged"), "{response}");
    Ok(())
}

#[tokio::test]
async fn rejects_bad_requests() -> Result {
    let fixture = Fixture::new(&[("coracle.local/max-body-bytes", "4")]).await?;
    let oversized = format!("X: {}\r\n\r\n", "x".repeat(200_000));
    for (line, rest, status) in [
        ("GET /a/%2E./b", "\r\n", "400"),
        ("GET /", "Host: b.test\r\n\r\n", "400"),
        ("CONNECT a.test:80", "\r\n", "405"),
        ("GET /", &oversized, "431"),
        ("POST /", "Content-Length: 1\r\nContent-Length: 2\r\n\r\nab", "400"),
        ("POST /", "Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n", "501"),
        ("POST /", "Content-Length: 5\r\n\r\n12345", "413"),
        ("POST /", "Transfer-Encoding: chunked\r\n\r\n5\r\n12345\r\n0\r\n\r\n", "413"),
        ("POST /", "Content-Length: 4\r\n\r\n1234", "200"),
    ] {
        assert_eq!(fixture.status(line, "a.test", rest).await?, status, "{line} {rest:.60}");
    }
    assert_eq!(fixture.status("GET /", "b.test", "\r\n").await?, "404");
    Ok(())
}

#[tokio::test]
async fn never_forwards_two_lengths() -> Result {
    let fixture = Fixture::new(&[]).await?;
    for headers in
        ["Content-Length: 1\r\nTransfer-Encoding: chunked", "Transfer-Encoding: chunked\r\nContent-Length: 1"]
    {
        let response = fixture.send("POST /", "a.test", &format!("{headers}\r\n\r\n2\r\nab\r\n0\r\n\r\n")).await?;
        let reframed = response.contains(r#"b"ab""#) && !response.contains(r#""content-length""#);
        assert!(reframed || response.starts_with("HTTP/1.1 400"), "{response}");
    }
    Ok(())
}

#[tokio::test]
async fn times_out_slow_clients_and_backends() -> Result {
    let fixture = Fixture::new(&[("coracle.local/timeout-seconds", "1")]).await?;
    assert_eq!(fixture.status("GET /hang", "a.test", "\r\n").await?, "504");
    assert_eq!(fixture.status("POST /", "a.test", "Content-Length: 9\r\n\r\n1").await?, "504");
    let impatient = listen(&fixture.proxy, false, Duration::from_millis(100)).await?;
    assert_eq!(exchange(impatient, "GET / HTTP/1.1\r\nHo").await?, "");
    Ok(())
}

#[tokio::test]
async fn retries_other_endpoints() -> Result {
    // Bound but not listening, so it refuses connections.
    let refusing = TcpSocket::new_v4()?;
    refusing.bind("127.0.0.1:0".parse()?)?;
    let mut fixture = Fixture::new(&[]).await?;
    fixture.objects.endpoint("web", refusing.local_addr()?, json!({}));
    fixture.objects.service("down", &[refusing.local_addr()?]);
    fixture.objects.service("empty", &[]);
    let rules = ["down", "empty"].map(|name| rule(name, "Prefix", "/", name));
    fixture.objects.ingress("others", &[], json!({"rules": rules}));
    fixture.update();
    for _ in 0..4 {
        let response = fixture.send("POST /", "a.test", "Content-Length: 2\r\n\r\nab").await?;
        assert!(response.contains(r#"b"ab""#), "{response}");
    }
    assert_eq!(fixture.status("GET /", "down", "\r\n").await?, "502");
    assert_eq!(fixture.status("GET /", "empty", "\r\n").await?, "503");
    Ok(())
}

#[tokio::test]
async fn relays_websockets_across_a_change_of_rules() -> Result {
    let fixture = Fixture::new(&[]).await?;
    let mut stream = TcpStream::connect(fixture.http).await?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: a.test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n").await?;
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await?.into());
    }
    assert!(head.starts_with("HTTP/1.1 101") && head.contains("upgrade: websocket"), "{head}");
    fixture.proxy.set_table(Default::default());
    stream.write_u32(7).await?;
    assert_eq!(stream.read_u32().await?, 7);
    Ok(())
}

#[tokio::test]
async fn selects_and_reloads_certificates() -> Result {
    let mut fixture = Fixture::new(&[]).await?;
    fixture.objects.ingress("b", &[], json!({"tls": [{"hosts": ["*.b.test"], "secretName": "b"}]}));
    let https = listen(&fixture.proxy, true, TIMEOUT).await?;
    let (a, b) = (fixture.issue("a", "a.test")?, fixture.issue("b", "*.b.test")?);
    connect_tls(https, "a.test", &a).await?;
    connect_tls(https, "x.b.test", &b).await?;
    connect_tls(https, "c.test", &a).await.expect_err("no certificate covers the name");
    let renewed = fixture.issue("a", "a.test")?;
    connect_tls(https, "a.test", &renewed).await?;
    Ok(())
}

#[tokio::test]
async fn forwards_http2_and_grpc_trailers() -> Result {
    let mut fixture = Fixture::new(&[]).await?;
    let roots = fixture.issue("a", "a.test")?;
    let stream = connect_tls(listen(&fixture.proxy, true, TIMEOUT).await?, "a.test", &roots).await?;
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    for (content_type, parts) in [
        ("text/plain", ["HTTP/1.1 /call", r#""cookie": "a=1; b=2""#]),
        ("application/grpc", ["HTTP/2.0 http://a.test/call", r#""te": "trailers""#]),
    ] {
        let request =
            Request::post("https://a.test/call").header("content-type", content_type).header("te", "trailers");
        let request = request.header("cookie", "a=1").header("cookie", "b=2").body(Full::new(Bytes::from("ab")))?;
        let body = sender.send_request(request).await?.into_body().collect().await?;
        if content_type == "application/grpc" {
            assert_eq!(body.trailers().expect("trailers")["grpc-status"], "0");
        }
        let text = String::from_utf8(body.to_bytes().to_vec())?;
        assert!(parts.iter().chain(&[r#"proto": "https""#, r#"b"ab""#]).all(|part| text.contains(part)), "{text}");
    }
    Ok(())
}
