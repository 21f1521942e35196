//! Reads PEM as leniently as Go does: text between blocks, damaged blocks and blocks of other types are skipped.
//! Source: Go's `encoding/pem`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::{Error, Result};

/// Returns the DER of each `CERTIFICATE` block, whether or not it is a valid certificate.
#[must_use]
pub fn certificate_blocks(pem: &[u8]) -> Vec<Vec<u8>> {
    blocks(pem).into_iter().filter(|block| block.label == "CERTIFICATE").map(|block| block.der).collect()
}

/// Returns the DER of the first private key. The label is not trusted to tell PKCS #1, PKCS #8 and SEC 1 apart. An error
/// quotes nothing of the input.
pub fn private_key_block(pem: &[u8]) -> Result<Vec<u8>> {
    let Some(block) = blocks(pem).into_iter().find(|block| block.label.ends_with("PRIVATE KEY")) else {
        return Err(Error::Key("no private key in the PEM text".to_owned()));
    };
    if block.is_encrypted || block.label.starts_with("ENCRYPTED") {
        return Err(Error::Key("the private key is encrypted: decrypt it with `openssl pkey`".to_owned()));
    }
    Ok(block.der)
}

/// Parses the first private key.
pub(crate) fn key_pair(pem: &str) -> Result<rcgen::KeyPair> {
    Ok(rcgen::KeyPair::try_from(private_key_block(pem.as_bytes())?)?)
}

pub(crate) struct Block {
    pub label: String,
    /// It has the `Proc-Type` header of RFC 1421.
    is_encrypted: bool,
    pub der: Vec<u8>,
}

pub(crate) fn blocks(pem: &[u8]) -> Vec<Block> {
    // The text between blocks may be in any encoding.
    let text = coracle_api_meta::text::decode_lossy(pem);
    let mut found = Vec::new();
    let mut label = None;
    let mut base64 = String::new();
    let mut is_encrypted = false;
    // Concatenated files have a byte order mark each.
    for line in text.lines().map(|line| line.trim_start_matches('\u{feff}').trim()) {
        let marker = |prefix| line.strip_prefix(prefix).and_then(|rest| rest.strip_suffix("-----"));
        if let Some(begun) = marker("-----BEGIN ") {
            (label, base64, is_encrypted) = (Some(begun), String::new(), false);
        } else if let Some(ended) = marker("-----END ") {
            if label.take() == Some(ended)
                && let Ok(der) = STANDARD.decode(&base64)
            {
                found.push(Block { label: ended.to_owned(), is_encrypted, der });
            }
        } else if line.contains(':') {
            is_encrypted |= line.starts_with("Proc-Type:");
        } else if label.is_some() {
            base64.extend(line.split_ascii_whitespace());
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(label: &str, body: &str) -> String {
        format!("-----BEGIN {label}-----\r\n{body}\r\n-----END {label}-----\r\n")
    }

    #[test]
    fn skips_what_is_no_certificate() {
        let pem = [
            "\u{feff}".to_owned() + &block("CERTIFICATE", "AQ=="),
            "Subject: comment\n".to_owned() + &block("CERTIFICATE", "damaged!"),
            "-----BEGIN CERTIFICATE-----\ncut off\n".to_owned() + &block("X509 CRL", "Ag=="),
            block("CERTIFICATE", "A w\n=="),
        ];
        assert_eq!(certificate_blocks(pem.concat().as_bytes()), [[1], [3]]);
    }

    #[test]
    fn finds_the_key_and_reports_encryption() {
        let key = |pem: String| private_key_block(pem.as_bytes()).map_err(|error| error.to_string());
        assert_eq!(key(block("EC PARAMETERS", "AQ==") + &block("EC PRIVATE KEY", "Ag==")), Ok(vec![2]));
        let legacy = block("RSA PRIVATE KEY", "Proc-Type: 4,ENCRYPTED\nDEK-Info: x\n\nAg==");
        for encrypted in [block("ENCRYPTED PRIVATE KEY", "Ag=="), legacy] {
            assert!(key(encrypted).is_err_and(|error| error.contains("is encrypted")));
        }
        assert!(key(block("CERTIFICATE", "Ag==")).is_err());
    }

    #[test]
    fn reads_utf_16_and_skips_other_encodings() {
        let text = format!("\u{feff}{}{}", block("CERTIFICATE", "AQ=="), block("PRIVATE KEY", "Ag=="));
        let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
        for pem in [utf16(u16::to_le_bytes), utf16(u16::to_be_bytes), [b"caf\xe9\n", text.as_bytes()].concat()] {
            assert_eq!((certificate_blocks(&pem), private_key_block(&pem).ok()), (vec![vec![1]], Some(vec![2])));
        }
    }
}
