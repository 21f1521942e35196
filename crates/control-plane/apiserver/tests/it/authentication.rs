//! Tests of authentication: OIDC, webhook and bootstrap tokens, the front proxy, and certificates from other CAs.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1_SIGNING, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, EcdsaSigningAlgorithm, KeyPair as _,
};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use coracle_apiserver::{AuditConfig, Authentication, OidcFlags, RequestHeader, TokenWebhook};
use coracle_client::{Client, ClientConfig, HttpTransport, Transport, full_body};
use coracle_json::{Value, json};
use coracle_pki::{Authority, LeafParams};
use futures::FutureExt;
use http::{Method, Request, Response};
use http_body_util::BodyExt;
use jiff::{SignedDuration, Timestamp};

use crate::common::tls::{Handler, TlsServer};
use crate::common::{Cluster, FRONT_PROXY, until};

fn key_pair(pem: &str, algorithm: &'static EcdsaSigningAlgorithm) -> EcdsaKeyPair {
    let pem = pem.replace("PRIVATE KEY", "CERTIFICATE");
    let der = coracle_pki::certificates_from_pem(&pem).expect("pem").remove(0);
    EcdsaKeyPair::from_pkcs8(algorithm, &der).expect("key")
}

/// An issuer's signing key.
struct Signer {
    id: &'static str,
    pair: EcdsaKeyPair,
}

impl Signer {
    fn new(id: &'static str) -> Self {
        Self { id, pair: EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).expect("key") }
    }

    fn jwk(&self) -> Value {
        let point = self.pair.public_key().as_ref();
        let (x, y) = point[1..].split_at(32);
        json!({"kty": "EC", "use": "sig", "alg": "ES256", "kid": self.id, "crv": "P-256",
            "x": URL_SAFE_NO_PAD.encode(x), "y": URL_SAFE_NO_PAD.encode(y)})
    }

    fn token(&self, claims: &Value) -> String {
        let header = json!({"alg": "ES256", "kid": self.id}).to_string();
        let text = format!("{}.{}", URL_SAFE_NO_PAD.encode(header), URL_SAFE_NO_PAD.encode(claims.to_string()));
        let signature = self.pair.sign(&SystemRandom::new(), text.as_bytes()).expect("signed");
        format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature))
    }
}

/// An OIDC issuer with two keys. Publishes the second once `rotated` is set.
struct Provider {
    server: TlsServer,
    keys: [Arc<Signer>; 2],
    rotated: Arc<AtomicBool>,
    /// When nonzero, the issuer stops responding and counts requests here.
    silent: Arc<AtomicUsize>,
}

impl Provider {
    async fn start() -> Self {
        let keys = [Arc::new(Signer::new("one")), Arc::new(Signer::new("two"))];
        let rotated = Arc::new(AtomicBool::new(false));
        let silent = Arc::new(AtomicUsize::new(0));
        let signing_keys = keys.clone();
        let flag = Arc::clone(&rotated);
        let requested = Arc::clone(&silent);
        let handler: Handler = Arc::new(move |request| {
            if requested.load(Ordering::SeqCst) > 0 {
                requested.fetch_add(1, Ordering::SeqCst);
                return std::future::pending().boxed();
            }
            let host = request
                .headers()
                .get("host")
                .and_then(|host| host.to_str().ok())
                .or(request.uri().authority().map(|authority| authority.as_str()))
                .unwrap_or_default()
                .to_owned();
            let signer = if flag.load(Ordering::SeqCst) { &signing_keys[1] } else { &signing_keys[0] };
            let response = match request.uri().path() {
                "/.well-known/openid-configuration" => {
                    json!({"issuer": format!("https://{host}"), "jwks_uri": format!("https://{host}/keys")})
                }
                "/keys" => json!({"keys": [signer.jwk()]}),
                "/groups" => {
                    let known = request.headers().get("authorization").is_some_and(|token| token == "Bearer f005");
                    let now = Timestamp::now().as_second();
                    let claims = json!({"iss": format!("https://{host}"), "aud": if known { "kubernetes" } else { "nobody" },
                        "exp": now + 600, "groups": ["far"]});
                    let token = signer.token(&claims);
                    return async move { Response::new(full_body(token)) }.boxed();
                }
                _ => Value::Null,
            };
            async move { Response::new(full_body(response.to_string())) }.boxed()
        });
        Self { server: TlsServer::start(&["127.0.0.1"], handler).await, keys, rotated, silent }
    }

    fn url(&self) -> String {
        format!("https://{}", self.server.address)
    }

    fn authentication(&self, rest: &Value) -> Authentication {
        let ca = STANDARD.decode(&self.server.bundle).expect("bundle");
        let mut jwt = rest.clone();
        jwt["issuer"] = json!({"url": self.url(), "certificateAuthority": String::from_utf8(ca).expect("PEM"),
            "audiences": ["kubernetes", "other"], "audienceMatchPolicy": "MatchAny"});
        let config = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration",
            "jwt": [jwt]});
        Authentication::parse(&config.to_string(), &["own".to_owned()]).expect("a configuration")
    }

    fn claims(&self) -> Value {
        let now = Timestamp::now().as_second();
        json!({"iss": self.url(), "aud": "kubernetes", "exp": now + 600, "sub": "jane", "team": ["a", "b"],
            "tenant": "blue", "verified": true, "jti": "t1"})
    }
}

fn transport(cluster: &Cluster, adjust: impl FnOnce(&mut ClientConfig)) -> HttpTransport {
    let mut config = ClientConfig {
        server: format!("https://{}", cluster.address),
        ca_pem: Some(cluster.config.cluster_ca_pem.clone().into_bytes()),
        ..ClientConfig::default()
    };
    adjust(&mut config);
    HttpTransport::new(config).expect("transport")
}

