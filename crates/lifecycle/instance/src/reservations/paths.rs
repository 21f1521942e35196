//! Ownership of `/var/lib/kubelet`, `/var/log/pods` and `/var/log/containers`.
//!
//! The kubelet's root always lives in the data directory. `/var/lib/kubelet` is a symlink to it, or a bind mount of it if an
//! empty directory was already there. Logs are real files in `/var/log`, and `/var/log/.coracle` names their owner.
//! Callers hold [`HostPaths::lock`].

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Result;
use coracle_bootstrap::DataDir;
use coracle_host::mount;
use coracle_kubelet::LogDirs;
use serde::{Deserialize, Serialize};

use super::{Logs, kubelet_dir};

/// Content of `/var/log/.coracle`.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct LogClaim {
    /// Instance and data directory. `None` after `reset --keep-data`.
    owner: Option<(String, PathBuf)>,
    /// Whether Coracle created `pods` and `containers`, and so may remove them.
    created: [bool; 2],
}

pub(super) struct HostPaths {
    pub kubelet_root: PathBuf,
    log_root: PathBuf,
}

impl HostPaths {
    pub fn standard() -> Self {
        Self { kubelet_root: "/var/lib/kubelet".into(), log_root: "/var/log".into() }
    }

    pub async fn lock(&self) -> Option<File> {
        super::lock_dir(self.kubelet_root.parent()?).await
    }

    /// Returns the instances and data directories of the clusters that hold a path.
    pub fn owners(&self) -> Vec<(String, PathBuf)> {
        let root =
            self.root_owner().map(|data_dir| (crate::instance_name(data_dir.root()), data_dir.root().to_owned()));
        let mut owners: Vec<_> = self.log_claim().and_then(|claim| claim.owner).into_iter().chain(root).collect();
        owners.dedup_by(|a, b| a.1 == b.1);
        owners
    }

    /// Returns the cluster that the symlink points into.
    fn root_owner(&self) -> Option<DataDir> {
        let link = std::fs::read_link(&self.kubelet_root).ok()?;
        // Releases up to 0.8.0 made an absolute link.
        let target =
            link.strip_prefix(self.way_to_root()).map_or_else(|_| link.clone(), |rest| Path::new("/").join(rest));
        let data_dir = DataDir::new(target.parent()?.parent()?);
        (target.is_absolute() && kubelet_dir(&data_dir) == target).then_some(data_dir)
    }

    /// Returns `../..`, or whatever leads from the symlink to `/`. Unlike an absolute link, one that begins so also works in a
    /// pod that has mounted the host's root at `/host`.
    fn way_to_root(&self) -> PathBuf {
        let dir = self.kubelet_root.parent().and_then(|dir| dir.canonicalize().ok()).unwrap_or_default();
        dir.components().skip(1).map(|_| "..").collect()
    }

    /// Returns whether something other than Coracle's symlink or an empty directory is there.
    pub fn has_foreign_root(&self) -> bool {
        match self.kubelet_root.symlink_metadata() {
            Ok(metadata) if metadata.is_dir() => !is_empty(&self.kubelet_root),
            Ok(_) => self.root_owner().is_none(),
            Err(_) => false,
        }
    }

    /// Returns whether `data_dir`'s cluster may use the kubelet's root.
    pub fn claim_root(&self, data_dir: &DataDir) -> bool {
        let target = kubelet_dir(data_dir);
        if is_same_file(&self.kubelet_root, &target) {
            return true;
        }
        let linked = match self.root_owner() {
            Some(owner) if owner == *data_dir => return true,
            Some(owner) if owner.exists() || kubelet_dir(&owner).exists() => return false,
            // Its cluster was deleted or moved.
            Some(_) => std::fs::remove_file(&self.kubelet_root),
            None if self.has_foreign_root() => return false,
            // An empty directory records no owner until it is mounted over, so it goes with the logs.
            None if self.kubelet_root.is_dir() => {
                let is_other = |path: &Path| path != data_dir.root() && DataDir::new(path).exists();
                return !self.owners().iter().any(|(_, path)| is_other(path));
            }
            None => Ok(()),
        };
        let link = self.way_to_root().join(target.strip_prefix("/").unwrap_or(&target));
        let linked = linked.and_then(|()| std::os::unix::fs::symlink(link, &self.kubelet_root));
        linked.inspect_err(|error| tracing::warn!(%error, "failed to create {}", self.kubelet_root.display())).is_ok()
    }

