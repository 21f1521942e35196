//! Runs all built-in controllers in one process.
//!
//! [`start`] starts one shared informer per kind ([`Informers`]) and runs each controller on its own queue. Controllers
//! interact only through API objects, and by default nothing polls. The logic is in `plan-controllers`; this crate builds the
//! views, executes the plans and holds the state that spans objects (discovery, the ownership graph). It reads no
//! flags, files or environment variables.

mod access;
mod attach_detach;
mod autoscaling;
mod certificates;
mod device_taints;
mod devices;
mod discovery;
mod endpoints;
mod failures;
#[cfg(test)]
mod fixtures;
mod gc;
mod indexes;
mod informers;
mod jobs;
mod legacy_tokens;
mod migration;
mod namespaces;
mod node_ipam;
mod node_ttl;
mod nodes;
mod pace;
mod pod_times;
mod policy;
mod retry;
mod selection;
mod sets;
mod settings;
mod storage;
#[cfg(test)]
mod tests;
mod trust;
mod workloads;

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api_meta::{Gate, KubeVersion};
use coracle_client::{Client, ClusterVersion, Informer};
use coracle_driver::{Caches, PlanExecutor, Queue, Reconcile, run};
use coracle_tasks::Task;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use coracle_plan_controllers::autoscaling::Settings as AutoscalerSettings;
pub use coracle_plan_controllers::node_ipam::NodeIpam;
pub use coracle_plan_controllers::node_lifecycle::Settings as NodeSettings;
pub use coracle_plan_controllers::stand_ins;
use informers::Informers;
pub use selection::{Choice, Controller};
pub use settings::Settings;

/// Controller configuration.
#[derive(Clone, Default)]
pub struct Config {
    /// PEM of the CA that clients in pods use to verify the API server.
    pub root_ca_pem: String,
    /// PEM of the CA that signs CSRs. `None` uses `root_ca_pem`.
    pub signing_cert_pem: Option<String>,
    /// PEM of the signing CA's key. If empty, CSRs are left to an external signer.
    pub ca_key_pem: String,
    /// If set, replaces the three fields above, and is followed while the controllers run.
    pub changing_ca: Option<watch::Receiver<ClusterCa>>,
    /// PEM of the key that signs ServiceAccount tokens. If empty, token Secrets are not populated.
    pub service_account_key_pem: String,
    /// The ranges from which nodes get their pod CIDRs.
    pub node_ipam: NodeIpam,
    /// The CAs of single signers, by signer name. They replace the one above.
    pub signers: BTreeMap<String, ClusterCa>,
    /// Which controllers run, and how.
    pub settings: Settings,
    /// Times the batch periods of endpoints.
    pub clock: coracle_tasks::Clock,
    /// The Kubernetes version to act as. `None` follows the cluster's.
    pub emulated_version: Option<KubeVersion>,
}

/// The CAs that the controllers publish and sign with, in PEM.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ClusterCa {
    /// What clients in pods trust.
    pub roots_pem: String,
    /// The CA that signs CSRs.
    pub cert_pem: String,
    /// Its key.
    pub key_pem: String,
    /// Follows the kubelets' serving certificates, for clients that trust only an earlier CA.
    pub cross_pem: String,
}

/// The identities that the controllers use with the API server.
#[derive(Clone)]
pub struct Clients {
    /// `system:kube-controller-manager`, used by the informers.
    pub manager: Client,
    /// Returns the client for a ServiceAccount in `kube-system`. Each controller writes as its own account.
    pub account: Arc<dyn Fn(&str) -> Client + Send + Sync>,
}

/// Runs the selected controllers until `stop` is cancelled. The task finishes once all in-flight work has.
pub fn start(config: Config, clients: Clients, stop: CancellationToken) -> JoinHandle<()> {
    Task::graceful("controller manager", &stop.clone(), async move {
        let mut context = Context::new(config, clients, stop);
        context.version = match context.config.emulated_version {
            Some(version) => ClusterVersion::fixed(version),
            None => ClusterVersion::follow(&context.clients.manager, &context.stop).await,
        };
        if context.stop.run_until_cancelled(context.informers.wait_synced()).await.is_some() {
            workloads::start(&context);
            sets::start(&context);
            context.start(Controller::ClusterRoleAggregation, access::start);
            context.start(Controller::Autoscaler, autoscaling::start);
            endpoints::start(&context);
            namespaces::start(&context);
            nodes::start(&context);
            context.start(Controller::NodeIpam, node_ipam::start);
            context.start(Controller::NodeTtl, node_ttl::start);
            context.start(Controller::LegacyTokenCleaner, legacy_tokens::start);
            jobs::start(&context);
            storage::start(&context);
            context.start(Controller::AttachDetach, attach_detach::start);
            certificates::start(&context);
            trust::start(&context);
            devices::start(&context);
            context.start(Controller::DeviceTaintEviction, device_taints::start);
            context.start_when(Controller::StorageVersionMigrator, Gate::StorageVersionMigrator, migration::start);
            let index = gc::start(&context);
            policy::start(&context, &index);
        }
        // There may be no controller to wait for.
        context.stop.cancelled().await;
        context.tasks.close();
        context.tasks.wait().await;
    })
    .spawn()
}

/// State shared by all controllers.
#[derive(Clone)]
pub(crate) struct Context {
    config: Config,
    version: ClusterVersion,
    ca: watch::Receiver<ClusterCa>,
    clients: Clients,
    stop: CancellationToken,
    tasks: TaskTracker,
    informers: Informers,
    caches: Arc<Caches>,
}

