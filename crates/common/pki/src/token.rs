//! Service account tokens: JWTs in the bound token format (KEP-1205).

use aws_lc_rs::rand::SystemRandom;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use coracle_json::{Value, json};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::token_key::{Signer, VerificationKey};
use crate::{Error, JwkSet, Jwt, Result};

/// Maximum token size.
pub const TOKEN_BYTES_MAX: usize = 16 << 10;

/// `iss` of legacy tokens stored in Secrets. Source: `pkg/serviceaccount/legacy.go`.
pub const LEGACY_ISSUER: &str = "kubernetes/serviceaccount";

/// Tolerated clock skew. Source: `jwt.DefaultLeeway`.
const LEEWAY_SECONDS: i64 = 60;

/// Signs tokens.
pub struct TokenKey {
    signer: Signer,
    public: VerificationKey,
}

/// The signing key and all verification keys.
pub struct TokenKeys {
    signing: Option<TokenKey>,
    jwks: Value,
    set: JwkSet,
}

/// Claims of a service-account token; times are seconds since the epoch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// The audiences that may accept the token.
    pub aud: Vec<String>,
    /// When the token expires.
    pub exp: i64,
    /// When it was issued.
    pub iat: i64,
    /// The issuer's URL.
    pub iss: String,
    /// The token's unique ID.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub jti: String,
    /// The service account, and the objects that the token is bound to.
    #[serde(rename = "kubernetes.io", default)]
    pub kubernetes: KubernetesClaims,
    /// The token is invalid before this time.
    #[serde(default)]
    pub nbf: i64,
    /// `system:serviceaccount:<namespace>:<name>`
    pub sub: String,
}

/// The objects that the token is bound to; deleting any of them invalidates it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KubernetesClaims {
    /// The namespace of the service account, and of the pod or Secret.
    pub namespace: String,
    /// The Node that the token is bound to. Beside `pod`, it only says where the pod runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<ObjectRef>,
    /// The Pod that the token is bound to, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<ObjectRef>,
    /// The Secret that the token is bound to, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret: Option<ObjectRef>,
    /// The ServiceAccount that the token authenticates.
    pub serviceaccount: ObjectRef,
    /// Seconds since the epoch after which using the token causes a warning.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warnafter: Option<i64>,
}

/// An object that a token names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ObjectRef {
    /// The object's `metadata.name`.
    pub name: String,
    /// Tells the object from another of the same name.
    pub uid: String,
}

/// The service account and lifetime of a token to issue.
#[derive(Debug, Clone)]
pub struct TokenRef<'a> {
    /// The claim `iss`.
    pub issuer: &'a str,
    /// The audiences that may accept the token.
    pub audiences: Vec<String>,
    /// The service account, and the objects that the token is bound to.
    pub claims: KubernetesClaims,
    /// Unique id of the token.
    pub jti: String,
    /// The time of issuance, from which the token is valid.
    pub now: Timestamp,
    /// Seconds.
    pub valid_for_seconds: i64,
}

impl TokenRef<'_> {
    /// Returns the claims as JSON.
    pub fn payload(&self) -> Result<String> {
        let now = self.now.as_second();
        let account = &self.claims;
        let claims = Claims {
            aud: self.audiences.clone(),
            exp: now.saturating_add(self.valid_for_seconds),
            iat: now,
            iss: self.issuer.to_owned(),
            jti: self.jti.clone(),
            nbf: now,
            sub: format!("system:serviceaccount:{}:{}", account.namespace, account.serviceaccount.name),
            kubernetes: self.claims.clone(),
        };
        coracle_json::to_string(&claims).map_err(|error| Error::Token(error.to_string()))
    }
}

impl TokenKey {
    /// Generates a private key in PEM.
    pub fn generate_pem() -> Result<String> {
        Ok(rcgen::KeyPair::generate()?.serialize_pem())
    }

    /// From a private key in PEM: RSA, or ECDSA on P-256, P-384 or P-521.
    pub fn load(key_pem: &str) -> Result<Self> {
        let signer = Signer::from_pem(key_pem)?;
        Ok(Self { public: signer.public()?, signer })
    }

    /// Returns the key ID that tokens carry in their header.
    #[must_use]
    pub fn kid(&self) -> &str {
        &self.public.id
    }

    /// Issues a token and returns it as a compact JWT.
    pub fn sign(&self, token: &TokenRef<'_>) -> Result<String> {
        self.sign_claims(&token.payload()?)
    }

    /// Signs a legacy token, which does not expire and is valid as long as its Secret exists.
    pub fn sign_legacy(&self, namespace: &str, secret: &str, account: &ObjectRef) -> Result<String> {
        let claims = json!({
            "iss": LEGACY_ISSUER,
            "kubernetes.io/serviceaccount/namespace": namespace,
            "kubernetes.io/serviceaccount/secret.name": secret,
            "kubernetes.io/serviceaccount/service-account.name": account.name,
            "kubernetes.io/serviceaccount/service-account.uid": account.uid,
            "sub": format!("system:serviceaccount:{namespace}:{}", account.name),
        });
        self.sign_claims(&claims.to_string())
    }