    /// Bind-mounts the kubelet's root over the empty directory, as a peer so that volume mounts propagate.
    pub fn mount_root(&self, data_dir: &DataDir) -> Result<()> {
        let source = kubelet_dir(data_dir);
        if is_same_file(&self.kubelet_root, &source) {
            return Ok(());
        }
        if !is_empty(&self.kubelet_root) {
            tracing::warn!("{} was taken during the start; using {}", self.kubelet_root.display(), source.display());
            return Ok(());
        }
        mount::make_shared(&source)?;
        Ok(mount::bind(&source, &self.kubelet_root, mount::BindOptions { recursive: true, ..Default::default() })?)
    }

    pub fn shared_logs(&self, data_dir: &DataDir, instance: &str) -> LogDirs {
        let former_pods = Some(super::private_logs(data_dir, instance).pods);
        LogDirs { former_pods, ..self.logs_of(instance) }
    }

    fn logs_of(&self, instance: &str) -> LogDirs {
        let pods = self.log_root.join("pods");
        let containers = self.log_root.join("containers");
        LogDirs { pods, containers, former_pods: None, owner: instance.to_owned() }
    }

    fn log_claim_file(&self) -> PathBuf {
        self.log_root.join(".coracle")
    }

    fn log_claim(&self) -> Option<LogClaim> {
        coracle_json::from_slice(&std::fs::read(self.log_claim_file()).ok()?).ok()
    }

    fn write_log_claim(&self, claim: &LogClaim) -> Result<()> {
        std::fs::create_dir_all(&self.log_root)?;
        Ok(coracle_host::fs::replace(&self.log_claim_file(), &coracle_json::to_vec(claim)?, true)?)
    }

    /// Returns whether `data_dir`'s cluster may use the log directories.
    pub fn claim_logs(&self, data_dir: &DataDir, instance: &str) -> bool {
        let logs = self.logs_of(instance);
        let found = self.log_claim().unwrap_or_default();
        match &found.owner {
            Some((owner, _)) if owner == instance => {}
            Some((_, path)) if DataDir::new(path).exists() => return false,
            _ if logs.has_foreign_logs() => return false,
            // A kubelet without pods, whose garbage collector would delete our logs.
            _ if logs.pods.exists()
                && self.has_foreign_root()
                && !is_same_file(&self.kubelet_root, &kubelet_dir(data_dir)) =>
            {
                return false;
            }
            _ => {}
        }
        let created = [found.created[0] || !logs.pods.exists(), found.created[1] || !logs.containers.exists()];
        let claim = LogClaim { owner: Some((instance.to_owned(), data_dir.root().to_owned())), created };
        if claim == found {
            return true;
        }
        if let Some((deleted, _)) = found.owner.filter(|(owner, _)| owner != instance) {
            for error in self.logs_of(&deleted).remove_where(|_| true) {
                tracing::warn!(%error, "failed to remove the logs of a deleted cluster");
            }
        }
        let written = self.write_log_claim(&claim);
        written.inspect_err(|error| tracing::warn!("failed to claim {}: {error:#}", logs.pods.display())).is_ok()
    }

    /// Returns what could not be removed.
    pub fn release(&self, data_dir: Option<&DataDir>, instance: &str, logs: Logs) -> Vec<String> {
        let mut errors: Vec<anyhow::Error> =
            data_dir.and_then(|data_dir| self.release_root(data_dir).err()).into_iter().collect();
        if logs == Logs::Remove {
            errors.extend(self.logs_of(instance).remove_where(|_| true).into_iter().map(Into::into));
        }
        errors.extend(self.release_logs(instance, logs).err());
        errors.iter().map(|error| format!("{error:#}")).collect()
    }

