//! After a restart: what runs is adopted, what was left half made is cleared away. And the reverse: reset.

use std::path::PathBuf;
use std::sync::Arc;

use coracle_cri::Result;
use coracle_host::cgroup::Cgroups;
use coracle_host::{fs as host_fs, mount, netns};
use tokio::sync::mpsc;

use crate::client::ShimClient;
use crate::records::{Phase, SOCKET_FILE, SandboxRecord};
use crate::runtime::{Container, Runtime, Sandbox, internal};
use crate::sandbox::{is_netns_name, network_request};
use crate::spec::{Answer, Call};
use crate::{apparmor, propagation};

/// Ends the names of folders of sandboxes that are given up.
const ABANDONED: &str = ".gone";

/// The network namespaces whose names begin with a prefix of [`crate::Config`].
fn netns_of(prefix: &str) -> impl Iterator<Item = PathBuf> + use<> {
    let prefix = prefix.to_owned();
    let entries = std::fs::read_dir(netns::NETNS_DIR).into_iter().flatten().flatten();
    let ours = move |entry: &std::fs::DirEntry| is_netns_name(&prefix, &entry.file_name().to_string_lossy());
    entries.filter(ours).map(|entry| entry.path())
}

/// Removes what a runtime left on the machine whose data folder is gone: processes, control groups, network
/// namespaces, mounts and the folder of the moment. `cgroup_root` holds everything of its pods and shims. Returns what
/// could not be removed.
#[must_use]
pub fn remove_traces(cgroup_root: &str, netns_prefix: &str, folders: &[PathBuf]) -> Vec<String> {
    let mut left = Vec::new();
    let group = Cgroups::discover().and_then(|groups| groups.group(cgroup_root)?.remove());
    left.extend(group.err().map(|error| error.to_string()));
    for path in netns_of(netns_prefix) {
        left.extend(netns::remove_at(&path).err().map(|error| error.to_string()));
    }
    left.extend(apparmor::remove_default_profile(netns_prefix).err().map(|error| error.to_string()));
    for folder in folders {
        left.extend(propagation::restore(&folder.join("runtime")));
        match mount::umount_below(folder) {
            Ok(failed) => left.extend(failed.into_iter().map(|(path, error)| format!("{}: {error}", path.display()))),
            Err(error) => left.push(error.to_string()),
        }
    }
    left
}

impl Runtime {
    /// Reads the records and finds the shims. Nothing that runs is disturbed.
    pub(crate) async fn adopt(self: &Arc<Self>) -> Result<()> {
        let (containers, sandboxes) = (self.folders.load_containers(), self.folders.load_sandboxes());
        let live = sandboxes.iter().filter(|record| record.phase == Phase::Ready).filter_map(network_request);
        self.network.reconcile(&live.collect::<Vec<_>>()).await?;
        for record in containers {
            let mut run = self.folders.run_state(&record.id);
            if run.started_at != 0 && run.finished_at == 0 && run.boot_id != self.boot_id {
                // It ended with the machine.
                run.pid = 0;
            }
            self.state().containers.insert(record.id.clone(), Container::new(record, run));
        }
        for record in sandboxes {
            self.adopt_sandbox(record).await;
        }
        self.clear_run_folders().await;
        self.clear_netns();
        self.drop_orphans().await;
        let runtime = self.clone();
        crate::runtime::blocking(move || runtime.images.collect(|| runtime.layers_in_use()).map_err(internal).map(drop))
            .await
    }

    async fn adopt_sandbox(self: &Arc<Self>, record: SandboxRecord) {
        let id = record.id.clone();
        if record.phase == Phase::Creating {
            self.abandon(&id).await;
            return self.clear_sandbox(&record, None).await;
        }
        let shim = self.connect_shim(&id).ok();
        let was_ready = record.phase == Phase::Ready;
        let sandbox = Sandbox { record, shim: shim.clone(), turn: Arc::default() };
        self.state().sandboxes.insert(id.clone(), sandbox);
        match shim {
            Some(shim) if was_ready => self.learn_states(&id, &shim).await,
            _ => {
                if let Err(error) = self.stop_sandbox(&id).await {
                    tracing::warn!(sandbox = id, %error, "a sandbox without a shim cannot be stopped");
                }
                self.lose_containers(&id).await;
            }
        }
    }