    fn sign_claims(&self, claims: &str) -> Result<String> {
        let header = json!({"alg": self.signer.algorithm(), "kid": self.public.id});
        let text = format!("{}.{}", URL_SAFE_NO_PAD.encode(header.to_string()), URL_SAFE_NO_PAD.encode(claims));
        let signature = self.signer.sign(&SystemRandom::new(), text.as_bytes())?;
        Ok(format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }
}

impl From<TokenKey> for TokenKeys {
    fn from(signing: TokenKey) -> Self {
        Self::of(signing, &[])
    }
}

impl TokenKeys {
    /// Trusts `signing` and the keys in `additional_pem`, which may hold public keys, private keys and certificates.
    pub fn new(signing: TokenKey, additional_pem: &[String]) -> Result<Self> {
        let additional =
            additional_pem.iter().map(|pem| VerificationKey::all_from_pem(pem)).collect::<Result<Vec<_>>>()?;
        Ok(Self::of(signing, &additional.concat()))
    }

    /// Checks that `pem` contains usable verification keys.
    pub fn check(pem: &str) -> Result<()> {
        VerificationKey::all_from_pem(pem).map(|_| ())
    }

    fn of(signing: TokenKey, additional: &[VerificationKey]) -> Self {
        let mut keys: Vec<Value> = Vec::new();
        for key in [&signing.public].into_iter().chain(additional) {
            if !keys.iter().any(|existing| existing["kid"] == key.id.as_str()) {
                keys.push(key.jwk.clone());
            }
        }
        let jwks = json!({"keys": keys});
        let set = JwkSet::read(&jwks).unwrap_or_default();
        Self { signing: Some(signing), jwks, set }
    }

    /// Returns keys that only verify. Each has an ID, a DER `SubjectPublicKeyInfo`, and whether [`Self::jwks`] shows it.
    pub fn external(keys: &[(&str, &[u8], bool)]) -> Result<Self> {
        let mut all = Vec::new();
        let mut published = Vec::new();
        for &(id, der, is_published) in keys {
            let key = VerificationKey::from_spki(der);
            let mut jwk = key.ok_or_else(|| Error::Key(format!("{id:?} is not an RSA or ECDSA public key")))?.jwk;
            jwk["kid"] = id.into();
            published.extend(is_published.then(|| jwk.clone()));
            all.push(jwk);
        }

        let set = JwkSet::read(&json!({"keys": all})).unwrap_or_default();
        Ok(Self { signing: None, jwks: json!({"keys": published}), set })
    }

    /// Issues a token with the signing key. The other keys only verify.
    pub fn sign(&self, token: &TokenRef<'_>) -> Result<String> {
        self.signing.as_ref().ok_or_else(|| Error::Key("there is no signing key".to_owned()))?.sign(token)
    }

    /// Verifies the signature, issuer, times and, unless `audiences` is empty, the audience. The caller must check that
    /// the bound objects still exist.
    pub fn verify(&self, token: &str, issuers: &[&str], audiences: &[&str], now: Timestamp) -> Result<Claims> {
        let invalid = |message: &str| Error::Token(message.to_owned());
        let jwt = Jwt::parse(token).map_err(|error| Error::Token(error.to_string()))?;
        jwt.verify(&self.set).map_err(|error| Error::Token(error.to_string()))?;
        let claims: Claims =
            coracle_json::from_value(jwt.claims().clone()).map_err(|error| Error::Token(error.to_string()))?;
        if !issuers.contains(&claims.iss.as_str()) {
            return Err(invalid("the token is of another issuer"));
        }
        if now.as_second() >= claims.exp.saturating_add(LEEWAY_SECONDS) {
            return Err(invalid("service account token has expired"));
        }
        if now.as_second() < claims.nbf.saturating_sub(LEEWAY_SECONDS) {
            return Err(invalid("service account token is not valid yet"));
        }
        if now.as_second() < claims.iat.saturating_sub(LEEWAY_SECONDS) {
            return Err(invalid("service account token is issued in the future"));
        }
        if !audiences.is_empty() && !claims.aud.iter().any(|aud| audiences.contains(&aud.as_str())) {
            return Err(invalid("the token is for other audiences"));
        }
        Ok(claims)
    }

    /// Verifies only the signature and returns the claims. For legacy tokens, which have no times or audiences.
    pub fn verify_signature(&self, token: &str) -> Result<Value> {
        let jwt = Jwt::parse(token).map_err(|error| Error::Token(error.to_string()))?;
        jwt.verify(&self.set).map_err(|error| Error::Token(error.to_string()))?;
        Ok(jwt.claims().clone())
    }