async fn send(transport: &HttpTransport, request: Request<Bytes>) -> (u16, Value) {
    let response = transport.send(request).await.expect("a response");
    let code = response.status().as_u16();
    let body = response.into_body().collect().await.expect("body").to_bytes();
    (code, coracle_json::from_slice(&body).unwrap_or_default())
}

fn self_review_request() -> http::request::Builder {
    Request::post("/apis/authentication.k8s.io/v1/selfsubjectreviews").header("content-type", "application/json")
}

const REVIEW: &str = r#"{"apiVersion":"authentication.k8s.io/v1","kind":"SelfSubjectReview"}"#;

/// Returns the status code and the user that the server authenticated.
async fn user(transport: &HttpTransport) -> (u16, Value) {
    let (code, response) = send(transport, self_review_request().body(Bytes::from(REVIEW)).expect("request")).await;
    (code, response["status"]["userInfo"].clone())
}

async fn user_of_token(cluster: &Cluster, token: &str) -> (u16, Value) {
    user(&transport(cluster, |config| config.token = Some(token.to_owned()))).await
}

fn mapped() -> Value {
    json!({
        "claimMappings": {
            "username": {"expression": "'oidc:' + claims.sub"},
            "groups": {"claim": "team", "prefix": "team:"},
            "uid": {"claim": "sub"},
            "extra": [{"key": "example.com/tenant", "valueExpression": "claims.tenant"}]},
        "claimValidationRules": [{"claim": "tenant", "requiredValue": "blue"},
            {"expression": "claims.verified == true", "message": "not verified"}],
        "userValidationRules": [{"expression": "!user.username.startsWith('oidc:system:')", "message": "reserved"}]})
}

#[tokio::test(flavor = "multi_thread")]
async fn oidc_tokens_authenticate_users() {
    let provider = Provider::start().await;
    let authentication = provider.authentication(&mapped());
    let cluster = Cluster::start_with("127.0.0.1:0", |config| config.access.authentication = authentication).await;
    let [one, two] = &provider.keys;
    let good = provider.claims();
    let (code, jane) = user_of_token(&cluster, &one.token(&good)).await;
    assert_eq!(code, 201);
    assert_eq!(
        jane,
        json!({"username": "oidc:jane", "uid": "jane", "groups": ["team:a", "team:b", "system:authenticated"],
            "extra": {"authentication.kubernetes.io/credential-id": ["JTI=t1"], "example.com/tenant": ["blue"]}})
    );
    let with = |field: &str, value: Value| {
        let mut claims = good.clone();
        claims[field] = value;
        one.token(&claims)
    };
    for (field, value) in [
        ("aud", json!("elsewhere")),
        ("exp", json!(Timestamp::now().as_second() - 1)),
        ("nbf", json!(Timestamp::now().as_second() + 200)),
        ("nbf", json!("later")),
        ("exp", json!(1e30)),
        ("tenant", json!("red")),
        ("verified", json!(false)),
        ("sub", json!("system:admin")),
        ("iss", json!("https://127.0.0.1:1")),
    ] {
        assert_eq!(user_of_token(&cluster, &with(field, value)).await.0, 401, "{field}");
    }
    assert_eq!(user_of_token(&cluster, &two.token(&good)).await.0, 401, "an unpublished key");
    // A TokenReview reports the error.
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview",
        "spec": {"token": with("verified", json!(false))}});
    let path = "/apis/authentication.k8s.io/v1/tokenreviews";
    let response = cluster.admin().call(Method::POST, path, "application/json", review.to_string().into_bytes()).await;
    let response: Value = coracle_json::from_slice(&response.expect("a review")).expect("JSON");
    let error = response["status"]["error"].as_str().expect("an error");
    assert!(error.contains("claim validation expression") && error.contains("not verified"), "{error}");
    // After a key rotation, a token with the new key triggers a refetch, at most once per second.
    provider.rotated.store(true, Ordering::SeqCst);
    until("the new key is found", async || user_of_token(&cluster, &two.token(&good)).await.0 == 201).await;
    // A configuration whose issuer is unreachable does not replace the current one.
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("https://{}", silent.local_addr().expect("an address"));
    let far = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration", "jwt": [{
        "issuer": {"url": url, "audiences": ["kubernetes"]},
        "claimMappings": {"username": {"claim": "sub", "prefix": "far:"}}}]});
    let far = Authentication::parse(&far.to_string(), &["own".to_owned()]).expect("a configuration");
    cluster.server.configure_authentication(&far);
    drop(silent.accept().await.expect("the server is called"));
    let reloads =
        async |status: &str| cluster.metric(&["authentication_config_controller_automatic_reloads", status]).await;
    until("the failure is counted", async || reloads("failure").await == 1.0).await;
    assert_eq!(cluster.metric(&["jwks_fetch_last_key_set_info"]).await, 1.0);
    assert_eq!(user_of_token(&cluster, &two.token(&good)).await.1["username"], "oidc:jane");
    // A configuration whose issuer is reachable does.
    let other = json!({"claimMappings": {"username": {"claim": "sub", "prefix": "new:"}}});
    cluster.server.configure_authentication(&provider.authentication(&other));
    let renamed = async || user_of_token(&cluster, &two.token(&good)).await.1["username"] == "new:jane";
    until("the new configuration takes effect", renamed).await;
    // A new configuration takes effect immediately, regardless of cached results.
    cluster.server.configure_authentication(&Authentication::default());
    assert_eq!([reloads("success").await, cluster.metric(&["jwks_fetch"]).await], [2.0, 0.0]);
    assert_eq!(user_of_token(&cluster, &two.token(&good)).await.0, 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn unresponsive_issuer_does_not_block_valid_tokens() {
    let provider = Provider::start().await;
    let authentication = provider.authentication(&mapped());
    let cluster = Cluster::start_with("127.0.0.1:0", |config| config.access.authentication = authentication).await;
    let [one, two] = &provider.keys;
    let mut claims = provider.claims();
    assert_eq!(user_of_token(&cluster, &one.token(&claims)).await.0, 201);
    provider.silent.store(1, Ordering::SeqCst);
    let bad = two.token(&claims);
    claims["jti"] = "t2".into();
    let untrusted_config = async {
        while provider.silent.load(Ordering::SeqCst) > 0 {
            user_of_token(&cluster, &bad).await;
        }
    };
    let good = async {
        until("the issuer is called", async || provider.silent.load(Ordering::SeqCst) > 1).await;
        tokio::time::timeout(Duration::from_secs(5), user_of_token(&cluster, &one.token(&claims))).await
    };
    tokio::select! {
        () = untrusted_config => panic!("the issuer responds"),
        reported = good => assert_eq!(reported.expect("no timeout").0, 201),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn webhook_authenticates_tokens() {
    let requested = Arc::new(std::sync::Mutex::new(Vec::<Value>::new()));
    let log = Arc::clone(&requested);
    let handler: Handler = Arc::new(move |request| {
        let log = Arc::clone(&log);
        async move {
            let body = request.into_body().collect().await.expect("body").to_bytes();
            let review: Value = coracle_json::from_slice(&body).expect("a review");
            log.lock().expect("lock").push(review.clone());
            let status = if review["spec"]["token"] == "known" {
                json!({"authenticated": true, "user": {"username": "hook-user", "groups": ["g"], "extra": null}})
            } else {
                json!({"authenticated": false})
            };
            let response = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "status": status});
            Response::new(full_body(response.to_string()))
        }
        .boxed()
    });
    let hook = TlsServer::start(&["127.0.0.1"], handler).await;
    let webhook = TokenWebhook {
        server: ClientConfig {
            server: format!("https://{}/authenticate", hook.address),
            ca_pem: Some(STANDARD.decode(&hook.bundle).expect("bundle")),
            ..ClientConfig::default()
        },
        version: "v1".to_owned(),
        cache_ttl: Duration::from_secs(120),
    };
    let cluster = Cluster::start_with("127.0.0.1:0", |config| config.access.token_webhook = Some(webhook)).await;
    for _ in 0..3 {
        let (code, found) = user_of_token(&cluster, "known").await;
        assert_eq!(
            (code, &found["username"], &found["groups"]),
            (201, &json!("hook-user"), &json!(["g", "system:authenticated"]))
        );
    }
    assert_eq!(user_of_token(&cluster, "unknown").await.0, 401);
    // If the webhook returns no audiences, the token is valid only for the API server's own.
    let elsewhere = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview",
        "spec": {"token": "known", "audiences": ["vault"]}});
    let response = post(&cluster.admin(), "/apis/authentication.k8s.io/v1/tokenreviews", elsewhere).await;
    assert_eq!(response["status"]["authenticated"], Value::Null);
    let requested = requested.lock().expect("lock");
    assert_eq!(requested.len(), 3, "responses are cached");
    assert_eq!(requested[0]["apiVersion"], "authentication.k8s.io/v1");
    assert_eq!(requested[0]["spec"]["audiences"], json!(cluster.config.tokens.issuers));
}