    fn release_root(&self, data_dir: &DataDir) -> Result<()> {
        let leads_here = is_same_file(&self.kubelet_root, &kubelet_dir(data_dir));
        match self.root_owner() {
            Some(owner) if owner == *data_dir || leads_here => coracle_host::fs::remove_all(&self.kubelet_root)?,
            None if leads_here && !self.kubelet_root.is_symlink() && !kubelet_dir(data_dir).is_symlink() => {
                mount::umount_detach(&self.kubelet_root)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn release_logs(&self, instance: &str, logs: Logs) -> Result<()> {
        let is_not_taken = |claim: &LogClaim| claim.owner.as_ref().is_none_or(|(owner, _)| owner == instance);
        let Some(claim) = self.log_claim().filter(is_not_taken) else { return Ok(()) };
        if logs == Logs::Keep {
            return self.write_log_claim(&LogClaim { owner: None, ..claim });
        }
        let dirs = self.logs_of(instance);
        for (dir, created) in [dirs.pods, dirs.containers].iter().zip(claim.created) {
            if created {
                // Fails if others have put something there, which then stays.
                let _ = std::fs::remove_dir(dir);
            }
        }
        Ok(coracle_host::fs::remove_all(&self.log_claim_file())?)
    }
}

fn is_empty(dir: &Path) -> bool {
    std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none())
}

fn is_same_file(a: &Path, b: &Path) -> bool {
    let id = |path: &Path| path.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()));
    id(a).is_some_and(|a| Some(a) == id(b))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(root: &Path) -> HostPaths {
        HostPaths { kubelet_root: root.join("kubelet"), log_root: root.join("log") }
    }

    fn cluster(root: &Path, name: &str) -> DataDir {
        let data_dir = DataDir::new(&root.join(name));
        std::fs::create_dir(data_dir.root()).expect("directory");
        std::fs::write(data_dir.settings(), "").expect("write");
        data_dir
    }

    #[test]
    fn paths_belong_to_one_cluster_until_it_is_gone() {
        let root = tempfile::tempdir().expect("directory");
        let host = host(root.path());
        let [first, second, third] = ["first", "second", "third"].map(|name| cluster(root.path(), name));
        let claim = |data_dir, instance| (host.claim_root(data_dir), host.claim_logs(data_dir, instance));
        assert_eq!([claim(&first, "1"), claim(&second, "2")], [(true, true), (false, false)]);
        assert!(host.release(Some(&second), "2", Logs::Remove).is_empty());
        assert_eq!([claim(&second, "2"), claim(&first, "1")], [(false, false), (true, true)]);

        std::fs::remove_dir_all(first.root()).expect("remove");
        assert_eq!(claim(&second, "2"), (true, true), "the owner's data directory is deleted");
        std::fs::create_dir(root.path().join("log/pods")).expect("directory");
        assert!(host.release(Some(&second), "2", Logs::Keep).is_empty());
        assert_eq!(claim(&third, "3"), (true, true), "the owner has released them");
        assert!(host.release(Some(&third), "3", Logs::Remove).is_empty());
        assert!(is_empty(&host.log_root) && !host.kubelet_root.is_symlink());
    }

    #[test]
    fn an_absolute_link_of_release_0_8_keeps_its_owner() {
        let root = tempfile::tempdir().expect("directory");
        let host = host(root.path());
        let data_dir = cluster(root.path(), "data");
        std::os::unix::fs::symlink(kubelet_dir(&data_dir), &host.kubelet_root).expect("link");
        assert_eq!(host.root_owner(), Some(data_dir));
    }

    #[test]
    fn paths_of_another_kubelet_are_left_alone() {
        let root = tempfile::tempdir().expect("directory");
        let host = host(root.path());
        let data_dir = cluster(root.path(), "data");
        let foreign = [host.kubelet_root.join("pki"), host.log_root.join("pods")];
        for dir in &foreign {
            std::fs::create_dir_all(dir).expect("directory");
        }
        assert!(!host.claim_root(&data_dir) && !host.claim_logs(&data_dir, "1"));
        assert!(host.release(Some(&data_dir), "1", Logs::Remove).is_empty());
        assert!(foreign.iter().all(|dir| dir.exists()));
    }
}
