//! The search path of a pod, gone through here instead of by its resolver. Source: CoreDNS' `autopath`.
//!
//! With `ndots:5` a pod asks for `www.example.com` as `www.example.com.NAMESPACE.svc.cluster.local` first, then with each
//! other search domain, and at last for what it meant. We know the pod by its address, so its first question is answered
//! with what the last one would get, behind a CNAME.
//!
//! Only names are led outside that can be nothing of the cluster, whatever it holds: those with three labels or more before
//! the namespace. `db-0.db.NAMESPACE.svc.cluster.local` may be meant as it stands, and somebody else may own `db-0.db`.

use std::collections::VecDeque;

use coracle_api_types::k8s_openapi::api::core::v1::Pod;
use hickory_proto::rr::Name;

/// Labels of `HOSTNAME.SERVICE`, the longest that has an address in a namespace.
const LABELS_OF_CLUSTER_MAX: usize = 2;

/// What the resolver of a pod adds to names: the domains of its namespace and the cluster, those of the node, its own.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Searches {
    pub(crate) namespace: String,
    pub(crate) own: Vec<String>,
}

impl Searches {
    /// `None` for pods that do not begin with the cluster's domains, or have the address of their node.
    pub(crate) fn of(pod: &Pod) -> Option<Searches> {
        let spec = pod.spec.as_ref()?;
        let policy = spec.dns_policy.as_deref().unwrap_or("ClusterFirst");
        if spec.host_network == Some(true) || !policy.starts_with("ClusterFirst") {
            return None;
        }
        let own = spec.dns_config.as_ref().and_then(|config| config.searches.clone()).unwrap_or_default();
        Some(Searches { namespace: pod.metadata.namespace.clone()?, own })
    }

    /// What is to be looked up instead of `name`, in this order, when it was completed with the first search domain.
    pub(crate) fn after(&self, name: &Name, origin: &Name, of_node: &[String]) -> Option<VecDeque<Name>> {
        let first: Vec<&[u8]> = [self.namespace.as_bytes(), b"svc"].into_iter().chain(origin.iter()).collect();
        let labels: Vec<&[u8]> = name.iter().collect();
        let asked = labels.len().checked_sub(first.len()).filter(|asked| *asked > LABELS_OF_CLUSTER_MAX)?;
        let (asked, domain) = labels.split_at(asked);
        let same = domain.iter().zip(&first).all(|(label, wanted)| label.eq_ignore_ascii_case(wanted));
        // `_port._protocol.SERVICE`
        if !same || asked.iter().any(|label| label.starts_with(b"_")) {
            return None;
        }
        let cluster = [first.get(1..)?.to_vec(), first.get(2..)?.to_vec()];
        let others = of_node.iter().chain(&self.own).map(|domain| domain.split('.').map(str::as_bytes).collect());
        let domains = cluster.into_iter().chain(others).chain([Vec::new()]);
        // Too long a name is none: the resolver does not ask for it either.
        Some(domains.filter_map(|domain| complete(asked, &domain)).collect())
    }
}

fn complete(asked: &[&[u8]], domain: &[&[u8]]) -> Option<Name> {
    let labels = asked.iter().chain(domain).copied().filter(|label| !label.is_empty());
    let mut name = Name::from_labels(labels).ok()?;
    name.set_fqdn(true);
    Some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(name: &str) -> Option<String> {
        let searches = Searches { namespace: "default".to_owned(), own: vec!["own.test".to_owned()] };
        let name = Name::from_ascii(name).unwrap();
        let origin = Name::from_ascii("cluster.local.").unwrap();
        let names = searches.after(&name, &origin, &["corp.test.".to_owned()])?;
        Some(names.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn only_what_cannot_be_of_the_cluster_is_led_on() {
        assert_eq!(
            after("www.example.com.Default.svc.cluster.local.").as_deref(),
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
            assert_eq!(after(name), None, "{name}");
        }
    }
}