#[tokio::test(flavor = "multi_thread")]
async fn trusts_front_proxy_headers() {
    let cluster = Cluster::start_with("127.0.0.1:0", |config| {
        let proxy = config.front_proxy.as_ref().expect("a front proxy");
        config.access.request_header = Some(RequestHeader {
            uid_headers: vec!["X-Remote-Uid".to_owned()],
            ..RequestHeader::new(proxy.ca_pem.clone(), vec![FRONT_PROXY.to_owned()])
        });
    })
    .await;
    let proxy = cluster.config.front_proxy.as_ref().expect("a front proxy");
    let certificate = proxy.client.certificate_pem.clone();
    let key = proxy.client.key_pem.clone();
    let as_proxy = transport(&cluster, |config| {
        config.client_cert_pem = Some(certificate.into_bytes());
        config.client_key_pem = Some(key.into_bytes());
    });
    let reported = |builder: http::request::Builder| {
        builder
            .header("x-remote-user", "jane")
            .header("x-remote-group", "a")
            .header("x-remote-group", http::HeaderValue::from_bytes("büro".as_bytes()).expect("value"))
            .header("x-remote-uid", "u1")
            .header("x-remote-extra-example.com%2fteam", "blue")
            .body(Bytes::from(REVIEW))
            .expect("request")
    };
    let (code, response) = send(&as_proxy, reported(self_review_request())).await;
    assert_eq!(code, 201);
    assert_eq!(
        response["status"]["userInfo"],
        json!({"username": "jane", "uid": "u1", "groups": ["a", "büro", "system:authenticated"],
            "extra": {"example.com/team": ["blue"]}})
    );
    let request =
        self_review_request().header("x-remote-user", "system:anonymous").body(Bytes::from(REVIEW)).expect("request");
    assert_eq!(send(&as_proxy, request).await.0, 403, "an anonymous client stays anonymous");
    let request = Request::get("/version").body(Bytes::new()).expect("request");
    assert_eq!(send(&as_proxy, request).await.0, 401, "a proxy without a user header is not authenticated");
    // The headers are ignored when other clients send them.
    let anonymous = transport(&cluster, |_| {});
    let (_, response) = send(&anonymous, reported(self_review_request())).await;
    assert_ne!(response["status"]["userInfo"]["username"], "jane");
}

