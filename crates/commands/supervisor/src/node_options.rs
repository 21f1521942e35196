//! Kubelet settings that come from the command line.

use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_api_types::k8s_openapi::api::core::v1::Taint;
use coracle_kubelet::Reserved;

/// Options of the node, under the kubelet's names.
#[derive(Debug, Clone, Default)]
pub struct NodeOptions {
    /// `None` for the kubelet's default.
    pub max_pods: Option<u32>,
    /// `--node-ip`. Empty: detect an address of the pod CIDR's family. `0.0.0.0` or `::`: detect one of that family.
    pub ips: Vec<IpAddr>,
    pub labels: BTreeMap<String, String>,
    /// Applied when the Node is first registered.
    pub taints: Vec<Taint>,
    /// Sum of `--kube-reserved` and `--system-reserved`.
    pub reserved: Reserved,
}
