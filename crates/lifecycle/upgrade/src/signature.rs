//! Proves to a node that a request is an administrator's.
//!
//! The API server forwards requests for any user of `nodes/proxy`, and does not tell the kubelet who that is. So
//! the command signs each request with a certificate of `system:masters`.

use anyhow::{Context as _, Result, anyhow, ensure};
use coracle_pki::{CertificateInfo, Issued};
use data_encoding::BASE64;
use rustls::pki_types::UnixTime;
use serde::{Deserialize, Serialize};

use crate::protocol::Request;

const ADMIN_GROUP: &str = "system:masters";

/// A request with its proof.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Signed {
    /// In JSON.
    request: String,
    /// In PEM.
    certificate: String,
    signature: String,
}

impl Signed {
    pub fn new(request: &Request, admin: &Issued, node: &str, nonce: &str) -> Result<Self> {
        let identity = coracle_tls::identity(admin.cert_pem.as_bytes(), admin.key_pem.as_bytes())?;
        let schemes = coracle_tls::provider().signature_verification_algorithms.supported_schemes();
        let signer = identity.key.choose_scheme(&schemes).context("the administrator's key cannot sign")?;

        let request = coracle_json::to_string(request)?;
        let signature = BASE64.encode(&signer.sign(&message(node, nonce, &request)?)?);
        Ok(Self { request, certificate: admin.cert_pem.clone(), signature })
    }

    /// Returns the request if an administrator has signed it for this process of this node.
    pub fn verify(&self, ca_pem: &[u8], node: &str, nonce: &str) -> Result<Request> {
        let chain = coracle_tls::certificates(self.certificate.as_bytes());
        let (leaf, intermediates) = chain.split_first().context("the request has no certificate")?;
        let roots = coracle_tls::certificates(ca_pem);
        coracle_tls::verify_chain(leaf, intermediates, &roots, coracle_tls::Usage::Client, UnixTime::now())
            .map_err(|error| anyhow!("the certificate is not valid in this cluster: {error:?}"))?;

        let user = CertificateInfo::from_der(leaf)?;
        let is_admin = user.organizations.iter().any(|group| group == ADMIN_GROUP);
        ensure!(is_admin, "{} is not in the group {ADMIN_GROUP}", user.common_name);

        let (_, parsed) = x509_parser::parse_x509_certificate(leaf)?;
        let key = &parsed.public_key().subject_public_key.data;
        let message = message(node, nonce, &self.request)?;
        let signature = BASE64.decode(self.signature.as_bytes())?;
        let algorithms = coracle_tls::provider().signature_verification_algorithms.all;
        let is_signed =
            algorithms.iter().any(|algorithm| algorithm.verify_signature(key, &message, &signature).is_ok());
        ensure!(is_signed, "the request is not signed for this node, or the node has restarted since");

        coracle_json::from_str(&self.request).context("the request is of a newer release")
    }
}

fn message(node: &str, nonce: &str, request: &str) -> Result<Vec<u8>> {
    Ok(coracle_json::to_vec(&["coracle upgrade", node, nonce, request])?)
}

#[cfg(test)]
mod tests {
    use coracle_pki::{Authority, LeafParams};
    use jiff::{SignedDuration, Timestamp};

    use super::*;

    #[test]
    fn only_an_administrators_request_for_this_process_is_accepted() -> Result<()> {
        let valid_for = SignedDuration::from_hours(1);
        let (ours, ca) = Authority::create("kubernetes", Timestamp::now(), valid_for)?;
        let (other, _) = Authority::create("kubernetes", Timestamp::now(), valid_for)?;
        let sign = |authority: &Authority, group: &str, node: &str, nonce: &str| {
            let organizations = &[group];
            let leaf = LeafParams {
                common_name: "user",
                organizations,
                alt_names: &[],
                client: true,
                server: false,
                valid_for,
            };
            Signed::new(&Request::Check, &authority.issue(&leaf, Timestamp::now())?, node, nonce)
        };
        let verify = |signed: Signed| signed.verify(ca.cert_pem.as_bytes(), "a", "1");

        verify(sign(&ours, ADMIN_GROUP, "a", "1")?)?;
        for (signed, expected) in [
            (sign(&ours, "system:nodes", "a", "1")?, "not in the group"),
            (sign(&other, ADMIN_GROUP, "a", "1")?, "not valid in this cluster"),
            (sign(&ours, ADMIN_GROUP, "b", "1")?, "not signed"),
            (sign(&ours, ADMIN_GROUP, "a", "2")?, "not signed"),
            (Signed { request: "\"confirm\"".to_owned(), ..sign(&ours, ADMIN_GROUP, "a", "1")? }, "not signed"),
        ] {
            let error = verify(signed).expect_err(expected);
            assert!(error.to_string().contains(expected), "{error}");
        }
        Ok(())
    }
}
