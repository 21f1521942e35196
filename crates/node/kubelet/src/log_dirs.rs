//! Layout of pod logs on the host, as log collectors expect it:
//!
//! - `<pods>/<namespace>_<pod>_<uid>/<container>/<restart count>.log`
//! - `<containers>/<pod>_<namespace>_<container>-<container id>.log`, a symlink to the former
//!
//! Another kubelet may write to the same directories. Each pod directory therefore holds a file that names its owner, and
//! garbage collection and `coracle reset` remove nothing else.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use coracle_api_types::Object;
use coracle_cri::{ContainerState, ContainerStatus};
use k8s_openapi::api::core::v1::Pod;
use rustix::fs::{CWD, RenameFlags, renameat_with};

const STANDARD_ROOT: &str = "/var/log";
const OWNER_FILE: &str = ".coracle";
/// Source: `NAME_MAX`; kubelet `logSymlink`.
const FILE_NAME_BYTES_MAX: usize = 255;
const LINK_SUFFIX: &str = ".log";

/// The directories that hold container logs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogDirs {
    /// `/var/log/pods`
    pub pods: PathBuf,
    /// `/var/log/containers`
    pub containers: PathBuf,
    /// A former location of `pods`, to which running containers may still write.
    pub former_pods: Option<PathBuf>,
    /// Identifies this cluster among those of the host.
    pub owner: String,
}

impl LogDirs {
    /// Returns the upstream locations.
    #[must_use]
    pub fn standard(owner: &str) -> Self {
        Self {
            pods: "/var/log/pods".into(),
            containers: "/var/log/containers".into(),
            former_pods: None,
            owner: owner.to_owned(),
        }
    }

    /// Returns the directory that stands in for `/var/log`: another one that holds `pods` and `containers`.
    fn own_root(&self) -> Option<&Path> {
        let is_laid_out = |root: &&Path| self.pods == root.join("pods") && self.containers == root.join("containers");
        self.pods.parent().filter(is_laid_out).filter(|root| *root != Path::new(STANDARD_ROOT))
    }

    /// Maps a pod's `hostPath` in `/var/log` to the directory that stands in for it.
    pub(crate) fn host_path(&self, path: &Path) -> PathBuf {
        match (self.own_root(), path.strip_prefix(STANDARD_ROOT)) {
            (Some(root), Ok(inner)) if !path.starts_with(root) => root.join(inner).components().collect(),
            _ => path.to_owned(),
        }
    }

    /// Returns what a link to `log` holds. A collector has the stand-in mounted elsewhere, so links in it are relative.
    fn link_target(&self, log: &Path) -> PathBuf {
        let inner = self.own_root().and_then(|root| log.strip_prefix(root).ok());
        inner.map_or_else(|| log.to_owned(), |inner| Path::new("..").join(inner))
    }

    /// Returns whether either directory holds something that no Coracle cluster wrote.
    #[must_use]
    pub fn has_foreign_logs(&self) -> bool {
        let is_marked = |dir: &Path| dir.join(OWNER_FILE).exists();
        let is_our_link = |link: &Path| linked_pod_dir(link).is_some_and(|dir| is_marked(&dir));
        entries(&self.pods).any(|dir| !is_marked(&dir)) || entries(&self.containers).any(|link| !is_our_link(&link))
    }

    /// Removes the logs of the owner's pods for whose UID `is_gone` is true. Returns the failures.
    pub fn remove_where(&self, is_gone: impl Fn(&str) -> bool) -> Vec<coracle_host::Error> {
        let owned = entries(&self.pods).filter(|dir| self.owns(dir));
        let all = owned.chain(self.former_pods.iter().flat_map(|former| entries(former)));
        let names = all.filter_map(|dir| dir.file_name()?.to_str().map(str::to_owned));
        let gone: Vec<String> = names.filter(|name| name.rsplit('_').next().is_some_and(&is_gone)).collect();
        gone.iter().filter_map(|name| self.remove_named(name).err()).collect()
    }

    fn owns(&self, dir: &Path) -> bool {
        std::fs::read(dir.join(OWNER_FILE)).is_ok_and(|owner| owner == self.owner.as_bytes())
    }

