//! Keeps the MTU of the bridge and of the pods at what `coracle_plan_host` computes.

use coracle_nft::Family;
use coracle_plan_host::mtu::{self, Mtu, Request, Underlay};
use tokio::sync::RwLockReadGuard;

use super::{Network, POD_INTERFACE};
use crate::Error;
use crate::names::veth_name;

#[derive(Default)]
pub(super) struct State {
    /// `None` until the overlay has listed the Nodes, and in a network without an overlay. Existing links stay as they are
    /// meanwhile, because they may carry a tunnel's traffic.
    underlay: Option<Vec<Underlay>>,
    /// The last result. It outlasts an outage of the host's link.
    planned: Mtu,
    /// Whether `planned` is more than the default.
    is_known: bool,
    /// The MTU that the bridge and the running pods were last given.
    applied: Option<u32>,
}

impl Network {
    /// Sets the addresses from which the node reaches its peers, or none without peers. Returns the MTU that results.
    pub(crate) async fn set_underlay(&self, underlay: Vec<Underlay>) -> Result<Mtu, Error> {
        self.mtu.write().await.underlay = Some(underlay);
        self.update_mtu().await
    }

    /// Returns the present MTU, which does not change while the guard lives.
    pub(super) async fn mtu_for_new_link(&self) -> Result<RwLockReadGuard<'_, u32>, Error> {
        self.update_mtu().await?;
        Ok(RwLockReadGuard::map(self.mtu.read().await, |state| &state.planned.pods))
    }

    /// Gives the MTU to the pods that have been adopted since it was applied.
    pub(super) async fn apply_mtu_again(&self) -> Result<(), Error> {
        self.mtu.write().await.applied = None;
        self.update_mtu().await.map(drop)
    }

    pub(super) async fn update_mtu(&self) -> Result<Mtu, Error> {
        let mut state = self.mtu.write().await;
        let underlay = state.underlay.as_deref().unwrap_or_default();
        let request = Request { underlay, has_ipv6: self.families().contains(&Family::Ip6), fixed: self.config.mtu };
        let mut host = self.host.snapshot().await?;
        // The pods' gateway stands in for the address of a host that has none, and says nothing about its links.
        host.own_ranges.retain(|(_, link)| *link != self.config.bridge);
        if let Some(planned) = mtu::plan(&host, &request) {
            (state.planned, state.is_known) = (planned, true);
        }

        let pods = state.planned.pods;
        if state.is_known && state.underlay.is_some() && state.applied != Some(pods) {
            self.raise_running_pods(pods).await;
            self.host.set_mtu(&self.config.bridge, pods).await?;
            state.applied = Some(pods);
        }
        Ok(state.planned)
    }

    /// The bridge would silently drop what is too large for a pod. A pod whose MTU is too high needs no change, because
    /// it learns the limit by path MTU discovery.
    async fn raise_running_pods(&self, mtu: u32) {
        let sandboxes = self.state().sandboxes.clone();
        for (id, sandbox) in sandboxes {
            if let Err(error) = self.host.raise_veth_mtu(&veth_name(&id), &sandbox.netns, POD_INTERFACE, mtu).await {
                tracing::warn!(object = sandbox.pod, error = error.chain(), "failed to raise the MTU of a pod");
            }
        }
    }
}
