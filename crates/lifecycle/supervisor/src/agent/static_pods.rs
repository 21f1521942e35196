//! Chooses the directory of a node's static pods, and reports the manifests that wait in kubeadm's directory.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_api_types::k8s_openapi::api::core::v1::ObjectReference;
use coracle_client::EventRecorder;

use super::clients::Identity;
use super::{AgentConfig, AgentContext};

/// Where kubeadm's guides put static pods. It is not the default, because another cluster's control plane may be there.
const KUBEADM_DIRECTORY: &str = "/etc/kubernetes/manifests";
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const FILES_MAX: usize = 64;

/// Returns the directory whose manifests run.
pub(super) fn directory(config: &AgentConfig) -> PathBuf {
    config.options.node.kubelet.static_pod_dir.clone().unwrap_or_else(|| config.data_dir.manifests())
}

/// Logs a warning, and records an Event of the Node, for each file that appears in kubeadm's directory and does not run.
pub(super) fn report_ignored(context: &AgentContext<'_>) {
    let AgentContext { config, clients, scope, .. } = *context;
    // The added nodes of `up --nodes` see the files of the first one.
    if coracle_instance::names::cluster_of(&config.data_dir).is_some() {
        return;
    }

    let own = directory(config);
    let client = clients.client(Identity::Kubelet, "kubelet");
    let events = EventRecorder::new(&client, "kubelet", &config.settings.node_name);
    let name = Some(config.settings.node_name.clone());
    let node = ObjectReference { kind: Some("Node".to_owned()), name: name.clone(), uid: name, ..Default::default() };
    scope.spawn("ignored manifests", async move {
        let mut known = BTreeSet::new();
        loop {
            let found = coracle_tasks::blocking(|| ignored(Path::new(KUBEADM_DIRECTORY), &own));
            for file in found.difference(&known) {
                let message = format!(
                    "the static pods in {KUBEADM_DIRECTORY} do not run: move {file} to {}, or start with --pod-manifest-path {KUBEADM_DIRECTORY}",
                    own.display()
                );
                tracing::warn!("{message}");
                events.warning(&node, "StaticPodIgnored", &message);
            }
            known = found;
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    });
}

/// Returns the names of the manifests in `directory` that are not in the node's `own` directory too.
fn ignored(directory: &Path, own: &Path) -> BTreeSet<String> {
    let entries = directory.read_dir().into_iter().flatten().flatten().take(FILES_MAX);
    let names =
        entries.filter(|entry| entry.path() != own).map(|entry| entry.file_name().to_string_lossy().into_owned());
    // The kubelet skips hidden files, such as the `.kubelet-keep` of upstream's packages.
    names.filter(|name| !name.starts_with('.') && !own.join(name).exists()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_visible_files_that_do_not_run_are_reported() -> std::io::Result<()> {
        let directory = tempfile::tempdir()?;
        let missing = directory.path().join("missing");
        std::fs::write(directory.path().join(".kubelet-keep"), "")?;
        std::fs::write(directory.path().join("kube-vip.yaml"), "")?;

        assert_eq!(ignored(directory.path(), &missing), BTreeSet::from(["kube-vip.yaml".to_owned()]));
        assert!(ignored(directory.path(), directory.path()).is_empty());
        assert!(ignored(&missing, directory.path()).is_empty());
        Ok(())
    }
}
