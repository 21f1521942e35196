//! Verifies a server's certificate as Go does, or not at all.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use crate::chain::{Usage, parse, verify_chain};
use crate::{names, signature};

/// Trusts a certificate that chains to a root, by WebPKI's rules or by Go's, or that is itself a root.
#[derive(Debug)]
pub struct Verifier {
    /// `None` skips verification.
    roots: Option<Vec<CertificateDer<'static>>>,
    anchors: RootCertStore,
}

impl Verifier {
    /// Trusts `roots`, and no server if there is none.
    #[must_use]
    pub fn new(roots: Vec<CertificateDer<'static>>) -> Self {
        let mut anchors = RootCertStore::empty();
        anchors.add_parsable_certificates(roots.iter().cloned());
        Self { roots: Some(roots), anchors }
    }

    /// Accepts any server.
    #[must_use]
    pub fn insecure() -> Self {
        Self { roots: None, anchors: RootCertStore::empty() }
    }

    fn verify_issuer(
        &self,
        roots: &[CertificateDer<'static>],
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let chained = ParsedCertificate::try_from(leaf).and_then(|parsed| {
            let algorithms = signature::algorithms().all;
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.anchors, intermediates, now, algorithms)
        });
        let Err(strict) = chained else { return Ok(()) };
        verify_chain(leaf, intermediates, roots, Usage::Server, now).map_err(|lenient| match strict {
            // An objection to the form of the certificate, which is not the reason.
            Error::InvalidCertificate(CertificateError::Other(_)) => lenient.into(),
            _ => strict,
        })
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(roots) = &self.roots {
            self.verify_issuer(roots, leaf, intermediates, now)?;
            if !parse(leaf).is_some_and(|leaf| names::is_for(&leaf, name)) {
                // This error lists the certificate's names.
                let parsed = ParsedCertificate::try_from(leaf).map_err(|_| CertificateError::NotValidForName)?;
                verify_server_name(&parsed, name)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        // The signature of an unverified key proves nothing, and checking it would reject short keys.
        if self.roots.is_none() {
            return Ok(HandshakeSignatureValid::assertion());
        }
        signature::verify_tls12(message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.roots.is_none() {
            return Ok(HandshakeSignatureValid::assertion());
        }
        signature::verify_tls13(message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        signature::algorithms().supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use coracle_pki::{Authority, LeafParams};
    use jiff::{SignedDuration, Timestamp};
    use rustls::pki_types::pem::PemObject as _;

    use super::*;

    /// Returns a CA, and its certificate for `a.test` that is valid during the first hour of the second day of 1970.
    fn certificates(ca_name: &str) -> [CertificateDer<'static>; 2] {
        let start = Timestamp::from_second(86_400).expect("time");
        let hours = SignedDuration::from_hours;
        let (authority, ca) = Authority::create(ca_name, start, hours(100)).expect("CA");
        let alt_names = &["a.test".to_owned()];
        let leaf = LeafParams {
            common_name: "a",
            organizations: &[],
            alt_names,
            client: false,
            server: true,
            valid_for: hours(1),
        };
        [ca, authority.issue(&leaf, start).expect("leaf")]
            .map(|issued| CertificateDer::from_pem_slice(issued.cert_pem.as_bytes()).expect("PEM"))
    }

    #[test]
    fn checks_the_issuer_the_period_and_the_name() {
        let [ca, leaf] = certificates("ca");
        let [other, _] = certificates("other");
        let trusting = |root: &CertificateDer<'static>| Verifier::new(vec![root.clone()]);
        for (verifier, presented, name, hour, expected) in [
            (trusting(&ca), &leaf, "a.test", 24, "Ok"),
            (trusting(&ca), &leaf, "b.test", 24, "NotValidForName"),
            (trusting(&ca), &leaf, "a.test", 26, "Expired"),
            (trusting(&other), &leaf, "a.test", 24, "UnknownIssuer"),
            (Verifier::new(Vec::new()), &leaf, "a.test", 24, "UnknownIssuer"),
            (trusting(&leaf), &leaf, "a.test", 24, "Ok"),
            (trusting(&leaf), &leaf, "b.test", 24, "NotValidForName"),
            (trusting(&leaf), &leaf, "a.test", 26, "Expired"),
            (trusting(&leaf), &leaf, "a.test", 22, "NotValidYet"),
            (trusting(&other), &ca, "a.test", 24, "UnknownIssuer"),
            (Verifier::insecure(), &leaf, "b.test", 26, "Ok"),
        ] {
            let now = UnixTime::since_unix_epoch(Duration::from_secs(hour * 3600));
            let verdict = verifier.verify_server_cert(presented, &[], &name.try_into().expect("name"), &[], now);
            assert!(format!("{verdict:?}").contains(expected), "{name} at hour {hour}: {verdict:?}, not {expected}");
        }
    }
}
