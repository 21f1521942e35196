//! Bootstrap tokens. Source: `bootstrap.kubernetes.io/token` secrets.

use crate::{Error, Result};

/// `id.secret`, 6 and 16 characters of `[a-z0-9]`.
#[derive(Clone, PartialEq, Eq)]
pub struct BootstrapToken {
    /// The public part, which names the token's Secret.
    pub id: String,
    /// The part that proves possession.
    pub secret: String,
}

impl BootstrapToken {
    /// Parses `id.secret`. The error does not repeat the text, which may be secret.
    pub fn parse(text: &str) -> Result<Self> {
        let (id, secret) = text.split_once('.').ok_or(Error::BootstrapToken)?;
        let is_valid = |part: &str, len| {
            part.len() == len && part.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
        };
        if is_valid(id, 6) && is_valid(secret, 16) {
            Ok(Self { id: id.to_owned(), secret: secret.to_owned() })
        } else {
            Err(Error::BootstrapToken)
        }
    }

    /// Returns a detached JSON Web Signature of `text` (RFC 7515 appendix F). Source: `jws.ComputeDetachedSignature`.
    #[must_use]
    pub fn sign_detached(&self, text: &str) -> String {
        use aws_lc_rs::hmac;
        use base64::Engine as _;
        use base64::engine::general_purpose::URL_SAFE_NO_PAD;
        let header = coracle_json::json!({"alg": "HS256", "kid": self.id}).to_string();
        let header = URL_SAFE_NO_PAD.encode(header);
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.secret.as_bytes());
        let signature = hmac::sign(&key, format!("{header}.{}", URL_SAFE_NO_PAD.encode(text)).as_bytes());
        format!("{header}..{}", URL_SAFE_NO_PAD.encode(signature))
    }

    /// From 22 random bytes.
    #[must_use]
    pub fn from_random(random: &[u8; 22]) -> Self {
        const ALPHABET: &[u8; 36] = b"abcdefghijklmnopqrstuvwxyz0123456789";
        let text: String =
            random.iter().map(|&byte| char::from(ALPHABET[usize::from(byte) % ALPHABET.len()])).collect();
        Self { id: text[..6].to_owned(), secret: text[6..].to_owned() }
    }
}

/// Redacts the secret.
impl std::fmt::Debug for BootstrapToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.****************", self.id)
    }
}

impl std::fmt::Display for BootstrapToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.id, self.secret)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The values are those of upstream's `TestSign`.
    #[test]
    fn signs_detached_jws() {
        let token = BootstrapToken { id: "joshua".to_owned(), secret: "my voice is my passcode".to_owned() };
        assert_eq!(
            token.sign_detached("Hello from the other side. I must have called a thousand times."),
            "eyJhbGciOiJIUzI1NiIsImtpZCI6Impvc2h1YSJ9..VShe2taLd-YTrmWuRkcL_8QTNDHYxQIEBsAYYiIj1_8"
        );
    }

    #[test]
    fn generates_and_parses_tokens() {
        let generated = BootstrapToken::from_random(&[7; 22]);
        assert_eq!(BootstrapToken::parse(&generated.to_string()).expect("token"), generated);
        for bad in ["", "abcdef", "abcdef.0123456789abcde", "ABCDEF.0123456789abcdef", "abcdef.0123456789abcdef.x"] {
            assert!(BootstrapToken::parse(bad).is_err(), "{bad}");
        }
    }
}