#[tokio::test(flavor = "multi_thread")]
async fn untrusted_certificates_get_an_http_response() {
    let cluster = Cluster::start().await;
    let now = Timestamp::now();
    let (untrusted, _) = Authority::create("kubernetes", now, SignedDuration::from_hours(1)).expect("authority");
    let leaf = LeafParams {
        common_name: "admin",
        organizations: &["system:masters"],
        alt_names: &[],
        client: true,
        server: false,
        valid_for: SignedDuration::from_hours(1),
    };
    let issued = untrusted.issue(&leaf, now).expect("certificate");
    let as_untrusted = transport(&cluster, |config| {
        config.client_cert_pem = Some(issued.cert_pem.into_bytes());
        config.client_key_pem = Some(issued.key_pem.into_bytes());
    });
    let (code, status) = send(&as_untrusted, Request::get("/version").body(Bytes::new()).expect("request")).await;
    assert_eq!((code, &status["kind"], &status["reason"]), (401, &json!("Status"), &json!("Unauthorized")));
}

fn jane<'a>(organizations: &'a [&'a str], valid_for: SignedDuration) -> LeafParams<'a> {
    LeafParams { common_name: "jane", organizations, alt_names: &[], client: true, server: false, valid_for }
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_expiry_applies_to_open_connections() {
    let now = Timestamp::now();
    let (authority, ca) = Authority::create("clients", now, SignedDuration::from_hours(1)).expect("authority");
    let cluster = Cluster::start_with("127.0.0.1:0", |config| config.client_ca_pem = ca.cert_pem).await;
    let leaf = jane(&[], SignedDuration::from_secs(10));
    let issued = authority.issue(&leaf, Timestamp::now()).expect("certificate");
    let jane = transport(&cluster, |config| {
        config.client_cert_pem = Some(issued.cert_pem.into_bytes());
        config.client_key_pem = Some(issued.key_pem.into_bytes());
    });
    assert_eq!(user(&jane).await.0, 201);
    until("the certificate has expired", async || user(&jane).await.0 == 401).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_tokens_come_from_secrets() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let make = |id: &str, more: Value| {
        let mut data = json!({"token-id": id, "token-secret": "0123456789abcdef",
            "usage-bootstrap-authentication": "true"});
        for (key, value) in more.as_object().expect("fields") {
            data[key] = value.clone();
        }
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "type": "bootstrap.kubernetes.io/token",
            "metadata": {"name": format!("bootstrap-token-{id}")}, "stringData": data});
        let path = "/api/v1/namespaces/kube-system/secrets";
        let admin = admin.clone();
        async move {
            admin.call(Method::POST, path, "application/json", secret.to_string().into_bytes()).await.expect("a secret")
        }
    };
    make("aaaaaa", json!({"auth-extra-groups": "system:bootstrappers:workers,system:bootstrappers:a"})).await;
    make("bbbbbb", json!({"expiration": "2020-01-01T00:00:00Z"})).await;
    make("cccccc", json!({"usage-bootstrap-authentication": "false"})).await;
    make("dddddd", json!({"auth-extra-groups": "system:bootstrappers:workers,"})).await;
    let (code, joined) = user_of_token(&cluster, "aaaaaa.0123456789abcdef").await;
    assert_eq!((code, &joined["username"]), (201, &json!("system:bootstrap:aaaaaa")));
    assert_eq!(
        joined["groups"],
        json!([
            "system:bootstrappers",
            "system:bootstrappers:a",
            "system:bootstrappers:workers",
            "system:authenticated"
        ])
    );
    assert_eq!(user_of_token(&cluster, "aaaaaa.fedcba9876543210").await.0, 401);
    for bad in ["bbbbbb", "cccccc", "dddddd"] {
        assert_eq!(user_of_token(&cluster, &format!("{bad}.0123456789abcdef")).await.0, 401, "{bad}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn anonymous_access_can_be_limited() {
    let config = "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration\nanonymous: {enabled: true, conditions: [{path: /livez}]}\n";
    let authentication = Authentication::parse(config, &["own".to_owned()]).expect("a configuration");
    let cluster = Cluster::start_with("127.0.0.1:0", |config| config.access.authentication = authentication).await;
    let anonymous = transport(&cluster, |_| {});
    let get = |path: &str| Request::get(path).body(Bytes::new()).expect("request");
    assert_eq!(send(&anonymous, get("/livez")).await.0, 200);
    assert_eq!(send(&anonymous, get("/readyz")).await.0, 401);
    assert_eq!(send(&anonymous, get("/api/v1/pods")).await.0, 401);
}

/// Returns the elements of a DER sequence, including their headers.
fn elements(der: &[u8]) -> Vec<&[u8]> {
    let length = |der: &[u8]| match der[1] {
        short @ 0..0x80 => (2, usize::from(short)),
        long => {
            let count = usize::from(long & 0x7f);
            (2 + count, der[2..2 + count].iter().fold(0, |length, byte| length << 8 | usize::from(*byte)))
        }
    };
    let (head, inside) = length(der);
    let mut rest = &der[head..head + inside];
    let mut found = Vec::new();
    while !rest.is_empty() {
        let (head, inside) = length(rest);
        let (first, after) = rest.split_at(head + inside);
        found.push(first);
        rest = after;
    }
    found
}

fn sequence(parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let size = u16::try_from(content.len()).expect("a small sequence").to_be_bytes();
    [&[0x30, 0x82, size[0], size[1]], content.as_slice()].concat()
}

/// Returns the certificate without its version and extensions, signed by `authority_key`.
fn version_1(certificate: &[u8], authority_key: &EcdsaKeyPair) -> Vec<u8> {
    let outer = elements(certificate);
    let kept: Vec<&[u8]> = elements(outer[0]).into_iter().filter(|part| !matches!(part[0], 0xa0 | 0xa3)).collect();
    let content = sequence(&kept);
    let signature = authority_key.sign(&SystemRandom::new(), &content).expect("signed");
    let head = [0x03, u8::try_from(signature.as_ref().len() + 1).expect("a short signature"), 0];
    sequence(&[&content, outer[1], &[&head, signature.as_ref()].concat()])
}

/// Returns the SelfSubjectReview response for a client with this certificate.
async fn review_as(cluster: &Cluster, certificate: Vec<u8>, key_pem: &str) -> String {
    review_over(cluster, certificate, key_pem, rustls::ALL_VERSIONS, "").await
}

/// Like [`review_as`], with the given TLS versions and extra headers. Returns an empty string if there is no response.
async fn review_over(
    cluster: &Cluster,
    certificate: Vec<u8>,
    key_pem: &str,
    versions: &[&'static rustls::SupportedProtocolVersion],
    headers: &str,
) -> String {
    use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes()).expect("key");
    let key = provider.key_provider.load_private_key(key).expect("key");
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(cluster.config.cluster_ca_pem.as_bytes()).expect("pem")).expect("root");
    let resolver = rustls::sign::SingleCertAndKey::from(rustls::sign::CertifiedKey::new(vec![certificate.into()], key));
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(versions)
        .expect("versions")
        .with_root_certificates(roots)
        .with_client_cert_resolver(Arc::new(resolver));
    let stream = tokio::net::TcpStream::connect(cluster.address).await.expect("connect");
    let name = ServerName::try_from("localhost").expect("name");
    let connected = tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, stream).await;
    let Ok(mut stream) = connected else { return String::new() };
    let body = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"}).to_string();
    let request = format!(
        "POST /apis/authentication.k8s.io/v1/selfsubjectreviews HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Type: application/json\r\n{headers}Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    // The server may close the connection without `close_notify`.
    let _ = stream.write_all(request.as_bytes()).await;
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response).await;
    String::from_utf8_lossy(&response).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn accepts_x509_v1_certificates() {
    let now = Timestamp::now();
    let hour = SignedDuration::from_hours(1);
    let (authority, ca) = Authority::create("kubernetes", now, hour).expect("authority");
    let ca_pem = ca.cert_pem.clone();
    let cluster = Cluster::start_with("127.0.0.1:0", |config| config.client_ca_pem = ca_pem).await;
    let issue = |valid_for| {
        let leaf = jane(&["team-a"], valid_for);
        let issued = authority.issue(&leaf, now - hour).expect("certificate");
        let der = coracle_pki::certificates_from_pem(&issued.cert_pem).expect("pem").remove(0);
        (der, issued.key_pem)
    };
    let pair = |pem: &str| key_pair(pem, &ECDSA_P256_SHA256_ASN1_SIGNING);
    let (der, key) = issue(hour + hour);
    let response = review_as(&cluster, version_1(&der, &pair(&ca.key_pem)), &key).await;
    assert!(response.starts_with("HTTP/1.1 201"), "{response}");
    assert!(response.contains(r#""username":"jane""#) && response.contains(r#""team-a""#), "{response}");

    let (untrusted, untrusted_key) = Authority::create("kubernetes", now, hour).expect("authority");
    drop(untrusted);
    let response = review_as(&cluster, version_1(&der, &pair(&untrusted_key.key_pem)), &key).await;
    assert!(response.starts_with("HTTP/1.1 401"), "signed by an untrusted CA: {response}");
    let (over, key) = issue(SignedDuration::from_mins(30));
    let response = review_as(&cluster, version_1(&over, &pair(&ca.key_pem)), &key).await;
    assert!(response.starts_with("HTTP/1.1 401"), "over: {response}");
}

/// The certificate has an unknown critical extension.
#[tokio::test(flavor = "multi_thread")]
async fn unusable_certificates_fall_back_to_tokens() {
    let cluster = Cluster::start().await;
    let mut params = rcgen::CertificateParams::new([]).expect("params");
    params.distinguished_name.push(rcgen::DnType::CommonName, "jane");
    let mut unknown = rcgen::CustomExtension::from_oid_content(&[1, 3, 6, 1, 4, 1, 99999, 1], vec![5, 0]);
    unknown.set_criticality(true);
    params.custom_extensions = vec![unknown];
    let key = rcgen::KeyPair::generate().expect("key");
    let other = rcgen::KeyPair::generate().expect("key");
    let der = params.self_signed(&key).expect("signed").der().to_vec();
    for version in rustls::ALL_VERSIONS {
        let review = async |key: &rcgen::KeyPair, headers: &str| {
            review_over(&cluster, der.clone(), &key.serialize_pem(), &[*version], headers).await
        };
        let response = review(&key, "").await;
        assert!(response.starts_with("HTTP/1.1 401"), "{version:?}: {response}");
        let response = review(&key, "Authorization: Bearer viewer-token\r\n").await;
        assert!(response.contains(r#""username":"viewer""#), "{version:?}: {response}");
        let response = review(&other, "Authorization: Bearer viewer-token\r\n").await;
        assert_eq!(response, "", "{version:?}: the key does not match the certificate");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_cas_authenticate_no_one() {
    let now = Timestamp::now();
    let hour = SignedDuration::from_hours(1);
    for (created, expected_status) in [(now, "HTTP/1.1 201"), (now - hour - hour, "HTTP/1.1 401")] {
        let (authority, ca) = Authority::create("kubernetes", created, hour).expect("authority");
        let cluster = Cluster::start_with("127.0.0.1:0", |config| config.client_ca_pem = ca.cert_pem).await;
        let leaf = jane(&[], hour);
        let issued = authority.issue(&leaf, now).expect("certificate");
        let der = coracle_pki::certificates_from_pem(&issued.cert_pem).expect("pem").remove(0);
        let response = review_as(&cluster, der, &issued.key_pem).await;
        assert!(response.starts_with(expected_status), "{response}");
    }
}

/// Source: `parseUIDFromCert`.
#[tokio::test(flavor = "multi_thread")]
async fn invalid_identity_does_not_fall_back_to_anonymous() {
    let (_, ca) = Authority::create("clients", Timestamp::now(), SignedDuration::from_hours(1)).expect("authority");
    let client_ca_pem = ca.cert_pem.clone();
    let cluster = Cluster::start_with("127.0.0.1:0", |config| config.client_ca_pem = client_ca_pem).await;
    let key = rcgen::KeyPair::from_pem(&ca.key_pem).expect("key");
    let issuer = rcgen::Issuer::from_ca_cert_pem(&ca.cert_pem, key).expect("issuer");
    let unsupported = rcgen::DnValue::UniversalString("u1".try_into().expect("text"));
    for (uid, expected_status) in
        [("u1".into(), "HTTP/1.1 201"), ("".into(), "HTTP/1.1 401"), (unsupported, "HTTP/1.1 401")]
    {
        let mut params = rcgen::CertificateParams::new([]).expect("params");
        params.distinguished_name.push(rcgen::DnType::CommonName, "jane");
        params.distinguished_name.push(rcgen::DnType::CustomDnType(vec![1, 3, 6, 1, 4, 1, 57683, 2]), uid.clone());
        params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
        let leaf_key = rcgen::KeyPair::generate().expect("key");
        let der = params.signed_by(&leaf_key, &issuer).expect("signed").der().to_vec();
        let response = review_as(&cluster, der, &leaf_key.serialize_pem()).await;
        assert!(response.starts_with(expected_status), "{uid:?}: {response}");
    }
}

/// Creates a service account and requests a token for it with `spec`.
async fn account_token(admin: &Client, spec: Value) -> Value {
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"generateName": "robot-"}});
    let created = post(admin, accounts, account).await;
    let path = format!("{accounts}/{}/token", created["metadata"]["name"].as_str().expect("a name"));
    post(admin, &path, json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec})).await
}

async fn post(client: &Client, path: &str, object: Value) -> Value {
    let created = client.call(Method::POST, path, "application/json", object.to_string().into_bytes()).await;
    coracle_json::from_slice(&created.expect("created")).expect("JSON")
}

async fn review(client: &Client, token: &str) -> Value {
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token}});
    post(client, "/apis/authentication.k8s.io/v1/tokenreviews", review).await["status"].clone()
}

