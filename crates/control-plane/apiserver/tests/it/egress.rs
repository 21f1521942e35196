//! Outgoing connections through the proxies of an EgressSelectorConfiguration.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use coracle_apiserver::{AccessError, Authentication, Egress, TokenWebhook};
use coracle_client::{ClientConfig, Kubeconfig, full_body};
use coracle_grpc::Message as _;
use coracle_grpc::konnectivity::{self as api, Data, DialResponse, Packet};
use coracle_json::{Value, json};
use futures::FutureExt as _;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::common::tls::{Handler, TlsServer};
use crate::common::{Cluster, grpc, until};

fn parse(name: &str, protocol: &str, transport: Value, files: &[(&str, Vec<u8>)]) -> Result<Egress, AccessError> {
    let config = json!({"apiVersion": "apiserver.k8s.io/v1beta1", "kind": "EgressSelectorConfiguration",
        "egressSelections": [{"name": name, "connection": {"proxyProtocol": protocol, "transport": transport}}]});
    Egress::parse(&config.to_string(), &|path| {
        let file = files.iter().find(|(name, _)| path.ends_with(name));
        Ok(file.ok_or(std::io::ErrorKind::NotFound)?.1.clone())
    })
}

#[test]
fn a_proxy_that_would_not_be_used_is_an_error() {
    let socket = || json!({"uds": {"udsName": "/a"}});
    for (name, protocol, transport, expected) in [
        ("etcd", "GRPC", socket(), "only be Direct"),
        ("nodes", "GRPC", socket(), "the name must be"),
        ("cluster", "Direct", socket(), "without a transport"),
        ("cluster", "HTTPConnect", json!({"tcp": {"url": "https://a"}}), "with a tlsConfig"),
    ] {
        assert!(
            parse(name, protocol, transport, &[]).is_err_and(|error| error.to_string().contains(expected)),
            "{expected}"
        );
    }
}

#[tokio::test]
async fn nodes_are_reached_through_konnectivity() {
    let dir = tempfile::tempdir().expect("directory");
    let socket = dir.path().join("socket");
    let proxy: grpc::Handler = Arc::new(|_, message| {
        let packet = Packet::decode(message).expect("a packet");
        let mut response = Packet { kind: api::CLOSE_RESPONSE, ..Packet::default() };
        if let Some(dial) = packet.dial_request {
            let error =
                if dial.address.ends_with(":80") { String::new() } else { format!("no agent for {}", dial.address) };
            response.kind = api::DIAL_RESPONSE;
            response.dial_response = Some(DialResponse { error, connect_id: 7 });
        } else if packet.data.is_some_and(|data| data.connect_id == 7) {
            response.kind = api::DATA;
            response.data =
                Some(Data { connect_id: 7, data: b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}".to_vec() });
        }
        response.encode_to_vec()
    });
    grpc::listen(&socket, proxy);

    let egress = parse("cluster", "GRPC", json!({"uds": {"udsName": socket.to_str()}}), &[]).expect("valid");
    let cluster = Cluster::start_with("127.0.0.1:0", |config| config.options.egress = egress).await;
    let status = json!({"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]});
    cluster.post("/api/v1/nodes", json!({"metadata": {"name": "n"}, "status": status})).await.expect("node");

    let error = cluster.admin().get_json("/api/v1/nodes/n/proxy/pods").await.expect_err("no agent");
    assert!(error.to_string().contains("no agent for 192.0.2.1:10250"), "{error}");
    assert_eq!(cluster.admin().get_json("/api/v1/nodes/http:n:80/proxy/a").await.expect("proxied"), json!({}));
}

/// Returns a proxy that connects every client to `backend`, and the targets that it was asked for.
async fn connect_proxy(backend: std::net::SocketAddr) -> (Egress, Arc<Mutex<Vec<String>>>) {
    let targets = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&targets);
    let handler: Handler = Arc::new(move |request| {
        seen.lock().expect("lock").push(request.uri().to_string());
        tokio::spawn(async move {
            let mut near = TokioIo::new(hyper::upgrade::on(request).await.expect("a tunnel"));
            let mut far = tokio::net::TcpStream::connect(backend).await.expect("the backend");
            let _ = tokio::io::copy_bidirectional(&mut near, &mut far).await;
        });
        async { http::Response::new(full_body("")) }.boxed()
    });
    let client = rcgen::generate_simple_self_signed(["client".to_owned()]).expect("certificate");
    let proxy = TlsServer::start_with(&["proxy.test"], handler, Some(&client.cert.pem()), &[]).await;

    let files = [
        ("ca", BASE64_STANDARD.decode(&proxy.bundle).expect("bundle")),
        ("cert", client.cert.pem().into_bytes()),
        ("key", client.signing_key.serialize_pem().into_bytes()),
    ];
    let tls = json!({"caBundle": "ca", "clientCert": "cert", "clientKey": "key", "tlsServerName": "proxy.test"});
    let transport = json!({"tcp": {"url": format!("https://{}", proxy.address), "tlsConfig": tls}});
    (parse("controlplane", "HTTPConnect", transport, &files).expect("valid"), targets)
}

#[tokio::test]
async fn webhooks_and_issuers_are_reached_through_connect() {
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview",
        "status": {"authenticated": true, "user": {"username": "jane"}}});
    let handler: Handler =
        Arc::new(move |_| std::future::ready(http::Response::new(full_body(review.to_string()))).boxed());
    let (egress, targets) = connect_proxy(TlsServer::start(&["localhost"], handler).await.address).await;

    let authentication = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration", "jwt": [{
        "issuer": {"url": "https://localhost:1", "audiences": ["a"], "egressSelectorType": "controlplane"},
        "claimMappings": {"username": {"claim": "sub", "prefix": ""}}}]});
    let server =
        ClientConfig { server: "https://localhost:2".to_owned(), insecure_skip_tls_verify: true, ..Default::default() };
    let cluster = Cluster::start_with("127.0.0.1:0", |config| {
        config.options.egress = egress;
        config.access.authentication = Authentication::parse(&authentication.to_string(), &[]).expect("valid");
        config.access.token_webhook =
            Some(TokenWebhook { server, version: "v1".to_owned(), cache_ttl: Duration::ZERO });
    })
    .await;
    until("the issuer is called", async || *targets.lock().expect("lock") == ["localhost:1"]).await;

    let review = cluster.post("/apis/authentication.k8s.io/v1/tokenreviews", json!({"spec": {"token": "t"}})).await;
    assert_eq!(review.expect("reviewed")["status"]["user"]["username"], "jane");
}

