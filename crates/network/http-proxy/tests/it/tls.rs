//! TLS from clients and to backends.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use coracle_plan_routes::{Backend, BackendTls, Certificate, ClientCertificates, Route, Tls, Trust};
use coracle_tls::{ClientVerifier, Verifier};
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::sign::CertifiedKey;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::fixture::*;

/// Returns a self-signed certificate for a DNS name and a URI.
fn issue(name: &str) -> Result<Arc<Certificate>> {
    let key = rcgen::KeyPair::generate()?;
    let mut params = rcgen::CertificateParams::new([name.to_owned()])?;
    params.subject_alt_names.push(rcgen::SanType::URI("spiffe://cluster.test/web".try_into()?));
    Ok(Arc::new(Certificate { chain: params.self_signed(&key)?.pem(), key: key.serialize_pem() }))
}

fn identity(certificate: &Certificate) -> Result<Arc<CertifiedKey>> {
    Ok(coracle_tls::identity(certificate.chain.as_bytes(), certificate.key.as_bytes())?)
}

/// Serves `host` with a new certificate, and returns that.
fn terminate(fixture: &mut Fixture, host: &str, clients: Option<ClientCertificates>) -> Result<Arc<Certificate>> {
    let certificate = issue(host)?;
    fixture.model.certificates.insert(host.to_owned(), certificate.clone());
    let certificates = vec!["missing".to_owned(), host.to_owned()];
    fixture.tls(host, Tls::Terminate { certificates, clients: clients.map(Arc::new) });
    Ok(certificate)
}

fn client(root: &Certificate, own: Option<&Certificate>) -> Result<rustls::ClientConfig> {
    let verifier = Verifier::new(coracle_tls::certificates(root.chain.as_bytes()));
    let builder = coracle_tls::client(coracle_tls::Trust::Verifier(verifier));
    Ok(match own {
        Some(own) => builder.with_client_cert_resolver(coracle_tls::single(identity(own)?)),
        None => builder.with_no_client_auth(),
    })
}

async fn connect(
    address: SocketAddr,
    name: &'static str,
    config: rustls::ClientConfig,
) -> Result<TlsStream<TcpStream>> {
    Ok(TlsConnector::from(Arc::new(config)).connect(name.try_into()?, TcpStream::connect(address).await?).await?)
}