#[tokio::test]
async fn service_account_tokens_support_multiple_keys_and_issuers() {
    use coracle_pki::{TokenKey, TokenKeys};
    let pem = || TokenKey::generate_pem().expect("key");
    let old = pem();
    let new = pem();
    let key = |pem: &str| TokenKey::load(pem).expect("key");
    let cluster = Cluster::start_with("127.0.0.1:0", |config| {
        config.token_keys = std::sync::Arc::new(TokenKeys::new(key(&new), std::slice::from_ref(&old)).expect("keys"));
        config.tokens.issuers = vec!["https://new".to_owned(), "https://old".to_owned()];
        config.tokens.expiration_max = Some(std::time::Duration::from_secs(7200));
        config.tokens.jwks_uri = Some("https://keys/jwks".to_owned());
    })
    .await;
    let admin = cluster.admin();
    let created = account_token(&admin, json!({"expirationSeconds": 90_000})).await;
    assert_eq!(created["spec"]["expirationSeconds"], 7200);
    assert_eq!(created["spec"]["audiences"], json!(["https://new", "https://old"]));
    let token = created["status"]["token"].as_str().expect("token");
    assert_eq!(review(&admin, token).await["authenticated"], true);
    // The same claims, signed with the previous key and issuer.
    let claims = coracle_pki::Jwt::parse(token).expect("token").claims().clone();
    let claims: coracle_pki::Claims = coracle_json::from_value(claims).expect("claims");
    let sign = |pem: &str, issuer: &str| {
        let token = coracle_pki::TokenRef {
            issuer,
            audiences: claims.aud.clone(),
            claims: claims.kubernetes.clone(),
            jti: String::new(),
            now: jiff::Timestamp::now(),
            valid_for_seconds: 600,
        };
        key(pem).sign(&token).expect("signed")
    };
    assert_eq!(review(&admin, &sign(&old, "https://old")).await["authenticated"], true);
    assert_eq!(review(&admin, &sign(&old, "https://other")).await["authenticated"], Value::Null);
    assert_eq!(review(&admin, &sign(&pem(), "https://new")).await["authenticated"], Value::Null);
    let read = async |path: &str| {
        let bytes = admin.call(Method::GET, path, "", Vec::new()).await.expect(path);
        coracle_json::from_slice::<Value>(&bytes).expect("JSON")
    };
    assert_eq!(read("/openid/v1/jwks").await["keys"].as_array().map(Vec::len), Some(2));
    let discovery = read("/.well-known/openid-configuration").await;
    assert_eq!((&discovery["issuer"], &discovery["jwks_uri"]), (&json!("https://new"), &json!("https://keys/jwks")));
}

