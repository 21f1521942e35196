//! Relates CAs to each other and to what they issued, for replacing one CA by another.

use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::certificate::to_pem;
use crate::pem::certificate_blocks;

/// Splits a bundle into the PEM of each certificate.
#[must_use]
pub fn split_bundle(pem: &str) -> Vec<String> {
    certificate_blocks(pem.as_bytes()).iter().map(|der| to_pem(der)).collect()
}

/// Returns the [`crate::public_key_sha256`] of each certificate in a bundle. It identifies a CA, whoever signed it.
#[must_use]
pub fn key_hashes(pem: &str) -> Vec<String> {
    split_bundle(pem).iter().filter_map(|pem| crate::public_key_sha256(pem).ok()).collect()
}

/// Returns whether the first certificate of `cert_pem` was signed by the first of `ca_pem`. Validity is not checked.
#[must_use]
pub fn is_issued_by(cert_pem: &str, ca_pem: &str) -> bool {
    let [certificates, authorities] = [cert_pem, ca_pem].map(|pem| certificate_blocks(pem.as_bytes()));
    let (Some((_, certificate)), Some((_, ca))) = (
        certificates.first().and_then(|der| X509Certificate::from_der(der).ok()),
        authorities.first().and_then(|der| X509Certificate::from_der(der).ok()),
    ) else {
        return false;
    };
    certificate.issuer().as_raw() == ca.subject().as_raw()
        && certificate.verify_signature(Some(ca.public_key())).is_ok()
}

/// Returns the CAs of `offered` that are in `trusted`, or that one of those vouches for through the cross-signed
/// certificates of `cross`, newest first. Returns `None` unless the first of `offered` is among them.
#[must_use]
pub fn vouched_for(offered: &str, cross: &str, trusted: &str) -> Option<String> {
    let mut trusted = split_bundle(trusted);
    for link in split_bundle(cross).into_iter().rev() {
        // Every node has certificates from the CA, but none of them is a CA.
        if is_authority(&link) && trusted.iter().any(|ca| is_issued_by(&link, ca)) {
            trusted.push(link);
        }
    }
    let keys = key_hashes(&trusted.concat());
    let is_vouched_for = |pem: &String| crate::public_key_sha256(pem).is_ok_and(|key| keys.contains(&key));
    let offered = split_bundle(offered);
    offered.first().is_some_and(is_vouched_for).then(|| offered.into_iter().filter(is_vouched_for).collect())
}

fn is_authority(pem: &str) -> bool {
    let is_ca = |der: &Vec<u8>| X509Certificate::from_der(der).is_ok_and(|(_, certificate)| certificate.is_ca());
    certificate_blocks(pem.as_bytes()).first().is_some_and(is_ca)
}

#[cfg(test)]
mod tests {
    use jiff::{SignedDuration, Timestamp};

    use super::*;
    use crate::{Authority, LeafParams};

    #[test]
    fn only_a_trusted_ca_vouches_for_a_successor() -> crate::Result<()> {
        let now = Timestamp::constant(1_800_000_000, 0);
        let valid_for = SignedDuration::from_hours(1);
        let (first, _) = Authority::create("first", now, valid_for)?;
        let (second, second_by_first) = first.create_successor("second", now, valid_for)?;
        let loaded = Authority::load(&second.cert_pem, &second.key_pem)?;
        let (third, third_by_second) = loaded.create_successor("third", now, valid_for)?;
        let cross = format!("{third_by_second}{second_by_first}");
        assert_eq!(vouched_for(&third.cert_pem, &cross, first.cert_pem()).as_ref(), Some(&third.cert_pem));
        assert_eq!(vouched_for(&third.cert_pem, &third_by_second, first.cert_pem()), None);
        assert_eq!(vouched_for(first.cert_pem(), &cross, &third.cert_pem), None, "no way back");
        let with_stranger = second.cert_pem.clone() + Authority::create("first", now, valid_for)?.0.cert_pem();
        assert_eq!(vouched_for(&with_stranger, &cross, first.cert_pem()), Some(second.cert_pem));
        let leaf =
            LeafParams { common_name: "a", organizations: &[], alt_names: &[], client: true, server: false, valid_for };
        let leaf = first.issue(&leaf, now)?.cert_pem;
        assert_eq!(vouched_for(&leaf, &leaf, first.cert_pem()), None);
        Ok(())
    }
}
