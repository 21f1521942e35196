//! What was found on the machine and in the cluster, as plain values.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use coracle_bootstrap::EtcdLocation;
use coracle_json::Value;

/// The result of a probe, or why there is none.
pub(crate) type Probed<T> = Result<T, String>;

/// The flags of etcd, without dashes.
#[derive(Debug, Clone, Default)]
pub(crate) struct Flags(pub Vec<(String, String)>);

impl Flags {
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().rev().find(|(flag, _)| flag == name).map(|(_, value)| value.as_str())
    }
}

#[derive(Debug, Clone)]
pub(crate) struct File {
    pub path: PathBuf,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
}

/// The files that exist, by the role that the benchmark knows them in.
#[derive(Debug, Clone, Default)]
pub(crate) struct Files {
    /// The cluster's settings and the systemd unit's environment, which stand for upstream's manifests.
    pub settings: Vec<File>,
    pub unit: Vec<File>,
    pub etcd_settings: Vec<File>,
    pub cni: Vec<File>,
    pub store: Vec<File>,
    pub admin_kubeconfig: Vec<File>,
    pub pki: Vec<File>,
    pub certificates: Vec<File>,
    pub keys: Vec<File>,
    pub ca: Vec<File>,
    pub node_credential: Vec<File>,
    pub kubelet_config: Vec<File>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Machine {
    pub is_worker: bool,
    pub node_name: String,
    pub settings: crate::Settings,
    pub files: Files,
    /// The TCP sockets on which the process listens.
    pub listeners: Vec<SocketAddr>,
    /// `None` without a node.
    pub kubelet_port: Option<u16>,
    pub uses_cni: bool,
    pub enforces_policies: bool,
    pub etcd: Option<EtcdLocation>,
    /// Those of the member that Coracle runs here.
    pub etcd_flags: Option<Probed<Flags>>,
    pub etcd_shares_ca: bool,
    /// A file of the kubelet that has changed since the process read it.
    pub changed_kubelet_file: Option<PathBuf>,
    /// A key of another purpose that also signs tokens.
    pub reused_signing_key: Option<PathBuf>,
    /// The user's audit policy.
    pub audit_policy: Option<Probed<coracle_json::Value>>,
}

impl Machine {
    pub fn has_plugin(&self, name: &str) -> bool {
        self.settings.admission_plugins.iter().any(|plugin| plugin == name)
    }
}

/// What this machine's kubelet answered.
#[derive(Debug, Clone)]
pub(crate) struct Kubelet {
    /// The status of a request without credentials, whose TLS was verified against the cluster's CA.
    pub anonymous: Probed<u16>,
    /// The status of a request for pods by a user who has no right to them.
    pub unprivileged: Probed<u16>,
}

/// What the API server answered.
#[derive(Debug, Clone)]
pub(crate) struct Api {
    /// The status of `/version` without credentials.
    pub anonymous: Probed<u16>,
    pub profiles: Probed<u16>,
    /// The status of the kubelet's health, through the API server.
    pub kubelet: Probed<u16>,
    /// Whether a user without bindings may delete Nodes.
    pub allows_stranger: Probed<bool>,
    pub has_node_authorizer: Probed<bool>,
    pub has_rbac: Probed<bool>,
    /// Whether a controller's own service account may do its work.
    pub has_controller_accounts: Probed<bool>,
    pub publishes_ca: Probed<bool>,
    /// What the server encrypts a Secret with now. `None` if its release does not say.
    pub secrets_provider: Probed<Option<String>>,
    pub is_init: bool,
    pub objects: Probed<Objects>,
    /// For each item on pod admission, the namespaces that admitted a pod with that privilege in a dry run.
    pub admitted: BTreeMap<&'static str, Vec<String>>,
    /// The namespaces that admitted a pod without privileges, and those where that failed or was not tried.
    pub probed: (Vec<String>, Vec<String>),
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Objects {
    pub namespaces: Vec<Value>,
    /// Roles and ClusterRoles.
    pub roles: Vec<Value>,
    /// RoleBindings and ClusterRoleBindings.
    pub bindings: Vec<Value>,
    pub accounts: Vec<Value>,
    pub pods: Vec<Value>,
    pub policies: Vec<Value>,
}

pub(crate) fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

pub(crate) fn list<'a>(value: &'a Value, pointer: &str) -> &'a [Value] {
    value.pointer(pointer).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

/// Returns whether users' workloads belong in a namespace.
pub(crate) fn is_user_namespace(name: &str) -> bool {
    !matches!(name, "kube-system" | "kube-public" | "kube-node-lease")
}