#[tokio::test]
async fn legacy_tokens_require_their_secret() {
    use coracle_pki::{TokenKey, TokenKeys};
    let pem = TokenKey::generate_pem().expect("key");
    let signer = Signer { id: "", pair: key_pair(&pem, &ECDSA_P256_SHA256_FIXED_SIGNING) };
    let dir = tempfile::tempdir().expect("directory");
    let log = dir.path().join("audit.log");
    let cluster = Cluster::start_with("127.0.0.1:0", |config| {
        config.audit = Some(AuditConfig::new(log.clone()));
        config.token_keys = Arc::new(TokenKeys::new(TokenKey::load(&pem).expect("key"), &[]).expect("keys"));
        // The issuer name of legacy clusters.
        config.tokens.issuers = vec!["kubernetes/serviceaccount".to_owned()];
    })
    .await;
    let admin = cluster.admin();
    let account = json!({"metadata": {"name": "robot"}});
    let account = post(&admin, "/api/v1/namespaces/default/serviceaccounts", account).await;
    let claim = |name: &str| format!("kubernetes.io/serviceaccount/{name}");
    let token = signer.token(&json!({"iss": "kubernetes/serviceaccount", "sub": "system:serviceaccount:default:robot",
        claim("namespace"): "default", claim("secret.name"): "s", claim("service-account.name"): "robot",
        claim("service-account.uid"): account["metadata"]["uid"]}));
    assert_eq!(review(&admin, &token).await["authenticated"], Value::Null, "there is no secret");
    let secret = json!({"metadata": {"name": "s", "annotations": {"kubernetes.io/service-account.name": "robot"}},
        "type": "kubernetes.io/service-account-token", "stringData": {"token": token}});
    post(&admin, "/api/v1/namespaces/default/secrets", secret).await;
    let reported = review(&admin, &token).await;
    assert_eq!(reported["user"]["username"], "system:serviceaccount:default:robot", "{reported}");
    until("the use is recorded", async || {
        let secret = admin.get_json("/api/v1/namespaces/default/secrets/s").await.expect("secret");
        secret["metadata"]["labels"]["kubernetes.io/legacy-token-last-used"].is_string()
    })
    .await;
    // Secrets that their service account references were auto-generated by legacy clusters.
    let named = json!({"secrets": [{"name": "s"}]}).to_string().into_bytes();
    let path = "/api/v1/namespaces/default/serviceaccounts/robot";
    admin.call(Method::PATCH, path, "application/merge-patch+json", named).await.expect("named");
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token}});
    let request = Request::post("/apis/authentication.k8s.io/v1/tokenreviews")
        .header("content-type", "application/json")
        .body(Bytes::from(request.to_string()));
    let response = admin.send(request.expect("request")).await.expect("a response");
    let warning = response.headers()["warning"].to_str().expect("text");
    assert!(warning.contains("instead of auto-generated secret-based tokens"), "{warning}");
    for recorded in [
        r#""authentication.k8s.io/legacy-token":"system:serviceaccount:default:robot""#,
        r#""authentication.k8s.io/legacy-token-manual-secret":"s""#,
        r#""authentication.k8s.io/legacy-token-autogenerated-secret":"s""#,
    ] {
        until(recorded, async || std::fs::read_to_string(&log).unwrap_or_default().contains(recorded)).await;
    }
    let mark = json!({"metadata": {"labels": {"kubernetes.io/legacy-token-invalid-since": "2026-01-01"}}}).to_string();
    let path = "/api/v1/namespaces/default/secrets/s";
    admin.call(Method::PATCH, path, "application/merge-patch+json", mark.into_bytes()).await.expect("marked");
    let reason = review(&admin, &token).await["error"].to_string();
    assert!(reason.contains("has been marked invalid"), "{reason}");
    let metrics = admin.call(Method::GET, "/metrics", "", Vec::new()).await.expect("metrics");
    let metrics = String::from_utf8_lossy(&metrics);
    for expected in [
        "legacy_tokens_total 4",
        "legacy_manual_token_uses_total 1",
        "legacy_auto_token_uses_total 1",
        "invalid_legacy_auto_token_uses_total 1",
    ] {
        assert!(metrics.contains(&format!("\nserviceaccount_{expected}\n")), "{expected}");
    }
    let bound = account_token(&admin, json!({})).await;
    let bound = bound["status"]["token"].as_str().expect("token");
    assert_eq!(review(&admin, bound).await["authenticated"], true, "the issuer's other tokens are valid too");
}