    /// Creates the directories and moves existing logs over from the former location.
    pub(crate) fn prepare(&self) -> io::Result<()> {
        std::fs::create_dir_all(&self.pods)?;
        std::fs::create_dir_all(&self.containers)?;
        for dir in self.former_pods.iter().flat_map(|former| entries(former)).filter(|dir| is_real_dir(dir)) {
            if let Err(error) = self.take_over(&dir) {
                // Typically another file system. The pod keeps logging where it is.
                tracing::info!(%error, path = %dir.display(), "failed to move pod logs");
            }
        }
        Ok(())
    }

    /// Atomically swaps `dir` with a symlink to its new location, so the paths that shims recorded stay valid.
    fn take_over(&self, dir: &Path) -> io::Result<()> {
        let target = self.pods.join(dir.file_name().unwrap_or_default());
        std::fs::write(dir.join(OWNER_FILE), &self.owner)?;
        // Left by an attempt that was interrupted.
        if std::fs::read_link(&target).is_ok_and(|link| link == target) {
            std::fs::remove_file(&target)?;
        }
        std::os::unix::fs::symlink(&target, &target)?;
        renameat_with(CWD, dir, CWD, &target, RenameFlags::EXCHANGE).or_else(|error| {
            std::fs::remove_file(&target)?;
            Err(error.into())
        })
    }

    pub(crate) fn pod_dir(&self, pod: &Pod) -> PathBuf {
        let name = dir_name(pod);
        let former = self.former_pods.as_ref().map(|former| former.join(&name));
        former.filter(|dir| is_real_dir(dir)).unwrap_or_else(|| self.pods.join(name))
    }

    pub(crate) fn create_pod_dir(&self, pod: &Pod) -> io::Result<()> {
        let dir = self.pod_dir(pod);
        std::fs::create_dir_all(&dir)?;
        std::fs::write(dir.join(OWNER_FILE), &self.owner)
    }

    pub(crate) fn remove_pod(&self, pod: &Pod) -> coracle_host::Result<()> {
        self.remove_named(&dir_name(pod))
    }

    fn remove_named(&self, name: &str) -> coracle_host::Result<()> {
        let dirs: Vec<PathBuf> = self.former_pods.iter().chain([&self.pods]).map(|parent| parent.join(name)).collect();
        for link in entries(&self.containers) {
            if linked_pod_dir(&link).is_some_and(|dir| dirs.contains(&dir)) {
                coracle_host::fs::remove_all(&link)?;
            }
        }
        dirs.iter().try_for_each(|dir| coracle_host::fs::remove_all(dir))
    }
}

/// The symlinks of one pod's containers, by container ID.
#[derive(Debug, Default)]
pub(crate) struct LogLinks(BTreeMap<String, PathBuf>);

impl LogLinks {
    /// Returns whether [`Self::sync`] has anything to do.
    pub(crate) fn is_outdated(&self, containers: &[ContainerStatus]) -> bool {
        let mut started = containers.iter().filter(|container| container.state != ContainerState::Created);
        started.clone().count() != self.0.len() || started.any(|container| !self.0.contains_key(&container.id))
    }

    /// Links the logs of containers that have started, and unlinks those of removed containers.
    pub(crate) fn sync(&mut self, dirs: &LogDirs, pod: &Pod, containers: &[ContainerStatus]) {
        self.0.retain(|id, link| {
            let exists = containers.iter().any(|container| container.id == *id);
            if !exists {
                // A link that stays is removed with the pod.
                let _ = std::fs::remove_file(link);
            }
            exists
        });
        for container in containers.iter().filter(|container| container.state != ContainerState::Created) {
            if self.0.contains_key(&container.id) {
                continue;
            }
            let name = &container.metadata.name;
            let link = dirs.containers.join(link_name(pod, name, &container.id));
            let log = dirs.pod_dir(pod).join(name).join(format!("{}.log", container.metadata.attempt));
            if log.exists()
                && let Err(error) = std::os::unix::fs::symlink(dirs.link_target(&log), &link)
                && error.kind() != io::ErrorKind::AlreadyExists
            {
                tracing::warn!(%error, path = %link.display(), "failed to link a container log");
            }
            self.0.insert(container.id.clone(), link);
        }
    }
}

/// Source: kubelet `BuildPodLogsDirectory`.
fn dir_name(pod: &Pod) -> String {
    format!("{}_{}_{}", pod.namespace(), pod.name(), pod.uid())
}

