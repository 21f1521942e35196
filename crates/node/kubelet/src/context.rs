//! State shared by all tasks of a kubelet.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use coracle_client::{Client, EventRecorder, Informer};
use coracle_cri::RuntimeService;
use coracle_plan_pods::content::{Contents, Part};
use coracle_plan_pods::{NodeInfo, pod_reference};
use k8s_openapi::api::core::v1::{ConfigMap, Container, ObjectReference, Pod, Secret, Service};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::admission::Admission;
use crate::images::ImagePuller;
use crate::metrics::Metrics;
use crate::objects::ObjectCache;
use crate::tokens::TokenCache;
use crate::users::UserRanges;
use crate::{Config, source::Workers};

pub(crate) struct Context {
    pub(crate) config: Config,
    pub(crate) client: Client,
    pub(crate) runtime: Arc<dyn RuntimeService>,
    pub(crate) images: ImagePuller,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) credential_providers: Vec<coracle_keyring::Provider>,
    pub(crate) events: EventRecorder,
    pub(crate) services: Informer<Service>,
    pub(crate) config_maps: ObjectCache<ConfigMap>,
    pub(crate) secrets: ObjectCache<Secret>,
    pub(crate) tokens: TokenCache,
    pub(crate) trust_bundles: crate::trust_bundles::TrustBundles,
    pub(crate) pod_certificates: crate::pod_certificates::PodCertificates,
    pub(crate) version: coracle_client::ClusterVersion,
    pub(crate) contents: Arc<std::sync::Mutex<Contents>>,
    pub(crate) csi: crate::volumes::csi::Csi,
    /// `NAME://VERSION`.
    pub(crate) runtime_version: String,
    /// Node properties that never change. [`Context::node_info`] adds the addresses.
    pub(crate) node: NodeInfo,
    /// The UID of the Node, once it is registered.
    pub(crate) node_uid: NodeUid,
    /// Current addresses of the node, the primary one first.
    pub(crate) node_ips: watch::Sender<Vec<IpAddr>>,
    /// Its memory is the node's, which a cgroup may limit.
    pub(crate) machine: coracle_host::info::Machine,
    pub(crate) ceiling: coracle_host::cgroup::Ceiling,
    pub(crate) workers: Workers,
    pub(crate) admission: Admission,
    pub(crate) devices: coracle_devices::Devices,
    pub(crate) applied_cpus: crate::devices::AppliedCpus,
    pub(crate) users: UserRanges,
    pub(crate) sandbox_probe: crate::sandbox_failures::SandboxProbe,
    pub(crate) cpu_samples: crate::api::CpuSamples,
    /// The pods that a backup has frozen, whose probes do not count.
    pub(crate) frozen: std::sync::Mutex<crate::api::backup::Frozen>,
    /// [`crate::clock::offset`] before the first token was requested.
    pub(crate) clock_offset: jiff::SignedDuration,
    pub(crate) stop: CancellationToken,
}

pub(crate) type Ctx = Arc<Context>;

/// Runs file system calls on a thread of their own, so that a slow disk holds up no other task.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match coracle_tasks::spawn_blocking(work).await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down, and drops the caller too.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// The UID with which the Node was last registered.
pub(crate) type NodeUid = Arc<std::sync::Mutex<Option<String>>>;

/// Returns the Node as the object of an Event. Until the UID is known, the name stands for it, which `kubectl describe node`
/// looks for too.
pub(crate) fn node_reference(name: &str, uid: &NodeUid) -> ObjectReference {
    ObjectReference {
        kind: Some("Node".to_owned()),
        name: Some(name.to_owned()),
        uid: Some(coracle_tasks::locked(uid).clone().unwrap_or_else(|| name.to_owned())),
        ..ObjectReference::default()
    }
}

impl Context {
    /// Returns the directory of a pod's files, other than its logs.
    pub(crate) fn pod_dir(&self, uid: &str) -> PathBuf {
        self.pods_dir().join(uid)
    }

    /// Ends the watches and frees the tokens and the content of a pod whose volumes are gone.
    pub(crate) fn release_volumes(&self, namespace: &str, uid: &str) {
        self.config_maps.release(uid);
        self.secrets.release(uid);
        self.tokens.release(uid);
        self.trust_bundles.release(uid);
        self.pod_certificates.release(uid);
        coracle_tasks::locked(&self.contents).release(namespace, uid, &|part| matches!(part, Part::Volume(_)));
    }

    pub(crate) fn pods_dir(&self) -> PathBuf {
        self.config.root_dir.join("pods")
    }

    pub(crate) fn node_info(&self) -> NodeInfo {
        NodeInfo { ips: self.node_ips.borrow().iter().map(ToString::to_string).collect(), ..self.node.clone() }
    }

    /// Returns the Node as the object of an event.
    pub(crate) fn node_reference(&self) -> ObjectReference {
        node_reference(&self.config.node_name, &self.node_uid)
    }

    pub(crate) fn pod_log_dir(&self, pod: &Pod) -> PathBuf {
        self.config.logs.pod_dir(pod)
    }

    pub(crate) fn normal(&self, pod: &Pod, container: Option<&Container>, reason: &str, message: &str) {
        self.events.normal(&pod_reference(pod, container), reason, message);
    }

    pub(crate) fn warning(&self, pod: &Pod, container: Option<&Container>, reason: &str, message: &str) {
        self.events.warning(&pod_reference(pod, container), reason, message);
    }
}
