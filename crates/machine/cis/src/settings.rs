//! The settings that the benchmark asks about.

use std::path::PathBuf;

/// What is in effect in the examined process, with defaults applied. Those of the control plane are unused on a worker.
#[derive(Debug, Clone, Default)]
pub struct Settings {
    /// Whether the process runs a kubelet.
    pub has_node: bool,
    /// The node's name, if the user chose it.
    pub chosen_node_name: Option<String>,
    /// The port of the kubelet, if the user chose it.
    pub kubelet_port: Option<u16>,
    /// The kubelet's configuration file.
    pub kubelet_config: Option<PathBuf>,
    /// The directory of the kubelet's drop-in files.
    pub kubelet_config_dir: Option<PathBuf>,
    /// Every file that a setting names for reading, with the key of that setting.
    pub input_files: Vec<(String, PathBuf)>,
    /// How many finished pods are kept, unless that is the default. 0 or less keeps all.
    pub finished_pods_max: Option<i64>,
    /// Whether the controller runs that deletes them.
    pub collects_pods: bool,
    /// The limit of a pod's processes.
    pub pod_pids_max: Option<u64>,
    /// Whether containers without a seccomp profile get the default one.
    pub has_seccomp_default: bool,
    /// Where CNI plugins are configured, if the cluster uses any.
    pub cni_conf_dir: Option<PathBuf>,
    /// The port of the service proxy's metrics; 0 for none.
    pub proxy_metrics_port: u16,
    /// The port of the controllers' metrics; `None` if they run elsewhere.
    pub controllers_port: Option<u16>,
    /// The port of the scheduler's metrics; `None` if it runs elsewhere.
    pub scheduler_port: Option<u16>,
    /// The admission plugins that run.
    pub admission_plugins: Vec<String>,
    /// The EncryptionConfiguration.
    pub encryption_config: Option<PathBuf>,
    /// Whether there is a file of tokens.
    pub has_static_tokens: bool,
    /// Whether a CA was given for all kubelets.
    pub has_kubelet_ca: bool,
    /// The flag that configures an identity provider.
    pub identity_provider_flag: Option<&'static str>,
    /// The file that signs service account tokens, unless it is the cluster's own.
    pub signing_key: Option<String>,
    /// Whether pods' tokens stay valid after their expiry.
    pub extends_tokens: bool,
    /// The timeout of requests, if the user chose it.
    pub chosen_request_timeout: Option<String>,
    /// The file of the audit policy.
    pub audit_policy: Option<String>,
    /// The audit log, unless it is in the data directory.
    pub audit_log: Option<String>,
    /// How long rotated audit logs are kept; 0 for no limit.
    pub audit_days_max: u64,
    /// How many of them are kept; 0 for no limit.
    pub audit_files_max: u64,
    /// The size of each; 0 for no limit.
    pub audit_megabytes_max: u64,
}