    /// Returns the public keys as served at `/openid/v1/jwks` (RFC 7517).
    #[must_use]
    pub fn jwks(&self) -> &Value {
        &self.jwks
    }

    /// Returns the distinct signing algorithms of the keys.
    #[must_use]
    pub fn algorithms(&self) -> Vec<String> {
        let keys = self.jwks["keys"].as_array().into_iter().flatten();
        let mut all: Vec<String> = keys.filter_map(|key| key["alg"].as_str().map(str::to_owned)).collect();
        all.sort();
        all.dedup();
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verifies_expiry_issuer_audience_and_signature() {
        let key = TokenKeys::from(TokenKey::load(&TokenKey::generate_pem().expect("key")).expect("key"));
        let now: Timestamp = "2026-01-02T03:04:05Z".parse().expect("time");
        let issuer = "https://kubernetes.default.svc";
        let token = key.sign(&reference(issuer, now)).expect("token");
        let read = key.verify(&token, &["a", issuer], &["api"], now).expect("claims");
        assert_eq!(read.sub, "system:serviceaccount:default:web");
        let after = |seconds| key.verify(&token, &[issuer], &["api"], now + jiff::SignedDuration::from_secs(seconds));
        assert!(after(659).is_ok(), "clock skew is tolerated");
        assert!(after(660).is_err() && after(-61).is_err());
        assert!(key.verify(&token, &["other"], &["api"], now).is_err());
        assert!(key.verify(&token, &[issuer], &["other"], now).is_err());
        assert!(key.verify(&token[..token.len() - 2], &[issuer], &["api"], now).is_err());
        let other = TokenKeys::from(TokenKey::load(&TokenKey::generate_pem().expect("key")).expect("key"));
        assert!(other.verify(&token, &[issuer], &["api"], now).is_err());
    }

    fn reference(issuer: &str, now: Timestamp) -> TokenRef<'_> {
        let claims = KubernetesClaims {
            namespace: "default".to_owned(),
            serviceaccount: ObjectRef { name: "web".to_owned(), uid: "u".to_owned() },
            ..KubernetesClaims::default()
        };
        TokenRef { issuer, audiences: vec!["api".to_owned()], claims, jti: "j".to_owned(), now, valid_for_seconds: 600 }
    }

    #[test]
    fn verifies_tokens_with_each_public_key_format() {
        use aws_lc_rs::encoding::AsDer as _;
        use aws_lc_rs::signature::KeyPair as _;
        let pem = |label: &str, der: &[u8]| {
            let text = base64::engine::general_purpose::STANDARD.encode(der);
            let lines: Vec<String> =
                text.as_bytes().chunks(64).map(|line| String::from_utf8_lossy(line).into()).collect();
            format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
        };
        let rsa = aws_lc_rs::rsa::KeyPair::generate(aws_lc_rs::rsa::KeySize::Rsa2048).expect("key");
        let rsa_private: aws_lc_rs::encoding::Pkcs8V1Der<'static> = rsa.as_der().expect("der");
        let rsa_public: aws_lc_rs::encoding::PublicKeyX509Der<'static> = rsa.public_key().as_der().expect("der");
        let rsa_private = pem("PRIVATE KEY", rsa_private.as_ref());
        let p384 = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).expect("key");
        let now: Timestamp = "2026-01-02T03:04:05Z".parse().expect("time");
        let kinds = [
            ("RS256", rsa_private.clone(), pem("PUBLIC KEY", rsa_public.as_ref())),
            ("RS256", rsa_private.clone(), pem("RSA PUBLIC KEY", rsa.public_key().as_ref())),
            ("RS256", rsa_private.clone(), rsa_private.clone()),
            ("ES384", p384.serialize_pem(), p384.public_key_pem()),
        ];
        for (algorithm, private, public) in kinds {
            let signing = TokenKey::load(&private).expect("key");
            let kid = signing.kid().to_owned();
            let token = signing.sign(&reference("i", now)).expect("token");
            let primary = TokenKey::load(&TokenKey::generate_pem().expect("key")).expect("key");
            let keys = TokenKeys::new(primary, &[public]).expect("keys");
            keys.verify(&token, &["i"], &[], now).expect("verify");
            assert_eq!(keys.jwks()["keys"][1]["kid"], kid.as_str(), "private and public key must have the same ID");
            assert_eq!(keys.jwks()["keys"][1]["alg"], algorithm);
        }
        let primary = TokenKey::load(&TokenKey::generate_pem().expect("key")).expect("key");
        let error = TokenKeys::new(primary, &["nothing".to_owned()]).err().expect("refused");
        assert_eq!(error.to_string(), "data does not contain any valid RSA or ECDSA public keys");
    }
}
