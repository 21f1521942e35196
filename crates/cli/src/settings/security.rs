//! The settings that `doctor --security` judges.

use std::net::SocketAddr;
use std::path::PathBuf;

use coracle_supervisor::AuditLimits;

use super::layers::path_of_process;
use super::{Origin, Settings, Value};
use crate::config::keys::value_name;
use crate::config::paths;

const IDENTITY_PROVIDERS: [&str; 3] =
    ["oidc-issuer-url", "authentication-config", "authentication-token-webhook-config-file"];

impl Settings {
    /// Returns what the CIS benchmark asks about. `pid` is the process with these settings.
    pub fn for_benchmark(&self, pid: u32) -> coracle_cis::Settings {
        let given =
            |key: &str| self.entry(key).filter(|it| matches!(it.origin, Origin::Given(_)))?.texts.last().cloned();
        let path = |key: &str| Some(path_of_process(pid, &self.value(key).text()?));
        let port = |key: &str, off: &str| self.value(key).integer::<u16>().filter(|_| !self.value(off).is_on());
        let limit = |key: &str, default: u64| self.value(key).integer().unwrap_or(default);
        let audit =
            AuditLimits::defaults(given("audit-log-path").is_some() || self.entry("audit-log-maxage").is_some());
        let proxy_metrics = self.value("metrics-bind-address").to_string().parse::<SocketAddr>();
        coracle_cis::Settings {
            has_node: !self.value("no-node").is_on(),
            chosen_node_name: given("node-name"),
            kubelet_port: self.value("kubelet-port").integer(),
            kubelet_config: path("kubelet-config"),
            kubelet_config_dir: path("kubelet-config-dir"),
            input_files: self.input_files(pid),
            finished_pods_max: self.value("terminated-pod-gc-threshold").integer(),
            collects_pods: self.collects_pods(),
            has_seccomp_default: self.value("seccomp-default") == Value::Bool(true),
            pod_pids_max: self.value("pod-max-pids").integer().filter(|limit: &u64| *limit > 0),
            cni_conf_dir: path("cni-conf-dir"),
            proxy_metrics_port: proxy_metrics.map_or(0, |address| address.port()),
            controllers_port: port("controller-manager-secure-port", "no-controllers"),
            scheduler_port: port("scheduler-secure-port", "no-scheduler"),
            admission_plugins: self.admission_plugins(),
            encryption_config: path("encryption-provider-config"),
            has_static_tokens: given("token-auth-file").is_some(),
            has_kubelet_ca: given("kubelet-certificate-authority").is_some(),
            identity_provider_flag: IDENTITY_PROVIDERS.into_iter().find(|key| self.entry(key).is_some()),
            signing_key: given("service-account-signing-key-file"),
            extends_tokens: self.value("service-account-extend-token-expiration").is_on(),
            chosen_request_timeout: given("request-timeout"),
            audit_policy: given("audit-policy-file"),
            audit_log: given("audit-log-path"),
            audit_days_max: limit("audit-log-maxage", 0),
            audit_files_max: limit("audit-log-maxbackup", audit.files as u64),
            audit_megabytes_max: limit("audit-log-maxsize", audit.megabytes),
        }
    }

    /// Returns each file that a setting names for reading, with the key of that setting.
    fn input_files(&self, pid: u32) -> Vec<(String, PathBuf)> {
        let mut files = Vec::new();
        for entry in &self.entries {
            // The benchmark's modes are those of files.
            let Some(argument) =
                self.keys.find_input(&entry.key).filter(|it| !["DIR", "PATH"].contains(&value_name(it)))
            else {
                continue;
            };
            let named = entry.texts.iter().flat_map(|text| paths::find(argument, text));
            files.extend(named.map(|path| (entry.key.clone(), path_of_process(pid, path))));
        }
        files
    }

    fn collects_pods(&self) -> bool {
        let Some(entry) = self.entry("controllers") else { return true };
        let has = |name: &str| entry.texts.iter().flat_map(|text| text.split(',')).any(|given| given == name);
        let names = ["podgc", "pod-garbage-collector-controller"];
        names.into_iter().any(has) || (has("*") && !names.iter().any(|name| has(&format!("-{name}"))))
    }

    fn admission_plugins(&self) -> Vec<String> {
        if let Value::List(only) = self.value("admission-control") {
            return only;
        }
        let disabled = self.value("disable-admission-plugins");
        let defaults = coracle_apiserver::admission_plugins().filter(|(_, is_on)| *is_on);
        let mut plugins: Vec<String> = defaults.map(|(name, _)| name.to_owned()).collect();
        plugins.retain(|name| !disabled.items().contains(name));
        plugins.extend_from_slice(self.value("enable-admission-plugins").items());
        plugins
    }
}
