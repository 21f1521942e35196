//! Verifies a certificate chain by Go's rules, for the certificates that Go accepts and WebPKI rejects: those of version
//! 1 (the default of `openssl x509 -req`), CAs used as leaves (`openssl req -x509`), and `anyExtendedKeyUsage`.
//!
//! Source: Go's `crypto/x509`, `Certificate.Verify`; RFC 5280 section 6.1.

use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::prelude::{FromDer as _, ParsedExtension, X509Certificate, X509Extension, X509Version};

use crate::{names, signature};

/// Further certificates that a peer sends are ignored.
const INTERMEDIATES_MAX: usize = 10;
/// Bounds the search among certificates that sign each other.
const SIGNATURE_CHECKS_MAX: usize = 100;

/// What a certificate is presented for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usage {
    /// To authenticate a client.
    Client,
    /// To authenticate a server.
    Server,
}

/// Checks that `leaf` is one of `roots` or chains to one, and that the whole chain is valid at `now` for `usage`.
pub fn verify_chain(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &[CertificateDer<'_>],
    usage: Usage,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let parsed = parse(leaf).ok_or(CertificateError::BadEncoding)?;
    let intermediates: Vec<_> = intermediates.iter().take(INTERMEDIATES_MAX).filter_map(|der| parse(der)).collect();
    let is_root = roots.iter().any(|root| root.as_ref() == leaf.as_ref());
    let roots: Vec<_> = roots.iter().filter_map(|der| parse(der)).collect();
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    let mut search = Search { intermediates: &intermediates, roots: &roots, usage, now, checks: 0 };
    search.check(&parsed)?;
    if is_root { Ok(()) } else { search.extend(&[&parsed]) }
}

pub(crate) fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    X509Certificate::from_der(der).ok().filter(|(rest, _)| rest.is_empty()).map(|(_, certificate)| certificate)
}

struct Search<'a> {
    intermediates: &'a [X509Certificate<'a>],
    roots: &'a [X509Certificate<'a>],
    usage: Usage,
    now: i64,
    checks: usize,
}

impl Search<'_> {
    /// Continues `chain`, which starts at the leaf, up to a root.
    fn extend(&mut self, chain: &[&X509Certificate<'_>]) -> Result<(), CertificateError> {
        let mut error = CertificateError::UnknownIssuer;
        let Some(child) = chain.last() else { return Err(error) };
        let roots = self.roots.iter();
        let intermediates = self.intermediates.iter();
        for (parent, is_root) in roots.map(|root| (root, true)).chain(intermediates.map(|other| (other, false))) {
            let is_repeated = !is_root && chain.iter().any(|used| used.as_raw() == parent.as_raw());
            if parent.subject().as_raw() != child.issuer().as_raw() || is_repeated {
                continue;
            }
            self.checks += 1;
            if self.checks > SIGNATURE_CHECKS_MAX {
                break;
            }
            if !may_issue(parent, is_root, chain) || !signature::is_signed_by(child, parent) {
                continue;
            }
            let mut result = self.check(parent);
            if result.is_ok() && !is_root {
                let longer: Vec<&X509Certificate<'_>> = chain.iter().copied().chain([parent]).collect();
                result = self.extend(&longer);
            }
            match result {
                Ok(()) => return Ok(()),
                Err(found) => error = found,
            }
        }
        Err(error)
    }

    /// Checks what every certificate of a chain must satisfy.
    fn check(&self, certificate: &X509Certificate<'_>) -> Result<(), CertificateError> {
        if self.now < certificate.validity().not_before.timestamp() {
            return Err(CertificateError::NotValidYet);
        }
        if self.now > certificate.validity().not_after.timestamp() {
            return Err(CertificateError::Expired);
        }
        let extensions = certificate.extensions();
        let has_stray_extensions = certificate.version() != X509Version::V3 && !extensions.is_empty();
        if has_stray_extensions || certificate.extensions_map().is_err() || extensions.iter().any(is_malformed) {
            return Err(CertificateError::BadEncoding);
        }
        if extensions.iter().any(|extension| extension.critical && !is_handled(extension)) {
            return Err(CertificateError::UnhandledCriticalExtension);
        }
        let usages = certificate.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?;
        let is_allowed = usages.is_none_or(|usages| match self.usage {
            Usage::Client => usages.value.any || usages.value.client_auth,
            Usage::Server => usages.value.any || usages.value.server_auth,
        });
        if is_allowed { Ok(()) } else { Err(CertificateError::InvalidPurpose) }
    }
}

/// Returns whether `parent` is a CA whose constraints allow the certificates `below` it.
fn may_issue(parent: &X509Certificate<'_>, is_root: bool, below: &[&X509Certificate<'_>]) -> bool {
    let is_ca = match parent.basic_constraints() {
        Ok(Some(constraints)) => {
            let intermediates = u32::try_from(below.len() - 1).unwrap_or(u32::MAX);
            constraints.value.ca && constraints.value.path_len_constraint.is_none_or(|max| intermediates <= max)
        }
        // Any leaf of version 1 could otherwise act as an intermediate.
        Ok(None) => is_root && parent.version() != X509Version::V3,
        Err(_) => false,
    };
    let may_sign = parent.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()));
    let allows_names = parent.name_constraints().is_ok_and(|constraints| {
        constraints.is_none_or(|constraints| below.iter().all(|issued| names::satisfies(issued, constraints.value)))
    });
    is_ca && may_sign && allows_names
}

/// Returns whether one of the extensions that verification reads does not parse.
fn is_malformed(extension: &X509Extension<'_>) -> bool {
    // Key usage, alternative names, basic constraints, name constraints and extended key usage.
    matches!(extension.oid.as_bytes(), [0x55, 0x1d, 15 | 17 | 19 | 30 | 37]) && !is_handled(extension)
}

fn is_handled(extension: &X509Extension<'_>) -> bool {
    matches!(
        extension.parsed_extension(),
        ParsedExtension::BasicConstraints(_)
            | ParsedExtension::KeyUsage(_)
            | ParsedExtension::ExtendedKeyUsage(_)
            | ParsedExtension::SubjectAlternativeName(_)
            | ParsedExtension::NameConstraints(_)
            | ParsedExtension::CertificatePolicies(_)
            | ParsedExtension::CRLDistributionPoints(_)
    )
}
