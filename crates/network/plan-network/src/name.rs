//! Names of Services, and of their chains and sets.

use std::fmt;

use coracle_api_meta::fnv;
use coracle_nft::Proto;

/// The namespace and name of a Service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServiceName {
    /// The namespace of the Service and of its EndpointSlices.
    pub namespace: String,
    /// The name of the Service.
    pub name: String,
}

impl ServiceName {
    /// Takes the parts as they are, without validation.
    pub fn new(namespace: impl Into<String>, name: impl Into<String>) -> ServiceName {
        ServiceName { namespace: namespace.into(), name: name.into() }
    }
}

impl fmt::Display for ServiceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// Maximum length of a chain name. The kernel allows 255, but 250 elements with names must fit into one 64 KiB
/// attribute.
const NAME_BYTES_MAX: usize = 127;
/// Enough to tell a million chains apart: the chance of a collision is about one in 10^9.
const HASH_DIGITS: usize = 13;

/// The part of the names that all chains and sets of one Service port share.
pub(crate) fn port_name(service: &ServiceName, port: &str, protocol: Proto) -> String {
    format!("{service}/{}/{port}", protocol.name())
}

/// Returns a name like `service-0D4T3Q8K2M9XA-default/web/tcp/http`. The hash makes it unique; the readable rest may be
/// truncated.
pub(crate) fn chain_name(prefix: &str, what: &str) -> String {
    // `nft` prints the colons of an IPv6 address in a name, but cannot read them.
    let mut name = format!("{prefix}-{}-{}", hash(what), what.replace(':', "."));
    name.truncate(NAME_BYTES_MAX);
    name
}

/// 64-bit FNV-1a in base 32. Kubernetes names are ASCII, so truncating at any byte is safe.
pub(crate) fn hash(text: &str) -> String {
    const DIGITS: &[u8; 32] = b"0123456789ABCDEFGHJKMNPQRSTVWXYZ";
    let hash = fnv::hash64(&[text.as_bytes()]);
    (0..HASH_DIGITS).map(|digit| char::from(DIGITS[(hash >> (5 * digit)) as usize & 31])).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_name_with_an_ipv6_address_can_be_loaded_again() {
        assert!(super::chain_name("affinity", "a/web/tcp/__fd00::2/80").ends_with("-a/web/tcp/__fd00..2/80"));
    }
}