#[tokio::test]
async fn ignores_bearer_token_after_two_spaces_with_warning() {
    let cluster = Cluster::start().await;
    let config = ClientConfig {
        server: format!("https://{}", cluster.address),
        ca_pem: Some(cluster.config.cluster_ca_pem.clone().into_bytes()),
        ..ClientConfig::default()
    };
    let transport = HttpTransport::new(config).expect("transport");
    let request = Request::get("/version").header("authorization", "Bearer  viewer-token").body(Bytes::new());
    let response = transport.send(request.expect("request")).await.expect("a response");
    let warning = response.headers()["warning"].to_str().expect("text");
    assert!(response.status() == 200 && warning.contains("extra space before the bearer token"), "{warning}");
}

/// Earlier Coracle versions stored bound tokens in Secrets, and those remain valid.
#[tokio::test]
async fn bound_tokens_in_secrets_require_the_secret() {
    use coracle_pki::{Claims, Jwt, ObjectRef, TokenKey, TokenKeys, TokenRef};
    let pem = TokenKey::generate_pem().expect("key");
    let cluster = Cluster::start_with("127.0.0.1:0", |config| {
        config.token_keys = Arc::new(TokenKeys::new(TokenKey::load(&pem).expect("key"), &[]).expect("keys"));
    })
    .await;
    let admin = cluster.admin();
    let short = account_token(&admin, json!({})).await;
    let claims = Jwt::parse(short["status"]["token"].as_str().expect("token")).expect("token").claims().clone();
    let mut claims: Claims = coracle_json::from_value(claims).expect("claims");
    let account = &claims.kubernetes.serviceaccount.name;
    let secret = json!({"metadata": {"name": "s", "annotations": {"kubernetes.io/service-account.name": account}},
        "type": "kubernetes.io/service-account-token"});
    let secret = post(&admin, "/api/v1/namespaces/default/secrets", secret).await;
    let uid = secret["metadata"]["uid"].as_str().expect("uid").to_owned();
    claims.kubernetes.secret = Some(ObjectRef { name: "s".to_owned(), uid: uid.clone() });
    claims.kubernetes.warnafter = None;
    let token = TokenRef {
        issuer: &claims.iss,
        audiences: claims.aud.clone(),
        claims: claims.kubernetes.clone(),
        jti: uid,
        now: jiff::Timestamp::now(),
        valid_for_seconds: 10 * 365 * 24 * 3600,
    };
    let token = TokenKey::load(&pem).expect("key").sign(&token).expect("signed");
    let path = "/api/v1/namespaces/default/secrets/s";
    let filled = json!({"stringData": {"token": token}}).to_string().into_bytes();
    admin.call(Method::PATCH, path, "application/merge-patch+json", filled).await.expect("filled");
    let reported = review(&admin, &token).await;
    assert_eq!(reported["authenticated"], true, "{reported}");
    // A token from a TokenRequest is not stored in the Secret, but has the same lifetime.
    let request =
        account_token(&admin, json!({"boundObjectRef": {"apiVersion": "v1", "kind": "Secret", "name": "s"}})).await;
    let request = request["status"]["token"].as_str().expect("token");
    let reported = review(&admin, request).await;
    assert_eq!(reported["authenticated"], true, "{reported}");
    admin.call(Method::DELETE, path, "", Vec::new()).await.expect("deleted");
    assert_eq!(review(&admin, &token).await["authenticated"], Value::Null);
    assert_eq!(review(&admin, request).await["authenticated"], Value::Null);
}

