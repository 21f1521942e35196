//! Chooses the directory of a node's static pods.

use std::path::{Path, PathBuf};

use super::AgentConfig;

/// Where kubeadm's guides put static pods. It is not the default, because another cluster's control plane may be there.
const KUBEADM_DIRECTORY: &str = "/etc/kubernetes/manifests";

/// Returns the directory, and warns if the default leaves out manifests in kubeadm's directory.
pub(super) fn directory(config: &AgentConfig) -> PathBuf {
    if let Some(chosen) = &config.options.kubelet.static_pod_dir {
        return chosen.clone();
    }

    let own = config.data_dir.manifests();
    if has_manifests(Path::new(KUBEADM_DIRECTORY)) {
        tracing::warn!(
            "the static pods in {KUBEADM_DIRECTORY} do not run: move them to {}, or start with --pod-manifest-path",
            own.display()
        );
    }
    own
}

/// The kubelet skips hidden files, such as the `.kubelet-keep` of upstream's packages.
fn has_manifests(directory: &Path) -> bool {
    let Ok(entries) = directory.read_dir() else { return false };
    entries.flatten().any(|entry| !entry.file_name().to_string_lossy().starts_with('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_visible_files_are_manifests() -> std::io::Result<()> {
        let directory = tempfile::tempdir()?;
        assert!(!has_manifests(&directory.path().join("missing")));

        std::fs::write(directory.path().join(".kubelet-keep"), "")?;
        assert!(!has_manifests(directory.path()));

        std::fs::write(directory.path().join("kube-vip.yaml"), "")?;
        assert!(has_manifests(directory.path()));
        Ok(())
    }
}
