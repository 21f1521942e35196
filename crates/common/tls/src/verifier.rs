//! Verifies a server's certificate as Go does, or not at all.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

/// Decides whether one of the roots has issued a leaf that WebPKI rejects for its form or its usage.
pub type Fallback = fn(leaf: &CertificateDer<'_>, roots: &[CertificateDer<'static>], now: UnixTime) -> bool;

/// Trusts a certificate that chains to a root or is itself a root.
///
/// `openssl req -x509` marks a self-signed certificate as a CA, which WebPKI alone rejects for a server.
#[derive(Debug)]
pub struct Verifier {
    /// `None` skips verification.
    roots: Option<Vec<CertificateDer<'static>>>,
    anchors: RootCertStore,
    fallback: Option<Fallback>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// Trusts `roots`, and no server if there is none.
    #[must_use]
    pub fn new(roots: Vec<CertificateDer<'static>>) -> Self {
        let mut anchors = RootCertStore::empty();
        anchors.add_parsable_certificates(roots.iter().cloned());
        Self { roots: Some(roots), anchors, ..Self::insecure() }
    }

    /// Accepts any server.
    #[must_use]
    pub fn insecure() -> Self {
        let algorithms = crate::provider().signature_verification_algorithms;
        Self { roots: None, anchors: RootCertStore::empty(), fallback: None, algorithms }
    }

    /// Asks `fallback` about a leaf that is a CA certificate or has `anyExtendedKeyUsage`, both of which Go accepts.
    #[must_use]
    pub fn with_fallback(self, fallback: Fallback) -> Self {
        Self { fallback: Some(fallback), ..self }
    }

    fn verify_issuer(
        &self,
        roots: &[CertificateDer<'static>],
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        use CertificateError::{InvalidPurpose, InvalidPurposeContext, Other, UnknownIssuer};
        if roots.contains(leaf) {
            return verify_period(leaf, now);
        }
        let chained = ParsedCertificate::try_from(leaf).and_then(|parsed| {
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.anchors, intermediates, now, self.algorithms.all)
        });
        match (chained, self.fallback) {
            (
                Err(Error::InvalidCertificate(error @ (Other(_) | InvalidPurpose | InvalidPurposeContext { .. }))),
                Some(is_issued),
            ) => {
                if is_issued(leaf, roots, now) {
                    return verify_period(leaf, now);
                }
                Err(if matches!(error, Other(_)) { UnknownIssuer } else { error }.into())
            }
            (verdict, _) => verdict,
        }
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
            verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        // The signature of an unverified key proves nothing, and checking it would reject X.509 v1 certificates.
        if self.roots.is_none() {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls12_signature(message, leaf, signed, &self.algorithms)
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
        verify_tls13_signature(message, leaf, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn verify_period(leaf: &CertificateDer<'_>, now: UnixTime) -> Result<(), Error> {
    let (_, parsed) = x509_parser::parse_x509_certificate(leaf).map_err(|_| CertificateError::BadEncoding)?;
    match i64::try_from(now.as_secs()).unwrap_or(i64::MAX) {
        now if now < parsed.validity().not_before.timestamp() => Err(CertificateError::NotValidYet.into()),
        now if now > parsed.validity().not_after.timestamp() => Err(CertificateError::Expired.into()),
        _ => Ok(()),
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
        let (start, hours) = (Timestamp::from_second(86_400).expect("time"), SignedDuration::from_hours);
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
        let ([ca, leaf], [other, _]) = (certificates("ca"), certificates("other"));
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
            (trusting(&other).with_fallback(|_, _, _| false), &ca, "a.test", 24, "UnknownIssuer"),
            (trusting(&other).with_fallback(|_, _, _| true), &ca, "a.test", 24, "NotValidForName"),
            (trusting(&other).with_fallback(|_, _, _| true), &leaf, "a.test", 24, "UnknownIssuer"),
            (Verifier::insecure(), &leaf, "b.test", 26, "Ok"),
        ] {
            let now = UnixTime::since_unix_epoch(Duration::from_secs(hour * 3600));
            let verdict = verifier.verify_server_cert(presented, &[], &name.try_into().expect("name"), &[], now);
            assert!(format!("{verdict:?}").contains(expected), "{name} at hour {hour}: {verdict:?}, not {expected}");
        }
    }
}
