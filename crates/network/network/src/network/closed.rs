//! Follows what a closed cluster's rules depend on, and keeps the host's forwarding policy.

use std::collections::BTreeSet;

use coracle_host_net::DeviceRoute;
use coracle_nft::{Family, Parts};
use ipnet::IpNet;

use super::{Network, State};
use crate::journal::Journal;
use crate::pool::Pool;
use crate::{Error, forward_policy, forwarded};

/// The host's other bridges, whose pods and containers are no other machines.
#[derive(Default)]
pub(super) struct Links {
    /// The routes at the last look. Each bridge has one.
    routes: Vec<DeviceRoute>,
    own: BTreeSet<String>,
}

impl Network {
    pub(super) fn add_forwarded_chains(&self, state: &State, family: Family, parts: &mut Parts) {
        let config = &self.config;
        let of_nodes = state.links.routes.iter().filter(|route| Some(&route.device) == config.nodes_bridge.as_ref());
        let of_nodes = of_nodes.map(|route| route.net).filter(|net| coracle_plan_host::is_global_unicast(&net.addr()));
        let bridge_cidrs: Vec<IpNet> = state.pools.iter().map(Pool::cidr).chain(of_nodes).collect();
        let inputs = forwarded::Inputs {
            config,
            extra_service_cidrs: &state.extra_service_cidrs,
            bridge_cidrs: &bridge_cidrs,
            own_links: &state.links.own,
        };
        forwarded::add_chains(&inputs, family, parts);
    }

    /// Lets in the bridges that have appeared, and forgets those that are gone.
    pub(super) async fn follow_links(&self) -> Result<(), Error> {
        if !self.config.is_closed {
            return Ok(());
        }
        let routes = self.host.routes().await?;
        if routes == self.state().links.routes {
            return Ok(());
        }

        let own = self.host.snapshot().await?.own_links().into_iter().map(str::to_owned).collect();
        self.state().links = Links { routes, own };
        // After a failure, the next call tries again.
        self.update_closed_chains().await.inspect_err(|_| self.state().links.routes.clear())
    }

    pub(super) async fn update_closed_chains(&self) -> Result<(), Error> {
        // Until `reconcile`, the table of the previous run holds host ports that this one does not know.
        if !self.config.is_closed || self.tables.lock().await.is_empty() {
            return Ok(());
        }
        self.update_tables().await
    }

    pub(super) async fn repair_forward_policy(&self) -> Result<(), Error> {
        let mut journal = Journal::open_if_present(self.config.state_dir.as_deref()).await?;
        // Only a cluster has Services. An engine of release 0.8.0 has recorded its decision.
        if self.config.drops_forwarded && !self.config.service_cidrs.is_empty() {
            forward_policy::adopt(&*self.host, &mut journal).await?;
        }
        forward_policy::repair(&*self.host, &mut journal).await
    }
}
