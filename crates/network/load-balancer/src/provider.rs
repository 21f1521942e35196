//! The built-in load balancer as a cloud provider.

use std::collections::BTreeMap;

use async_trait::async_trait;
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::{Node, NodeAddress, Service};
use coracle_cloud::{Balancer, Cluster, Instance, InstanceState, Instances, LoadBalancers, Provider, Result};
use coracle_well_known::names;

use crate::Range;

/// The `loadBalancerClass` that selects the built-in load balancer.
pub const CLASS: &str = names::LOAD_BALANCER_CLASS;

/// Returns the provider for machines without a cloud. It has no routes, because the pod network sets those.
#[must_use]
pub fn provider(ranges: Vec<Range>) -> Provider {
    Provider { instances: Some(Box::new(Machines)), routes: None, load_balancers: Some(load_balancers(ranges)) }
}

/// Without ranges, Services get the nodes' addresses.
#[must_use]
pub fn load_balancers(ranges: Vec<Range>) -> Box<dyn LoadBalancers> {
    Box::new(BuiltIn { ranges, assigned: BTreeMap::new() })
}

/// Keeps no state between passes: the statuses of Services are the only record of what is taken.
struct BuiltIn {
    ranges: Vec<Range>,
    assigned: BTreeMap<String, Balancer>,
}

#[async_trait]
impl LoadBalancers for BuiltIn {
    fn class(&self) -> &str {
        CLASS
    }

    /// A range shows that the user wants this load balancer.
    fn yields_to_others(&self) -> bool {
        self.ranges.is_empty()
    }

    fn observe(&mut self, cluster: &Cluster<'_>) {
        self.assigned = crate::assign::assign(&self.ranges, cluster);
    }

    async fn ensure(&mut self, service: &Service) -> Result<Balancer> {
        Ok(self.assigned.remove(service.uid()).unwrap_or_default())
    }

    async fn delete(&mut self, _: &Service) -> Result<()> {
        Ok(())
    }
}

/// Knows only what kubelets report, so it never finds a machine shut down or gone.
struct Machines;

#[async_trait]
impl Instances for Machines {
    async fn describe(&self, node: &Node) -> Result<Instance> {
        let mut addresses = node.status.as_ref().and_then(|status| status.addresses.clone()).unwrap_or_default();
        for ip in node.annotation("alpha.kubernetes.io/provided-node-ip").into_iter().flat_map(|ips| ips.split(',')) {
            if !addresses.iter().any(|entry| entry.address == ip) {
                addresses.push(NodeAddress { type_: "InternalIP".to_owned(), address: ip.to_owned() });
            }
        }
        Ok(Instance { provider_id: format!("coracle://{}", node.name()), addresses, labels: BTreeMap::new() })
    }

    async fn state(&self, _: &Node) -> Result<InstanceState> {
        Ok(InstanceState::Running)
    }
}
