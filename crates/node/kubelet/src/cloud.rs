//! What the kubelet leaves to a cloud controller manager.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Taint;

/// Source: the kubelet's `--cloud-provider` and `--provider-id`.
#[derive(Debug, Clone, Default)]
pub struct Cloud {
    /// Whether the Node registers with a taint, and its addresses are reported only while it has none.
    pub is_external: bool,
    /// The `spec.providerID` that the Node registers with.
    pub provider_id: Option<String>,
    /// The addresses that the user chose, which the controller then prefers.
    pub provided_ips: Vec<IpAddr>,
}

impl Cloud {
    /// Returns the taints of a new Node.
    #[must_use]
    pub fn with_taint(&self, others: &[Taint]) -> Vec<Taint> {
        let uninitialized = Taint {
            key: "node.cloudprovider.kubernetes.io/uninitialized".to_owned(),
            value: Some("true".to_owned()),
            effect: "NoSchedule".to_owned(),
            time_added: None,
        };
        let is_needed = self.is_external && !others.iter().any(|taint| taint.key == uninitialized.key);
        others.iter().cloned().chain(is_needed.then_some(uninitialized)).collect()
    }

    /// Returns the annotation with the chosen addresses. Without a value, the Node must not have it.
    #[must_use]
    pub fn annotation(&self) -> (&'static str, Option<String>) {
        let ips = self.provided_ips.iter().filter(|_| self.is_external).map(IpAddr::to_string);
        ("alpha.kubernetes.io/provided-node-ip", ips.reduce(|all, ip| all + "," + &ip))
    }
}