#[tokio::test]
async fn a_webhook_is_reached_through_the_proxy_url_of_its_kubeconfig() {
    let handler: Handler = Arc::new(|request| {
        let caller = ["authorization", "impersonate-user"].map(|name| request.headers()[name].to_str().expect("text"));
        let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview",
            "status": {"authenticated": true, "user": {"username": caller.join(" as ")}}});
        std::future::ready(http::Response::new(full_body(review.to_string()))).boxed()
    });
    let backend = TlsServer::start(&["hook.invalid"], handler).await;
    let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("listen");
    let kubeconfig = json!({"current-context": "a", "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
        "users": [{"name": "a", "user": {"token": "own", "as": "ada"}}],
        "clusters": [{"name": "a", "cluster": {"server": "https://hook.invalid", "insecure-skip-tls-verify": true,
            "proxy-url": format!("http://u:p@{}", proxy.local_addr().expect("address"))}}]});
    let tunnel = tokio::spawn(async move {
        let (mut near, _) = proxy.accept().await.expect("a client");
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(near.read_u8().await.expect("a request").into());
        }
        near.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.expect("written");
        let mut far = tokio::net::TcpStream::connect(backend.address).await.expect("the backend");
        tokio::spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut far).await });
        head
    });

    let kubeconfig = Kubeconfig::parse(kubeconfig.to_string().into(), "hook").expect("a kubeconfig");
    let server = kubeconfig.client_config(None, "/".as_ref()).expect("valid");
    let webhook = TokenWebhook { server, version: "v1".to_owned(), cache_ttl: Duration::ZERO };
    let cluster = Cluster::start_with("127.0.0.1:0", |config| config.access.token_webhook = Some(webhook)).await;
    let review = cluster.post("/apis/authentication.k8s.io/v1/tokenreviews", json!({"spec": {"token": "t"}})).await;
    assert_eq!(review.expect("reviewed")["status"]["user"]["username"], "Bearer own as ada");

    let head = tunnel.await.expect("a tunnel");
    assert!(head.starts_with("CONNECT hook.invalid:443 ") && head.contains("Basic dTpw"), "{head}");
}
