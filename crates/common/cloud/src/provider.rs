//! What the controllers need from a provider. Every operation must be idempotent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use async_trait::async_trait;
use coracle_api_types::k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, NodeAddress, Service};
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use ipnet::IpNet;

/// The result of a provider's operation.
pub type Result<T> = std::result::Result<T, Error>;

/// Why an operation of a controller or a provider failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A call to the API server failed.
    #[error(transparent)]
    Api(#[from] coracle_client::Error),
    /// The provider's own failure, in words for the user.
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
    /// Enables the node and node lifecycle controllers.
    pub instances: Option<Box<dyn Instances>>,
    /// Enables the route controller.
    pub routes: Option<Box<dyn Routes>>,
    /// Enables the service controller.
    pub load_balancers: Option<Box<dyn LoadBalancers>>,
}

/// The machines behind Nodes.
#[async_trait]
pub trait Instances: Send + Sync {
    /// Returns the identity, addresses and labels of the Node's machine.
    async fn describe(&self, node: &Node) -> Result<Instance>;
    /// Returns whether the Node's machine runs, is shut down or no longer exists.
    async fn state(&self, node: &Node) -> Result<InstanceState>;
}

/// What a provider knows about a Node's machine.
#[derive(Debug, Clone, Default)]
pub struct Instance {
    /// The value for the Node's `spec.providerID`.
    pub provider_id: String,
    /// The value for the Node's `status.addresses`.
    pub addresses: Vec<NodeAddress>,
    /// Such as the instance type, zone and region. Set when the Node is initialized.
    pub labels: BTreeMap<String, String>,
}

/// Whether a Node's machine exists and runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InstanceState {
    /// The machine is on, whatever the state of its kubelet.
    Running,
    /// The machine is off, but may come back. Its Node stays.
    ShutDown,
    /// Its Node is deleted.
    Gone,
}

/// The routes of the provider's network.
#[async_trait]
pub trait Routes: Send + Sync {
    /// Returns the routes that exist now.
    async fn list(&self) -> Result<BTreeSet<Route>>;
    /// Adds a route. Succeeds if it exists.
    async fn create(&self, route: &Route) -> Result<()>;
    /// Removes a route. Succeeds if it does not exist.
    async fn delete(&self, route: &Route) -> Result<()>;
}

/// Directs a pod CIDR to its node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    /// The pod CIDR.
    pub destination: IpNet,
    /// The name of the Node that gets the traffic.
    pub node: String,
}

/// Load balancers for Services. Each pass calls [`Self::observe`], and then [`Self::ensure`] for every served Service.
#[async_trait]
pub trait LoadBalancers: Send + Sync {
    /// The `loadBalancerClass` that selects this provider.
    fn class(&self) -> &str;
    /// Whether new Services without a class are left alone while another controller serves any.
    fn yields_to_others(&self) -> bool;
    /// Gives the provider the current objects, at the start of a pass.
    fn observe(&mut self, cluster: &Cluster<'_>);
    /// Creates or updates the Service's load balancer, and returns its state.
    async fn ensure(&mut self, service: &Service) -> Result<Balancer>;
    /// Removes the Service's load balancer. Succeeds if there is none.
    async fn delete(&mut self, service: &Service) -> Result<()>;
}

/// The objects that load balancers depend on.
#[derive(Debug, Clone, Copy)]
pub struct Cluster<'a> {
    /// The Services of this provider, oldest first.
    pub served: &'a [Arc<Service>],
    /// All Services, including those that other controllers serve.
    pub services: &'a [Arc<Service>],
    /// All Nodes, ready or not.
    pub nodes: &'a [Arc<Node>],
    /// The EndpointSlices, which tell on which nodes a Service has endpoints.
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

/// A problem to report as a warning Event of the Service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Warning {
    /// The Event's reason, in upper camel case.
    pub reason: &'static str,
    /// The Event's message.
    pub message: String,
}