    /// Ends the shim of a sandbox that nobody will use. It may be starting just now: it looks for its socket at the
    /// usual place when it listens, so that it ends by itself when the folder has moved before, and is found else.
    async fn abandon(&self, id: &str) {
        let moved = self.folders.run.join(format!("{id}{ABANDONED}"));
        if std::fs::rename(self.folders.sandbox_run(id), &moved).is_err() {
            return;
        }
        let (sender, _news) = mpsc::unbounded_channel();
        if let Ok(shim) = ShimClient::connect(&moved.join(SOCKET_FILE), sender)
            && let Err(error) = shim.order(Call::Shutdown).await
        {
            tracing::debug!(sandbox = id, %error, "a shim did not answer to its end");
        }
        let cleared =
            mount::umount_below(&moved).map(drop).and_then(|()| host_fs::remove_all(&moved)).map_err(internal);
        if let Err(error) = cleared {
            tracing::warn!(sandbox = id, %error, "what is left of a sandbox cannot be removed");
        }
    }

    /// What a crash left in the folders of the moment of sandboxes that have no record.
    async fn clear_run_folders(&self) {
        for entry in std::fs::read_dir(&self.folders.run).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let id = name.trim_end_matches(ABANDONED);
            if !self.state().sandboxes.contains_key(id) && crate::sandbox::is_id(id) {
                if id != name {
                    // Given up by one that was killed while it did so.
                    drop(std::fs::rename(entry.path(), self.folders.sandbox_run(id)));
                }
                self.abandon(id).await;
            }
        }
    }

    /// Network namespaces of sandboxes that have no record.
    fn clear_netns(&self) {
        let known: Vec<_> = self.state().sandboxes.values().filter_map(|each| each.record.netns.clone()).collect();
        for path in netns_of(&self.config.netns_prefix).filter(|path| !known.contains(path)) {
            if let Err(error) = netns::remove_at(&path) {
                tracing::warn!(path = %path.display(), %error, "a network namespace without a sandbox stays");
            }
        }
    }

    /// Hears from a shim how its containers are.
    pub(crate) async fn learn_states(&self, sandbox: &str, shim: &ShimClient) {
        match shim.call(Call::List).await {
            Ok(Answer::States(states)) => {
                for (container, state) in states {
                    self.adopt_state(&container, state);
                }
            }
            other => tracing::warn!(sandbox, answer = ?other, "a shim does not list its containers"),
        }
    }

    fn adopt_state(&self, container: &str, run: crate::spec::RunState) {
        if run.finished_at != 0 {
            self.container_exited(container, run);
        } else if let Some(container) = self.state().containers.get_mut(container) {
            container.run = run;
        }
    }

    /// Containers whose sandbox is gone.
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

    /// Stops every pod and removes all that this runtime made on the machine. Returns what could not be removed.
    pub async fn reset(self: &Arc<Self>) -> Vec<String> {
        let mut left = Vec::new();
        let mut parents = std::collections::BTreeSet::new();
        let ids = self.state().sandboxes.keys().cloned().collect::<Vec<_>>();
        for id in ids {
            if let Ok(sandbox) = self.sandbox(&id) {
                parents.insert(sandbox.record.config.linux.cgroup_parent.clone());
            }
            if let Err(error) = self.remove_sandbox(&id).await {
                left.push(format!("sandbox {id}: {error}"));
            }
        }
        let runtime = self.clone();
        let rest = tokio::task::spawn_blocking(move || runtime.remove_rest(parents)).await;
        left.extend(rest.unwrap_or_else(|error| vec![error.to_string()]));
        left
    }

    fn remove_rest(&self, parents: std::collections::BTreeSet<String>) -> Vec<String> {
        let mut left = Vec::new();
        let mut cgroups = parents;
        cgroups.insert(self.config.shim_cgroup.clone());
        for path in cgroups {
            left.extend(self.remove_cgroup(&path));
        }
        left.extend(propagation::restore(&self.folders.run));
        left.extend(apparmor::remove_default_profile(&self.config.netns_prefix).err().map(|error| error.to_string()));
        for folder in [&self.folders.run, &self.folders.data, &self.config.data_dir] {
            match mount::umount_below(folder) {
                Ok(failed) => {
                    left.extend(failed.into_iter().map(|(path, error)| format!("{}: {error}", path.display())))
                }
                Err(error) => left.push(error.to_string()),
            }
            left.extend(host_fs::remove_all(folder).err().map(|error| error.to_string()));
        }
        left
    }

    /// Removes a cgroup, and its parents as long as nothing else is in them.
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
