//! Deletes the conntrack entries that outlive a pod, or a gap in the rules.

use std::net::IpAddr;

use coracle_host_net::TrackedFlow;
use coracle_nft::Family;
use coracle_tasks::warn_limited;
use ipnet::IpNet;

use super::Network;
use crate::pool::Pool;

impl Network {
    /// NetworkPolicies let established flows pass, so the next pod with one of these addresses must inherit none.
    pub(super) async fn delete_flows_of(&self, addresses: &[IpAddr]) {
        for &address in addresses {
            self.delete_flows(Family::of(address), &|flow| flow.client == address || flow.server == address).await;
        }
    }

    /// The same for the pods that have ended while no process was running. Also deletes the untranslated flows of that time.
    pub(super) async fn delete_flows_from_before_start(&self, family: Family) {
        let has_free_address = |flow: TrackedFlow| {
            self.state().pools.iter().any(|pool| pool.is_free(flow.client) || pool.is_free(flow.server))
        };
        self.delete_untranslated_flows_and(family, &has_free_address).await;
    }

    /// A flow that began while the table was missing stays without masquerading, or misses its host port, for as long as
    /// the client keeps sending.
    pub(super) async fn delete_untranslated_flows(&self, family: Family) {
        self.delete_untranslated_flows_and(family, &|_| false).await;
    }

    /// Lists the flows only once, because the kernel walks its whole hash table for each list, and a start waits for that.
    async fn delete_untranslated_flows_and(&self, family: Family, is_other: &(dyn Fn(TrackedFlow) -> bool + Sync)) {
        let own = Vec::from_iter(self.state().pools.iter().map(Pool::cidr));
        let pods = [&own[..], &self.state().peer_cidrs].concat();
        let is_in = |cidrs: &[IpNet], address: IpAddr| cidrs.iter().any(|cidr| cidr.contains(&address));
        let lacks_masquerading = |flow: TrackedFlow| {
            !flow.is_translated && !flow.is_answered && is_in(&own, flow.client) && !is_in(&pods, flow.server)
        };
        self.delete_flows(family, &|flow| lacks_masquerading(flow) || is_other(flow)).await;

        let mut ports = Vec::from_iter(self.state().sandboxes.values().flat_map(|sandbox| sandbox.host_ports.clone()));
        ports.retain(|port| Family::of(port.pod_ip) == family);
        if let Err(error) = self.delete_stale_flows(&ports).await {
            warn_limited!(%error, "failed to delete the UDP flows that have missed their host port");
        }
    }

    /// A failure is only logged, so that pods can still be deleted on a kernel without conntrack's netlink interface.
    async fn delete_flows(&self, family: Family, is_stale: &(dyn Fn(TrackedFlow) -> bool + Sync)) {
        if let Err(error) = self.host.delete_flows(family, is_stale).await {
            let error = error.chain();
            warn_limited!(%error, "failed to delete stale conntrack entries, which a new pod may inherit");
        }
    }
}