impl Context {
    fn new(config: Config, clients: Clients, stop: CancellationToken) -> Self {
        let informers = Informers::new(&clients.manager, &stop);
        indexes::index_pods(&informers.pods);
        let caches = Arc::new(informers.caches());
        let fixed = ClusterCa {
            roots_pem: config.root_ca_pem.clone(),
            cert_pem: config.signing_cert_pem.as_ref().unwrap_or(&config.root_ca_pem).clone(),
            key_pem: config.ca_key_pem.clone(),
            cross_pem: String::new(),
        };
        let ca = config.changing_ca.clone().unwrap_or_else(|| watch::channel(fixed).1);
        Self {
            config,
            version: ClusterVersion::default(),
            ca,
            clients,
            stop,
            tasks: TaskTracker::new(),
            informers,
            caches,
        }
    }

    fn runs(&self, controller: Controller) -> bool {
        controller.is_selected(&self.config.settings.controllers)
    }

    /// Calls `start` if the controller is selected.
    fn start(&self, controller: Controller, start: fn(&Self)) {
        if self.runs(controller) {
            start(self);
        }
    }

    /// Runs `start` if the controller is selected, as soon as the cluster's version has the gate.
    fn start_when<F: Future<Output = ()> + Send + 'static>(
        &self,
        controller: Controller,
        gate: Gate,
        start: impl FnOnce(Self) -> F + Send + 'static,
    ) {
        if !self.runs(controller) {
            return;
        }

        let context = self.clone();
        let work = async move {
            context.version.until_enabled(gate).await;
            start(context).await;
        };
        Task::finite(controller.name(), self.stop.clone().run_until_cancelled_owned(work)).spawn_tracked(&self.tasks);
    }

    /// Starts an informer of a kind that not every version has, and waits for its first list. Later executors of this
    /// context wait for their writes to reach it, unless it has a field selector.
    async fn add_informer<K: coracle_api_types::Object>(&mut self, fields: &str) -> Informer<K> {
        let informer = informers::start_informer(&self.clients.manager, &self.stop, fields);
        if fields.is_empty() {
            Arc::make_mut(&mut self.caches).add(&informer);
        }

        informer.wait_synced().await;
        informer
    }

    fn workers(&self, controller: Controller) -> usize {
        self.config.settings.workers.get(&controller).copied().unwrap_or(controller.default_workers())
    }

    /// Queues all objects of `informer` whenever the CAs change.
    fn requeue_with_ca<K: coracle_api_types::Object>(
        &self,
        informer: &Informer<K>,
        queue: &Queue<coracle_api_meta::ObjectKey>,
    ) {
        let informer = informer.clone();
        let queue = queue.clone();
        self.on_ca_change(move || {
            for object in informer.list() {
                queue.add(coracle_api_meta::ObjectKey::new(object.namespace(), object.name()));
            }
        });
    }

    fn on_ca_change(&self, act: impl Fn() + Send + 'static) {
        let mut ca = self.ca.clone();
        let follow = async move {
            while ca.changed().await.is_ok() {
                act();
            }
        };
        Task::finite("CA changes", self.stop.clone().run_until_cancelled_owned(follow)).spawn_tracked(&self.tasks);
    }

    /// Queues all objects of `informer` once in each `period`, unless that is zero.
    fn resync<K: coracle_api_types::Object>(
        &self,
        informer: &Informer<K>,
        queue: &Queue<coracle_api_meta::ObjectKey>,
        period: std::time::Duration,
    ) {
        if period.is_zero() {
            return;
        }

        let informer = informer.clone();
        let queue = queue.clone();
        let repeat = async move {
            loop {
                tokio::time::sleep(period).await;
                for object in informer.list() {
                    queue.add(coracle_api_meta::ObjectKey::new(object.namespace(), object.name()));
                }
            }
        };
        Task::until("resync", &self.stop, repeat).spawn_tracked(&self.tasks);
    }

    /// Returns the plan executor for a controller. `component` is the source of its events.
    fn executor(&self, component: &str) -> PlanExecutor {
        let client = match account(component) {
            Some(account) => (self.clients.account)(account),
            None => self.clients.manager.clone(),
        };
        PlanExecutor::new(&client, component, self.caches.clone())
    }

    /// Runs a controller over its queue.
    fn spawn<R: Reconcile>(&self, reconciler: R, queue: &Queue<R::Key>, workers: usize) {
        let name = reconciler.name().to_owned();
        queue.report_through(&self.clients.manager);
        let work = run(reconciler, queue.clone(), workers, self.stop.clone());
        Task::graceful(name, &self.stop, work).spawn_tracked(&self.tasks);
    }
}

/// Returns a controller's ServiceAccount, which has the bootstrap role `system:controller:NAME`, or `None` if it runs
/// as the controller manager. Source: `kube-controller-manager --use-service-account-credentials`.
fn account(component: &str) -> Option<&str> {
    Some(match component {
        "serviceaccount-token-controller" => return None,
        "controllermanager" => "disruption-controller",
        "csrcleaner" => "certificate-controller",
        "daemonset-controller" => "daemon-set-controller",
        "endpoint-slice-controller" => "endpointslice-controller",
        "endpoint-slice-mirroring-controller" => "endpointslicemirroring-controller",
        "ephemeral_volume" => "ephemeral-volume-controller",
        "garbage-collector-controller" => "generic-garbage-collector",
        "persistentvolume-controller" => "persistent-volume-binder",
        "root-ca-certificate-publisher" => "root-ca-cert-publisher",
        "serviceaccount-controller" => "service-account-controller",
        "volume_expand" => "expand-controller",
        "taint-eviction-controller" | "cidrAllocator" => "node-controller",
        other => other,
    })
}