/// Source: kubelet `logSymlink`.
fn link_name(pod: &Pod, container: &str, id: &str) -> String {
    let mut name = format!("{}_{}_{container}-{id}", pod.name(), pod.namespace());
    // Object names are ASCII.
    name.truncate(FILE_NAME_BYTES_MAX - LINK_SUFFIX.len());
    name + LINK_SUFFIX
}

fn linked_pod_dir(link: &Path) -> Option<PathBuf> {
    let target = std::fs::read_link(link).ok()?;
    let dir = target.parent()?.parent()?;
    match dir.strip_prefix("..") {
        Ok(inner) => Some(link.parent()?.parent()?.join(inner)),
        Err(_) => Some(dir.to_owned()),
    }
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn is_real_dir(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dirs(root: &Path) -> LogDirs {
        let former_pods = Some(root.join("former"));
        LogDirs { pods: root.join("pods"), containers: root.join("containers"), former_pods, owner: "ours".to_owned() }
    }

    fn pod(name: &str) -> Pod {
        let metadata = coracle_json::json!({"name": name, "namespace": "ns", "uid": "uid"});
        coracle_json::from_value(coracle_json::json!({"metadata": metadata})).expect("pod")
    }

    fn write(path: &Path) {
        std::fs::create_dir_all(path.parent().expect("parent")).expect("directory");
        std::fs::write(path, "line").expect("write");
    }

    #[test]
    fn former_logs_move_and_their_paths_stay_valid() {
        let root = tempfile::tempdir().expect("directory");
        let dirs = dirs(root.path());
        let old_path = root.path().join("former/ns_web_uid/main/0.log");
        write(&old_path);
        assert_eq!(dirs.pod_dir(&pod("web")), root.path().join("former/ns_web_uid"));
        for _ in 0..2 {
            dirs.prepare().expect("prepare");
        }
        let moved = dirs.pod_dir(&pod("web"));
        assert!(moved.starts_with(&dirs.pods) && is_real_dir(&moved) && moved.join("main/0.log").exists());
        assert!(old_path.exists() && !dirs.has_foreign_logs());
        dirs.remove_pod(&pod("web")).expect("remove");
        assert_eq!(entries(&dirs.pods).chain(entries(&root.path().join("former"))).count(), 0);
    }

    #[test]
    fn garbage_collection_spares_foreign_logs() {
        let root = tempfile::tempdir().expect("directory");
        let dirs = dirs(root.path());
        dirs.prepare().expect("prepare");
        dirs.create_pod_dir(&pod("web")).expect("create");
        for name in ["web", "foreign"] {
            let log = dirs.pod_dir(&pod(name)).join("main/0.log");
            write(&log);
            std::os::unix::fs::symlink(log, dirs.containers.join(name)).expect("link");
        }
        assert!(dirs.has_foreign_logs());
        assert!(dirs.remove_where(|_| false).is_empty() && dirs.containers.join("web").exists());
        assert!(dirs.remove_where(|uid| uid == "uid").is_empty());
        let left: Vec<_> = entries(&dirs.pods).chain(entries(&dirs.containers)).collect();
        assert_eq!(left, [dirs.pods.join("ns_foreign_uid"), dirs.containers.join("foreign")]);
    }

    #[test]
    fn another_root_stands_in_for_var_log() {
        let root = tempfile::tempdir().expect("directory");
        let dirs = dirs(root.path());
        let web = pod("web");
        let mapped = ["/var/log", "/var/log/pods/", "/var/logs"].map(|path| dirs.host_path(Path::new(path)));
        assert_eq!(mapped, [root.path(), dirs.pods.as_path(), Path::new("/var/logs")]);
        assert_eq!(LogDirs::standard("ours").host_path(Path::new("/var/log/a")), Path::new("/var/log/a"));

        dirs.prepare().expect("prepare");
        let log = dirs.pod_dir(&web).join("main/0.log");
        let link = dirs.containers.join("web");
        write(&log);
        assert_eq!(dirs.link_target(&log), Path::new("../pods/ns_web_uid/main/0.log"));
        std::os::unix::fs::symlink(dirs.link_target(&log), &link).expect("link");
        dirs.remove_pod(&web).expect("remove");
        assert!(!link.is_symlink());
    }

    #[test]
    fn link_names_fit_the_file_system() {
        assert_eq!(link_name(&pod("web"), "main", "abc"), "web_ns_main-abc.log");
        assert_eq!(link_name(&pod(&"p".repeat(253)), "main", "abc").len(), FILE_NAME_BYTES_MAX);
    }
}
