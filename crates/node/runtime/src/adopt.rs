//! Recovery after a restart, which adopts running pods and removes partially created ones, and reset.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_cri::Result;
use coracle_host::cgroup::Cgroups;
use coracle_host::{fs as host_fs, mount, netns};
use coracle_tasks::Task;
use tokio::sync::mpsc;

use crate::client::ShimClient;
use crate::records::{Directories, Phase, RECORD_FILE, SOCKET_FILE, SandboxRecord, load};
use crate::runtime::{Container, Runtime, Sandbox, internal};
use crate::sandbox::{is_netns_name, network_request};
use crate::selinux::HeldLevel;
use crate::spec::{Call, Response};
use crate::{apparmor, propagation};

/// Suffix of the run directory of an abandoned sandbox.
const ABANDONED: &str = ".gone";
/// How long one shim that hangs delays the start of the node.
const ADOPTION_WAIT_MAX: Duration = Duration::from_secs(20);

/// Returns `NAMESPACE/NAME` of each running pod that this release would not adopt, because too old a release has started it.
/// `data_dir` is that of a [`crate::Config`], whose runtime may be running. Changes nothing.
#[must_use]
pub fn pods_too_old(data_dir: &Path) -> Vec<String> {
    let dirs = Directories { data: data_dir.to_owned(), run: PathBuf::new() };
    let entries = std::fs::read_dir(dirs.sandboxes()).into_iter().flatten().flatten();
    let records = entries.filter_map(|entry| load::<SandboxRecord>(&entry.path().join(RECORD_FILE)));
    records.filter(SandboxRecord::is_too_old).map(|record| record.pod_name()).collect()
}

/// Lists the network namespaces that have the `netns_prefix` of a [`crate::Config`].
fn netns_of(prefix: &str) -> impl Iterator<Item = PathBuf> + use<> {
    let prefix = prefix.to_owned();
    let entries = std::fs::read_dir(netns::NETNS_DIR).into_iter().flatten().flatten();
    let ours = move |entry: &std::fs::DirEntry| is_netns_name(&prefix, &entry.file_name().to_string_lossy());
    entries.filter(ours).map(|entry| entry.path())
}

/// Removes the processes, cgroups, network namespaces and mounts of a runtime whose data directory is gone.
/// `cgroup_root` contains all of its pods and shims. Returns what could not be removed.
#[must_use]
pub fn remove_leftovers(cgroup_root: &str, netns_prefix: &str, dirs: &[PathBuf]) -> Vec<String> {
    let mut leftovers = Vec::new();
    let group = Cgroups::discover().and_then(|groups| groups.group(cgroup_root)?.remove());
    leftovers.extend(group.err().map(|error| error.to_string()));
    for path in netns_of(netns_prefix) {
        leftovers.extend(netns::remove_at(&path).err().map(|error| error.to_string()));
    }
    leftovers.extend(apparmor::remove_default_profile(netns_prefix).err().map(|error| error.to_string()));
    for dir in dirs {
        leftovers.extend(propagation::restore(&dir.join("runtime")));
        match mount::umount_below(dir) {
            Ok(failed) => {
                leftovers.extend(failed.into_iter().map(|(path, error)| format!("{}: {error}", path.display())))
            }
            Err(error) => leftovers.push(error.to_string()),
        }
    }
    leftovers
}

impl Runtime {
    /// Loads the records and reconnects to the shims, without disturbing running containers.
    pub(crate) async fn adopt(self: &Arc<Self>) -> Result<()> {
        let instance = self.config.netns_prefix.clone();
        if let Err(error) = crate::runtime::blocking(move || apparmor::refresh_default_profile(&instance)).await {
            tracing::warn!(%error, "failed to update the AppArmor profile of running containers");
        }

        let containers = self.dirs.load_containers();
        let sandboxes = self.dirs.load_sandboxes();
        let live = sandboxes.iter().filter(|record| record.phase == Phase::Ready).filter_map(network_request);
        self.network.reconcile(&live.collect::<Vec<_>>()).await?;
        for record in containers {
            let mut run = self.dirs.run_state(&record.id);
            if run.started_at != 0 && run.finished_at == 0 && run.boot_id != self.boot_id {
                // The host has rebooted since.
                run.pid = 0;
            }
            self.state().containers.insert(record.id.clone(), Container::new(record, run));
        }
        for record in sandboxes {
            self.adopt_sandbox(record).await;
        }
        self.remove_stale_run_dirs().await;
        self.remove_stale_netns();
        self.drop_orphans().await;
        self.remove_unrecorded_containers().await;
        let runtime = self.clone();
        let collect = move || runtime.images.collect(|| runtime.layers_in_use()).map_err(internal);
        if let Err(error) = crate::runtime::blocking(collect).await {
            tracing::warn!(%error, "failed to remove unreferenced image layers");
        }
        Ok(())
    }

