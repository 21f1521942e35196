//! Asks the API server whether a pod may have the addresses that a CNI plugin has assigned.
//!
//! The rule depends on the cluster's admission and on the kind of node, so the node makes a dry run instead of copying it.

use std::net::IpAddr;
use std::time::Duration;

use coracle_api_types::k8s_openapi::api::core::v1::Pod;
use coracle_client::{Api, Client, Patch, PatchParams, WriteParams};
use coracle_cri::PodNetworkRequest;
use coracle_json::json;
use coracle_network::cni::chain::AddressCheck;
use ipnet::IpNet;

const RESPONSE_TIME_MAX: Duration = Duration::from_secs(10);

pub(super) struct DryRun {
    /// Has the kubelet's identity.
    pub client: Client,
    pub pod_cidrs: Vec<IpNet>,
}

#[async_trait::async_trait]
impl AddressCheck for DryRun {
    /// Static pods and offline nodes must start without a response. If the status is refused later, that becomes an Event.
    async fn refuses(&self, request: &PodNetworkRequest, ips: &[IpAddr]) -> bool {
        let is_foreign = |ip: &&IpAddr| !self.pod_cidrs.iter().any(|cidr| cidr.contains(*ip));
        let pods = Api::<Pod>::namespaced(&self.client, &request.pod_namespace);
        let dry_run = PatchParams { write: WriteParams { dry_run: true, ..WriteParams::default() }, force: false };
        for ip in ips.iter().filter(is_foreign) {
            let ip = ip.to_string();
            let patch = Patch::Merge(json!({"status": {"podIP": ip, "podIPs": [{"ip": ip}]}}));
            let response =
                tokio::time::timeout(RESPONSE_TIME_MAX, pods.patch_status(&request.pod_name, &patch, &dry_run));

            // A refusal for another reason has the same code, and does not name the address.
            if let Ok(Err(error)) = response.await
                && error.status().is_some_and(|status| status.code == 403 && status.message.contains(&ip))
            {
                return true;
            }
        }
        false
    }
}
