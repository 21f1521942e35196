//! Walks a pod's search path in the server instead of in its resolver. Source: CoreDNS's `autopath`.
//!
//! With `ndots:5` a pod first queries `www.example.com` as `www.example.com.NAMESPACE.svc.cluster.local`, then with
//! each other search domain, and last as it is. The server identifies the pod by its address, and answers the first
//! query with a CNAME to the final result.
//!
//! This applies only to names that can never be cluster names: those with three or more labels before the namespace.
//! `db-0.db.NAMESPACE.svc.cluster.local` may be meant literally, and a third party may own `db-0.db`.

use std::collections::VecDeque;

use coracle_api_types::k8s_openapi::api::core::v1::Pod;
use hickory_proto::rr::Name;

/// The number of labels in `HOSTNAME.SERVICE`, the longest name with an address in a namespace.
const CLUSTER_LABELS_MAX: usize = 2;

/// A pod's search path: the domains of its namespace and the cluster, then the node's, then those of its `dnsConfig`.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct SearchPath {
    pub(crate) namespace: String,
    pub(crate) extra_domains: Vec<String>,
}

impl SearchPath {
    /// Returns `None` for pods on the host network, and those whose search path does not start with the cluster's
    /// domains.
    pub(crate) fn of(pod: &Pod) -> Option<SearchPath> {
        let spec = pod.spec.as_ref()?;
        let policy = spec.dns_policy.as_deref().unwrap_or("ClusterFirst");
        if spec.host_network == Some(true) || !policy.starts_with("ClusterFirst") {
            return None;
        }
        let extra_domains = spec.dns_config.as_ref().and_then(|config| config.searches.clone()).unwrap_or_default();
        Some(SearchPath { namespace: pod.metadata.namespace.clone()?, extra_domains })
    }

    /// If `name` ends in the first search domain, returns the remaining candidates in order.
    pub(crate) fn remaining_candidates(
        &self,
        name: &Name,
        origin: &Name,
        node_domains: &[String],
    ) -> Option<VecDeque<Name>> {
        let first: Vec<&[u8]> = [self.namespace.as_bytes(), b"svc"].into_iter().chain(origin.iter()).collect();
        let labels: Vec<&[u8]> = name.iter().collect();
        let prefix = labels.len().checked_sub(first.len()).filter(|prefix| *prefix > CLUSTER_LABELS_MAX)?;
        let (prefix, domain) = labels.split_at(prefix);
        let same = domain.iter().zip(&first).all(|(label, expected)| label.eq_ignore_ascii_case(expected));
        // `_port._protocol.SERVICE`
        if !same || prefix.iter().any(|label| label.starts_with(b"_")) {
            return None;
        }
        let cluster = [first.get(1..)?.to_vec(), first.get(2..)?.to_vec()];
        let others =
            node_domains.iter().chain(&self.extra_domains).map(|domain| domain.split('.').map(str::as_bytes).collect());
        // A name in the cluster must not wait for an upstream server.
        let is_outside = !origin.zone_of(&complete(prefix, &[])?);
        let domains = cluster.into_iter().chain(others.filter(|_| is_outside)).chain([Vec::new()]);
        // The resolver also skips candidates that are too long.
        Some(domains.filter_map(|domain| complete(prefix, &domain)).collect())
    }
}

/// Returns whether `name` is the full name of a Service or a pod with a search domain of the node appended. Clients
/// whose search path is unknown, such as pods on the host network, try these names first.
pub(crate) fn is_extended_cluster_name(name: &Name, origin: &Name, node_domains: &[String]) -> bool {
    node_domains.iter().any(|domain| {
        let mut labels = name.iter().rev();
        let mut ending = domain.rsplit_terminator('.').map(str::as_bytes).chain(origin.iter().rev());
        ending.all(|expected| labels.next().is_some_and(|label| label.eq_ignore_ascii_case(expected)))
            && labels.next().is_some_and(|label| [b"svc", b"pod"].iter().any(|kind| label.eq_ignore_ascii_case(*kind)))
    })
}

fn complete(prefix: &[&[u8]], domain: &[&[u8]]) -> Option<Name> {
    let labels = prefix.iter().chain(domain).copied().filter(|label| !label.is_empty());
    let mut name = Name::from_labels(labels).ok()?;
    name.set_fqdn(true);
    Some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remaining_candidates(name: &str) -> Option<String> {
        let searches = SearchPath { namespace: "default".to_owned(), extra_domains: vec!["own.test".to_owned()] };
        let name = Name::from_ascii(name).unwrap();
        let origin = Name::from_ascii("cluster.local.").unwrap();
        let names = searches.remaining_candidates(&name, &origin, &["corp.test.".to_owned()])?;
        Some(names.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn recognizes_a_cluster_name_before_a_search_domain() {
        let origin = Name::from_ascii("cluster.local.").unwrap();
        for (name, expected) in [
            ("web.default.svc.cluster.local.corp.test.", true),
            ("web.default.svc.cluster.local.other.test.", false),
            ("web.cluster.local.corp.test.", false),
            ("corp.test.", false),
        ] {
            let parsed = Name::from_ascii(name).unwrap();
            assert_eq!(is_extended_cluster_name(&parsed, &origin, &["corp.test.".to_owned()]), expected, "{name}");
        }
    }

    #[test]
    fn expands_only_names_that_cannot_be_in_the_cluster() {
        assert_eq!(
            remaining_candidates("www.example.com.Default.svc.cluster.local.").as_deref(),
            Some(
                "www.example.com.svc.cluster.local. www.example.com.cluster.local. www.example.com.corp.test. \
                 www.example.com.own.test. www.example.com."
            )
        );
        for name in [
            "web.default.svc.cluster.local.",
            "db-0.db.default.svc.cluster.local.",
            "_http._tcp.web.default.svc.cluster.local.",
            "www.example.com.other.svc.cluster.local.",
            "www.example.com.svc.cluster.local.",
            "www.example.com.",
        ] {
            assert_eq!(remaining_candidates(name), None, "{name}");
        }
    }
}