async fn get(address: SocketAddr, [name, host]: [&'static str; 2], config: rustls::ClientConfig) -> Result<String> {
    exchange_on(&mut connect(address, name, config).await?, request("GET /", host, "\r\n").as_bytes()).await
}

/// Rejects clients that present another certificate than `client`.
fn acceptor(own: &Certificate, client: &Certificate) -> Result<Option<TlsAcceptor>> {
    let verifier = ClientVerifier::new(coracle_tls::certificates(client.chain.as_bytes())).ok_or("no root")?;
    let builder = rustls::ServerConfig::builder_with_provider(coracle_tls::provider());
    let builder = builder.with_safe_default_protocol_versions()?.with_client_cert_verifier(Arc::new(verifier));
    Ok(Some(Arc::new(builder.with_cert_resolver(coracle_tls::single(identity(own)?))).into()))
}

#[tokio::test]
async fn selects_and_reloads_certificates() -> Result {
    let mut fixture = Fixture::new().await?;
    let (a, b) = (terminate(&mut fixture, "a.test", None)?, terminate(&mut fixture, "*.b.test", None)?);
    connect(fixture.https, "a.test", client(&a, None)?).await?;
    connect(fixture.https, "x.b.test", client(&b, None)?).await?;
    let default = issue("c.test")?;
    fixture.model.certificates.insert("default".to_owned(), default.clone());
    let renewed = terminate(&mut fixture, "a.test", None)?;
    connect(fixture.https, "a.test", client(&renewed, None)?).await?;
    let error =
        connect(fixture.https, "c.test", client(&default, None)?).await.expect_err("no certificate covers the name");
    assert!(error.downcast::<std::io::Error>()?.kind() != std::io::ErrorKind::InvalidData, "an alert was sent");
    fixture.model.settings.default_certificate = Some("default".to_owned());
    fixture.apply();
    check(&get(fixture.https, ["c.test"; 2], client(&default, None)?).await?, 404, &[]);
    Ok(())
}

#[tokio::test]
async fn forwards_http2_and_grpc_trailers() -> Result {
    let mut fixture = Fixture::new().await?;
    let mut config = client(&*terminate(&mut fixture, "a.test", None)?, None)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    let stream = connect(fixture.https, "a.test", config).await?;
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    for (content_type, parts) in [
        ("text/plain", ["HTTP/1.1 POST /call", r#""cookie": "a=1; b=2""#]),
        ("application/grpc", ["HTTP/2.0 POST http://a.test/call", r#""te": "trailers""#]),
    ] {
        let request =
            http::Request::post("https://a.test/call").header("content-type", content_type).header("te", "trailers");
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

#[tokio::test]
async fn relays_connections_by_their_server_name() -> Result {
    let mut fixture = Fixture::new().await?;
    let own = issue("through.test")?;
    let a = terminate(&mut fixture, "a.test", None)?;
    fixture.endpoints("secure", &[start_backend("secure", acceptor(&own, &own)?).await?.0]);
    fixture.tls("through.test", Tls::Passthrough(to("secure").into()));
    check(&get(fixture.https, ["through.test"; 2], client(&own, None)?).await?, 200, &["<secure>", "!forwarded"]);
    check(&get(fixture.https, ["a.test", "through.test"], client(&a, None)?).await?, 421, &[]);
    fixture.tls("through.test", Tls::Passthrough(Route { deny: vec!["127.0.0.1".parse()?], ..to("secure") }.into()));
    connect(fixture.https, "through.test", client(&own, None)?).await.expect_err("the client is denied");
    fixture.tls("a.test", Tls::Stream { certificates: vec!["a.test".to_owned()], route: to("web").into() });
    check(&get(fixture.https, ["a.test"; 2], client(&a, None)?).await?, 200, &["<web>", "!forwarded"]);
    Ok(())
}

#[tokio::test]
async fn verifies_clients() -> Result {
    let mut fixture = Fixture::new().await?;
    let user = issue("user")?;
    let stranger = issue("user")?;
    let a = terminate(
        &mut fixture,
        "a.test",
        Some(ClientCertificates { name: "ca".into(), ca: user.chain.clone(), intermediates_max: None }),
    )?;
    let other = ClientCertificates { name: "other".into(), ca: stranger.chain.clone(), intermediates_max: None };
    let b = terminate(&mut fixture, "b.test", Some(other))?;
    fixture.route("a.test", Route { client_ca: Some("ca".into()), ..to("web") });
    check(&get(fixture.https, ["a.test"; 2], client(&a, Some(&user))?).await?, 200, &["SUCCESS"]);
    check(&get(fixture.https, ["a.test"; 2], client(&a, None)?).await?, 400, &[]);
    check(&get(fixture.https, ["b.test", "a.test"], client(&b, Some(&stranger))?).await?, 421, &[]);
    check(&fixture.get("/", "").await?, 400, &[]);
    assert_eq!(get(fixture.https, ["a.test"; 2], client(&a, Some(&stranger))?).await.unwrap_or_default(), "");
    Ok(())
}

#[tokio::test]
async fn verifies_backends() -> Result {
    let mut fixture = Fixture::new().await?;
    let own = issue("web.test")?;
    let other = issue("web.test")?;
    fixture
        .model
        .certificates
        .apply([("own".to_owned(), Some(own.clone())), ("other".to_owned(), Some(other.clone()))]);
    fixture.endpoints("web", &[start_backend("web", acceptor(&own, &own)?).await?.0]);
    let right = Trust::Authorities(own.chain.clone());
    let wrong = Trust::Authorities(other.chain.clone());
    let uri = Some("spiffe://cluster.test/web");
    for (trust, name, alt_name, presented, status) in [
        (&Trust::Any, "x.test", None, None, 200),
        (&right, "web.test", None, None, 200),
        (&right, "x.test", None, None, 502),
        (&wrong, "web.test", None, None, 502),
        (&Trust::System, "web.test", None, None, 502),
        (&right, "x.test", Some("web.test"), None, 200),
        (&right, "web.test", Some("x.test"), None, 502),
        (&right, "x.test", uri, None, 200),
        (&wrong, "x.test", uri, None, 502),
        (&right, "web.test", None, Some("own"), 200),
        (&right, "web.test", None, Some("other"), 502),
    ] {
        let tls = BackendTls {
            server_name: Some(name.to_owned()),
            trust: trust.clone(),
            subject_alt_names: Vec::from_iter(alt_name.map(str::to_owned)),
            client_certificate: presented.map(str::to_owned),
            ..BackendTls::default()
        };
        let backend = Backend { tls: Some(tls.into()), http2: alt_name.is_some(), ..backend("web") };
        fixture.route("a.test", Route { backends: vec![backend], ..Route::default() });
        check(&fixture.get("/", "").await?, status, &[]);
    }
    Ok(())
}

/// Returns a root's certificate, and a chain for `web.test` that has one intermediate and then the root.
fn issue_through_intermediate() -> Result<(String, Certificate)> {
    let authority = |name: &str| {
        let mut params = rcgen::CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params
    };
    let root = rcgen::CertifiedIssuer::self_signed(authority("root"), rcgen::KeyPair::generate()?)?;
    let middle = rcgen::CertifiedIssuer::signed_by(authority("middle"), rcgen::KeyPair::generate()?, &root)?;
    let key = rcgen::KeyPair::generate()?;
    let leaf = rcgen::CertificateParams::new(["web.test".to_owned()])?.signed_by(&key, &middle)?;
    Ok((root.pem(), Certificate { chain: [leaf.pem(), middle.pem(), root.pem()].concat(), key: key.serialize_pem() }))
}

#[tokio::test]
async fn limits_the_depth_of_a_clients_chain() -> Result {
    let (ca, user) = issue_through_intermediate()?;
    for (intermediates_max, status) in [(None, 200), (Some(1), 200), (Some(0), 400)] {
        let mut fixture = Fixture::new().await?;
        let clients = ClientCertificates { name: "ca".into(), ca: ca.clone(), intermediates_max };
        let server = terminate(&mut fixture, "a.test", Some(clients))?;
        fixture.route("a.test", Route { client_ca: Some("ca".into()), ..to("web") });
        check(&get(fixture.https, ["a.test"; 2], client(&server, Some(&user))?).await?, status, &[]);
    }
    Ok(())
}

#[tokio::test]
async fn limits_the_depth_and_the_version_of_a_backend() -> Result {
    let mut fixture = Fixture::new().await?;
    let (ca, own) = issue_through_intermediate()?;
    let config = rustls::ServerConfig::builder_with_provider(coracle_tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS12])?
        .with_no_client_auth()
        .with_cert_resolver(coracle_tls::single(identity(&own)?));
    fixture.endpoints("web", &[start_backend("web", Some(Arc::new(config).into())).await?.0]);

    let usual =
        BackendTls { server_name: Some("web.test".into()), trust: Trust::Authorities(ca), ..BackendTls::default() };
    for (intermediates_max, needs_tls_13, status) in [(Some(1), false, 200), (Some(0), false, 502), (None, true, 502)] {
        let tls = Some(BackendTls { intermediates_max, needs_tls_13, ..usual.clone() }.into());
        fixture.route("a.test", Route { backends: vec![Backend { tls, ..backend("web") }], ..Route::default() });
        check(&fixture.get("/", "").await?, status, &[]);
    }
    Ok(())
}
