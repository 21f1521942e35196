//! Matches a certificate's alternative names against a server's name, and against a CA's name constraints.
//! Source: Go's `crypto/x509`, `VerifyHostname`; RFC 5280 section 4.2.1.10.

use std::mem::discriminant;
use std::net::IpAddr;

use rustls::pki_types::ServerName;
use x509_parser::prelude::{GeneralName, GeneralSubtree, NameConstraints, X509Certificate};

/// Returns whether the certificate is for `server`. Unlike WebPKI, this allows a wildcard above a single label: `*.svc`.
pub(crate) fn is_for(certificate: &X509Certificate<'_>, server: &ServerName<'_>) -> bool {
    alternative_names(certificate).iter().any(|name| match (name, server) {
        (GeneralName::DNSName(pattern), ServerName::DnsName(host)) => {
            let host = host.as_ref().trim_end_matches('.');
            match pattern.strip_prefix("*.") {
                Some(domain) => host.split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain)),
                None => host.eq_ignore_ascii_case(pattern),
            }
        }
        (GeneralName::IPAddress(bytes), ServerName::IpAddress(ip)) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let listed = v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
            listed.is_ok_and(|listed| listed.to_canonical() == IpAddr::from(*ip).to_canonical())
        }
        _ => false,
    })
}

/// Returns whether the certificate's names are within the constraints. A constraint that is not evaluated here, such as
/// one on subjects or URIs, rejects every certificate that it could apply to.
pub(crate) fn satisfies(certificate: &X509Certificate<'_>, constraints: &NameConstraints<'_>) -> bool {
    let permitted = constraints.permitted_subtrees.as_deref().unwrap_or_default();
    let excluded = constraints.excluded_subtrees.as_deref().unwrap_or_default();
    if permitted.iter().chain(excluded).any(|tree| matches!(tree.base, GeneralName::DirectoryName(_))) {
        return false;
    }
    alternative_names(certificate).iter().all(|name| {
        let applies = |tree: &&GeneralSubtree<'_>| discriminant(&tree.base) == discriminant(name);
        let mut permitted = permitted.iter().filter(applies).peekable();
        let is_permitted =
            permitted.peek().is_none() || permitted.any(|tree| is_within(name, &tree.base) == Some(true));
        let is_outside =
            |tree: &GeneralSubtree<'_>| is_within(name, &tree.base) == Some(false) && !covers(name, &tree.base);
        is_permitted && excluded.iter().filter(applies).all(is_outside)
    })
}

fn alternative_names<'a>(certificate: &'a X509Certificate<'_>) -> &'a [GeneralName<'a>] {
    let extension = certificate.subject_alternative_name().ok().flatten();
    extension.map(|extension| extension.value.general_names.as_slice()).unwrap_or_default()
}

/// Returns `None` for a kind of name that is not evaluated.
fn is_within(name: &GeneralName<'_>, base: &GeneralName<'_>) -> Option<bool> {
    match (name, base) {
        (GeneralName::DNSName(name), GeneralName::DNSName(domain)) => {
            let name = name.to_ascii_lowercase();
            let domain = domain.to_ascii_lowercase();
            let is_at_label = |head: &str| head.is_empty() || head.ends_with('.') || domain.starts_with('.');
            Some(domain.is_empty() || name.strip_suffix(&domain).is_some_and(is_at_label))
        }
        (GeneralName::IPAddress(ip), GeneralName::IPAddress(range)) => {
            let (network, mask) = range.split_at(range.len() / 2);
            let mut bytes = ip.iter().zip(network).zip(mask);
            Some(ip.len() == network.len() && bytes.all(|((ip, network), mask)| ip & mask == network & mask))
        }
        _ => None,
    }
}

/// Returns whether `name` is a wildcard that matches the domain `base`.
fn covers(name: &GeneralName<'_>, base: &GeneralName<'_>) -> bool {
    let (GeneralName::DNSName(name), GeneralName::DNSName(domain)) = (name, base) else { return false };
    let parents = name.strip_prefix("*.").zip(domain.split_once('.'));
    parents.is_some_and(|(of_name, (_, of_domain))| of_name.eq_ignore_ascii_case(of_domain))
}
