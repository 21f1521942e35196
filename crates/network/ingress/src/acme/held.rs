//! The certificate that a Secret holds, and when it is due. Times are in seconds since 1970.

use std::collections::BTreeSet;

use instant_acme::CertificateIdentifier;
use x509_parser::extensions::ParsedExtension;

/// CAs let a certificate start earlier than they issue it, for clients whose clocks are behind.
const BACKDATING_SECONDS_MAX: i64 = 25 * 3600;
/// Of the key identifier and of the serial number, which have about 20 each.
const ID_PART_BYTES_MAX: usize = 64;

/// A certificate from the present CA.
pub(super) struct Held {
    /// By which the CA knows it, if it has any of the names that are wanted. Source: RFC 9773, section 4.1.
    pub id: Option<CertificateIdentifier<'static>>,
    /// Whether it has all those names, and its key.
    pub is_usable: bool,
    start: i64,
    end: i64,
}

impl Held {
    /// Returns `None` if the chain cannot be read.
    pub fn read(chain: &str, key: &str, hosts: &BTreeSet<String>) -> Option<Held> {
        let leaf = coracle_pki::certificates_from_pem(chain).ok()?.into_iter().next()?;
        let info = coracle_pki::CertificateInfo::from_der(&leaf).ok()?;
        let covered = hosts.iter().filter(|host| info.dns_names.contains(host)).count();
        Some(Held {
            id: identifier(&leaf).filter(|_| covered > 0),
            is_usable: covered == hosts.len() && coracle_pki::key_matches(chain, key).unwrap_or(false),
            start: info.not_before.as_second(),
            end: info.not_after.as_second(),
        })
    }

    /// Counts its life from the last order for its names, or a short one that is backdated would be due at once.
    pub fn ordered_at(self, time: Option<i64>) -> Held {
        let plausible = self.start..self.end.min(self.start + BACKDATING_SECONDS_MAX);
        Held { start: time.filter(|time| plausible.contains(time)).unwrap_or(self.start), ..self }
    }

    pub fn lifetime(&self) -> i64 {
        self.end - self.start
    }

    /// Returns when two thirds of its life are over, or 0 if it is not usable.
    pub fn due_at(&self) -> i64 {
        if self.is_usable { self.end - self.lifetime() / 3 } else { 0 }
    }
}

fn identifier(der: &[u8]) -> Option<CertificateIdentifier<'static>> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let authority = certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(authority) => Some(authority.key_identifier.as_ref()?.0),
        _ => None,
    })?;

    let serial = certificate.raw_serial();
    let is_short = authority.len().max(serial.len()) <= ID_PART_BYTES_MAX;
    is_short.then(|| CertificateIdentifier::new(authority.into(), serial.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_life_begins_with_the_order() {
        let due = |start, end, ordered| Held { id: None, is_usable: true, start, end }.ordered_at(ordered).due_at();
        assert_eq!(due(0, 90, None), 60);
        assert_eq!(due(-3600, 90, Some(0)), 60);
        // These orders were for other certificates.
        assert_eq!(due(0, 90, Some(-5)), 60);
        assert_eq!(due(0, 90, Some(95)), 60);
        assert_eq!(due(0, 900_000, Some(700_000)), 600_000);
    }
}
