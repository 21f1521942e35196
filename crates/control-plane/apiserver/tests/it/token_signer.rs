//! Service account tokens that another process signs.

use std::sync::{Arc, Mutex};

use aws_lc_rs::encoding::AsDer as _;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use bytes::Bytes;
use coracle_apiserver::TokenSigner;
use coracle_grpc::Message as _;
use coracle_grpc::jwt_signer::{self as api, Key, KeysResponse, MetadataResponse, SignRequest, SignResponse};
use coracle_json::{Value, json};

use crate::common::{Cluster, default_account, grpc, until};

/// A signer with one key.
struct Signer {
    id: &'static str,
    pair: EcdsaKeyPair,
}

impl Signer {
    fn new(id: &'static str) -> Self {
        Self { id, pair: EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).expect("key") }
    }

    fn respond(&self, method: &str, message: Bytes) -> Vec<u8> {
        match method {
            api::METADATA => MetadataResponse { max_token_expiration_seconds: 900 }.encode_to_vec(),
            api::FETCH_KEYS => {
                let der: aws_lc_rs::encoding::PublicKeyX509Der<'static> = self.pair.public_key().as_der().expect("DER");
                let key = Key {
                    key_id: self.id.to_owned(),
                    key: der.as_ref().to_vec(),
                    exclude_from_oidc_discovery: self.id == "hidden",
                };
                KeysResponse { keys: vec![key], data_timestamp: None, refresh_hint_seconds: 1 }.encode_to_vec()
            }
            _ => {
                let header =
                    BASE64_URL_SAFE_NO_PAD.encode(json!({"alg": "ES256", "typ": "JWT", "kid": self.id}).to_string());
                let text = format!("{header}.{}", SignRequest::decode(message).expect("claims").claims);
                let signature = self.pair.sign(&SystemRandom::new(), text.as_bytes()).expect("signed");
                SignResponse { header, signature: BASE64_URL_SAFE_NO_PAD.encode(signature) }.encode_to_vec()
            }
        }
    }
}

#[tokio::test]
async fn tokens_follow_the_keys_of_an_external_signer() {
    let dir = tempfile::tempdir().expect("directory");
    let socket = dir.path().join("socket");
    let current = Arc::new(Mutex::new(Signer::new("first")));
    let served = Arc::clone(&current);
    grpc::listen(&socket, Arc::new(move |method, message| served.lock().expect("lock").respond(method, message)));

    let signer = TokenSigner::connect(socket.to_str().expect("UTF-8")).await.expect("connected");
    let cluster = Cluster::start_with("127.0.0.1:0", |config| config.tokens.signer = Some(Arc::new(signer))).await;
    default_account(&cluster.admin(), "default").await;
    let issue =
        async || cluster.post("/api/v1/namespaces/default/serviceaccounts/default/token", json!({"spec": {}})).await;
    let published = async || cluster.admin().get_json("/openid/v1/jwks").await.expect("keys")["keys"].clone();
    let is_valid = async |issued: &Value| {
        let review = json!({"spec": {"token": issued["status"]["token"]}});
        let review = cluster.post("/apis/authentication.k8s.io/v1/tokenreviews", review).await.expect("reviewed");
        review["status"]["authenticated"] == true
    };

    let first = issue().await.expect("a token");
    assert_eq!(first["spec"]["expirationSeconds"].as_u64(), Some(900));
    assert!(is_valid(&first).await);

    *current.lock().expect("lock") = Signer::new("second");
    until("the new key is published", async || published().await[0]["kid"] == "second").await;
    assert!(!is_valid(&first).await && is_valid(&issue().await.expect("a token")).await);

    *current.lock().expect("lock") = Signer::new("hidden");
    assert!(issue().await.is_err_and(|error| error.to_string().contains("excluded from OIDC discovery")));
    assert_eq!(published().await, json!([]));
}
