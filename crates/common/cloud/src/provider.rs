//! What the controllers need from a provider. Every operation must be idempotent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use async_trait::async_trait;
use coracle_api_types::k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, NodeAddress, Service};
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use ipnet::IpNet;

pub type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Api(#[from] coracle_client::Error),
    #[error("{0}")]
    Provider(String),
}

impl Error {
    /// Whether the cache was behind, which the next pass corrects.
    pub(crate) fn is_stale(&self) -> bool {
        matches!(self, Self::Api(error) if error.is_conflict() || error.is_not_found())
    }
}

/// The parts that a provider implements.
#[derive(Default)]
pub struct Provider {
    pub instances: Option<Box<dyn Instances>>,
    pub routes: Option<Box<dyn Routes>>,
    pub load_balancers: Option<Box<dyn LoadBalancers>>,
}

/// The machines behind Nodes.
#[async_trait]
pub trait Instances: Send + Sync {
    async fn describe(&self, node: &Node) -> Result<Instance>;
    async fn state(&self, node: &Node) -> Result<InstanceState>;
}

#[derive(Debug, Clone, Default)]
pub struct Instance {
    pub provider_id: String,
    pub addresses: Vec<NodeAddress>,
    /// Such as the instance type, zone and region. Set when the Node is initialized.
    pub labels: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InstanceState {
    Running,
    ShutDown,
    /// Its Node is deleted.
    Gone,
}

/// The routes of the provider's network.
#[async_trait]
pub trait Routes: Send + Sync {
    async fn list(&self) -> Result<BTreeSet<Route>>;
    async fn create(&self, route: &Route) -> Result<()>;
    async fn delete(&self, route: &Route) -> Result<()>;
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    pub destination: IpNet,
    pub node: String,
}

/// Load balancers for Services. Each pass calls [`Self::observe`], and then [`Self::ensure`] for every served Service.
#[async_trait]
pub trait LoadBalancers: Send + Sync {
    /// The `loadBalancerClass` that selects this provider.
    fn class(&self) -> &str;
    /// Whether new Services without a class are left alone while another controller serves any.
    fn yields_to_others(&self) -> bool;
    fn observe(&mut self, cluster: &Cluster<'_>);
    async fn ensure(&mut self, service: &Service) -> Result<Balancer>;
    async fn delete(&mut self, service: &Service) -> Result<()>;
}

/// The objects that load balancers depend on.
#[derive(Debug, Clone, Copy)]
pub struct Cluster<'a> {
    /// The Services of this provider, oldest first.
    pub served: &'a [Arc<Service>],
    pub services: &'a [Arc<Service>],
    pub nodes: &'a [Arc<Node>],
    pub slices: &'a [Arc<EndpointSlice>],
}

/// The state of a Service's load balancer.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Balancer {
    /// Empty while it is pending.
    pub ingress: Vec<LoadBalancerIngress>,
    /// The reason of the Service's condition while it has addresses.
    pub reason: &'static str,
    /// Each is reported as an event. The first explains a pending load balancer in the condition.
    pub warnings: Vec<Warning>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Warning {
    pub reason: &'static str,
    pub message: String,
}