    async fn adopt_sandbox(self: &Arc<Self>, record: SandboxRecord) {
        let id = record.id.clone();
        if record.phase == Phase::Creating {
            self.abandon(&id).await;
            return self.clean_up_sandbox(&record, None).await;
        }
        let level = record.selinux.as_ref().map(|labels| (id.clone(), HeldLevel::of(&record.config, labels)));
        self.state().levels.extend(level);

        let shim = self.connect_shim(&id).ok();
        if shim.is_some() && record.is_too_old() {
            tracing::warn!(object = record.pod_name(), "restarting a pod whose release is too old to be adopted");
        }
        let was_ready = record.phase == Phase::Ready;
        let sandbox = Sandbox { record, shim: shim.clone(), lifecycle_lock: Arc::default() };
        self.state().sandboxes.insert(id.clone(), sandbox);
        match shim {
            Some(shim) if was_ready => {
                let runtime = self.clone();
                let sync = Task::finite("shim adoption", async move { runtime.sync_states(&id, &shim).await }).spawn();
                if tokio::time::timeout(ADOPTION_WAIT_MAX, sync).await.is_err() {
                    tracing::warn!("starting without the states of a shim that does not respond");
                }
            }
            _ => {
                if let Err(error) = self.stop_sandbox(&id).await {
                    tracing::warn!(object = id, %error, "failed to stop sandbox without a shim");
                }
                self.mark_containers_lost(&id).await;
            }
        }
    }

    /// Shuts down the shim of a sandbox that will never be used. The shim may still be starting. It checks its socket
    /// path after it starts listening, so it either exits because the directory was renamed or is reachable at the new
    /// path.
    async fn abandon(&self, id: &str) {
        let moved = self.dirs.run.join(format!("{id}{ABANDONED}"));
        if std::fs::rename(self.dirs.sandbox_run(id), &moved).is_err() {
            return;
        }
        let (sender, _events) = mpsc::unbounded_channel();
        if let Ok(shim) = ShimClient::connect(&moved.join(SOCKET_FILE), sender)
            && let Err(error) = shim.call_unit(Call::Shutdown).await
        {
            tracing::debug!(sandbox = id, %error, "shim did not respond to shutdown");
        }
        let cleared =
            mount::umount_below(&moved).map(drop).and_then(|()| host_fs::remove_all(&moved)).map_err(internal);
        if let Err(error) = cleared {
            tracing::warn!(object = id, %error, "failed to remove sandbox files");
        }
    }