#[tokio::test(flavor = "multi_thread")]
async fn resolves_distributed_group_claims() {
    let provider = Provider::start().await;
    let far = Provider::start().await;
    let ca = STANDARD.decode(&provider.server.bundle).expect("bundle");
    let far_ca = STANDARD.decode(&far.server.bundle).expect("bundle");
    let both = [ca, far_ca].concat();
    let flags = OidcFlags {
        issuer_url: provider.url(),
        client_id: "kubernetes".to_owned(),
        ca_pem: Some(String::from_utf8(both).expect("PEM")),
        username_claim: "sub".to_owned(),
        username_prefix: "oidc:".to_owned(),
        groups_claim: "groups".to_owned(),
        groups_prefix: "far:".to_owned(),
        signing_algs: vec!["ES256".to_owned()],
        required_claims: [("tenant".to_owned(), "acme".to_owned())].into(),
    };
    let authentication = Authentication::from_flags(flags).expect("flags");
    let cluster = Cluster::start_with("127.0.0.1:0", |config| config.access.authentication = authentication).await;
    let admin = cluster.admin();
    let mut claims = provider.claims();
    claims["tenant"] = "acme".into();
    claims["_claim_names"] = json!({"groups": "src1"});
    claims["_claim_sources"] = json!({"src1": {"endpoint": format!("{}/groups", far.url()), "access_token": "f005"}});
    let reported = review(&admin, &provider.keys[0].token(&claims)).await;
    assert_eq!(reported["user"]["username"], "oidc:jane", "{reported}");
    assert_eq!(reported["user"]["groups"], json!(["far:far", "system:authenticated"]));
    let mut other = claims.clone();
    other["_claim_sources"]["src1"]["access_token"] = "wrong".into();
    let reported = review(&admin, &provider.keys[0].token(&other)).await;
    assert_eq!(reported["authenticated"], Value::Null);
    let error = reported["error"].as_str().unwrap_or_default();
    assert!(error.contains("oidc: could not expand distributed claims: verify distributed claim token"), "{error}");
    let mut other = claims.clone();
    other["tenant"] = "umbrella".into();
    let reported = review(&admin, &provider.keys[0].token(&other)).await;
    assert!(
        reported["error"].as_str().unwrap_or_default().contains("required claim tenant value does not match"),
        "{reported}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_proxy_ca_is_not_trusted_on_open_connections() {
    let cluster = Cluster::start_with("127.0.0.1:0", |config| {
        config.access.request_header =
            Some(RequestHeader::new(config.cluster_ca_pem.clone(), vec![FRONT_PROXY.to_owned()]));
    })
    .await;
    let proxy = cluster.config.front_proxy.as_ref().expect("a front proxy");
    let as_proxy = transport(&cluster, |config| {
        config.client_cert_pem = Some(proxy.client.certificate_pem.clone().into_bytes());
        config.client_key_pem = Some(proxy.client.key_pem.clone().into_bytes());
    });

    let clients = &cluster.config.client_ca_pem;
    for (proxies, expected) in [(&proxy.ca_pem, 201), (clients, 401)] {
        cluster.server.configure_client_cas(clients, Some(proxies)).expect("replaced");
        let request = self_review_request().header("x-remote-user", "jane").body(Bytes::from(REVIEW)).expect("request");
        assert_eq!(send(&as_proxy, request).await.0, expected);
    }
}