    /// Removes run directories that have no sandbox record, as left by a crash.
    async fn remove_stale_run_dirs(&self) {
        for entry in std::fs::read_dir(&self.dirs.run).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let id = name.trim_end_matches(ABANDONED);
            if !self.state().sandboxes.contains_key(id) && crate::sandbox::is_id(id) {
                if id != name {
                    // An earlier process was killed while abandoning it.
                    drop(std::fs::rename(entry.path(), self.dirs.sandbox_run(id)));
                }
                self.abandon(id).await;
            }
        }
    }

    /// Removes network namespaces that have no sandbox record.
    fn remove_stale_netns(&self) {
        let known: Vec<_> = self.state().sandboxes.values().filter_map(|each| each.record.netns.clone()).collect();
        for path in netns_of(&self.config.netns_prefix).filter(|path| !known.contains(path)) {
            if let Err(error) = netns::remove_at(&path) {
                tracing::warn!(path = %path.display(), %error, "failed to remove stale network namespace");
            }
        }
    }

    /// Fetches the container states from a shim.
    pub(crate) async fn sync_states(&self, sandbox: &str, shim: &ShimClient) {
        match shim.call(Call::List).await {
            Ok(Response::States(states)) => {
                for (container, state) in states {
                    self.adopt_state(&container, state);
                }
            }
            other => tracing::warn!(object = sandbox, response = ?other, "failed to list containers of shim"),
        }
    }

    fn adopt_state(&self, container: &str, run: crate::spec::RunState) {
        if run.finished_at != 0 {
            self.container_exited(container, run);
        } else if let Some(container) = self.state().containers.get_mut(container)
            && container.run.finished_at == 0
        {
            // Another task may have handled the exit since the shim made its list.
            container.run = run;
        }
    }

    /// Removes containers whose sandbox is gone.
    async fn drop_orphans(self: &Arc<Self>) {
        let orphans = {
            let state = self.state();
            let lost = |container: &&Container| !state.sandboxes.contains_key(&container.record.sandbox_id);
            state.containers.values().filter(lost).map(|container| container.record.clone()).collect::<Vec<_>>()
        };
        for record in orphans {
            self.remove_container_files(&record.id, &record.cgroup);
            self.state().containers.remove(&record.id);
        }
    }

    /// Stops every pod and removes everything this runtime created on the host. Returns what could not be removed.
    pub async fn reset(self: &Arc<Self>) -> Vec<String> {
        let mut leftovers = Vec::new();
        let mut parents = std::collections::BTreeSet::new();
        let ids = self.state().sandboxes.keys().cloned().collect::<Vec<_>>();
        for id in ids {
            if let Ok(sandbox) = self.sandbox(&id)
                && !sandbox.record.config.linux.external_cgroup
            {
                parents.insert(sandbox.record.config.linux.cgroup_parent.clone());
            }
            if let Err(error) = self.remove_sandbox(&id).await {
                leftovers.push(format!("sandbox {id}: {error}"));
            }
        }
        let runtime = self.clone();
        let rest = coracle_tasks::spawn_blocking(move || runtime.remove_cgroups_and_dirs(parents)).await;
        leftovers.extend(rest.unwrap_or_else(|error| vec![error.to_string()]));
        leftovers
    }

    fn remove_cgroups_and_dirs(&self, parents: std::collections::BTreeSet<String>) -> Vec<String> {
        let mut leftovers = Vec::new();
        let mut cgroups = parents;
        cgroups.insert(self.config.shim_cgroup.clone());
        for path in cgroups {
            leftovers.extend(self.remove_cgroup(&path));
        }
        leftovers.extend(propagation::restore(&self.dirs.run));
        leftovers
            .extend(apparmor::remove_default_profile(&self.config.netns_prefix).err().map(|error| error.to_string()));
        for dir in [&self.dirs.run, &self.dirs.data, &self.config.data_dir] {
            match mount::umount_below(dir) {
                Ok(failed) => {
                    leftovers.extend(failed.into_iter().map(|(path, error)| format!("{}: {error}", path.display())))
                }
                Err(error) => leftovers.push(error.to_string()),
            }
            // The directory may be a disk of its own.
            let is_disk = || mount::is_mountpoint(dir).unwrap_or(false);
            leftovers.extend(host_fs::remove_all(dir).err().filter(|_| !is_disk()).map(|error| error.to_string()));
        }
        leftovers
    }

    /// Removes a cgroup and those of its ancestors that are then empty.
    fn remove_cgroup(&self, path: &str) -> Option<String> {
        let group = match self.cgroups.group(path) {
            Ok(group) => group,
            Err(error) => return Some(error.to_string()),
        };
        if let Err(error) = group.remove() {
            return Some(error.to_string());
        }
        let mut path = path.trim_end_matches('/');
        while let Some((parent, _)) = path.rsplit_once('/').filter(|(parent, _)| !parent.is_empty()) {
            path = parent;
            match self.cgroups.group(parent) {
                Ok(group) if group.remove_empty().is_none() => {}
                _ => break,
            }
        }
        None
    }
}
