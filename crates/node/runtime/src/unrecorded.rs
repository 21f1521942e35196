//! Removes containers whose record is damaged or missing.
//!
//! The kubelet cannot see such a container and starts another in its place, on the same volumes. So its processes must
//! be gone before the runtime serves its first request.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_cri::Result;
use coracle_host::fs as host_fs;

use crate::client::ShimClient;
use crate::records::load;
use crate::runtime::{Runtime, blocking, internal};
use crate::sandbox::is_id;
use crate::spec::{Call, ContainerSpec, Response, SPEC_FILE};

/// How long to wait for a shim to reap killed containers. A process that takes longer is blocked in the kernel, and
/// runs none of its own code again.
const REAP_WAIT_MAX: Duration = Duration::from_secs(10);
const REAP_POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Runtime {
    /// Kills and removes every container that a shim, a sandbox's cgroup or a directory has, but no record describes.
    /// No container may be created meanwhile.
    pub(crate) async fn remove_unrecorded_containers(self: &Arc<Self>) {
        let sandboxes: Vec<_> = self.state().sandboxes.values().cloned().collect();
        let mut parents = BTreeSet::new();
        for sandbox in sandboxes {
            if let Some(shim) = &sandbox.shim
                && let Err(error) = self.remove_unrecorded_from_shim(shim).await
            {
                tracing::warn!(object = sandbox.record.id, %error, "failed to stop containers without a record");
            }
            parents.insert(sandbox.record.config.linux.cgroup_parent.trim_end_matches('/').to_owned());
        }
        let runtime = self.clone();
        let removed = blocking(move || {
            runtime.remove_unrecorded_files(&parents);
            Ok(())
        });
        if let Err(error) = removed.await {
            tracing::warn!(%error, "failed to remove containers without a record");
        }
    }

    fn is_recorded(&self, id: &str) -> bool {
        let state = self.state();
        state.containers.contains_key(id) || state.sandboxes.contains_key(id)
    }

    /// Polls, because exits are announced only for containers with a record.
    async fn remove_unrecorded_from_shim(&self, shim: &ShimClient) -> Result<()> {
        let deadline = Instant::now() + REAP_WAIT_MAX;
        let mut killed = BTreeSet::new();
        loop {
            let Response::States(mut states) = shim.call(Call::List).await? else {
                return Err(internal("unexpected response from the shim"));
            };
            states.retain(|(id, _)| !self.is_recorded(id));
            let Some((first, _)) = states.first() else { return Ok(()) };
            if Instant::now() > deadline {
                return Err(internal(format!("container {first:?} has not exited")));
            }
            for (container, state) in states {
                if state.finished_at != 0 {
                    shim.call_unit(Call::Forget { container }).await?;
                } else if killed.insert(container.clone()) {
                    tracing::warn!(object = container, "killing a container whose record is damaged or missing");
                    shim.call_unit(Call::Kill { container, signal: libc::SIGKILL, all: true }).await?;
                }
            }
            tokio::time::sleep(REAP_POLL_INTERVAL).await;
        }
    }

    /// Removing a cgroup kills its processes and waits for them. `parents` are the cgroups of the sandboxes.
    fn remove_unrecorded_files(&self, parents: &BTreeSet<String>) {
        for parent in parents {
            let Ok(group) = self.cgroups.group(parent) else { continue };
            for id in group.children().iter().filter(|id| is_id(id) && !self.is_recorded(id)) {
                self.remove_container_files(id, &format!("{parent}/{id}"));
            }
        }
        for entry in std::fs::read_dir(self.dirs.containers()).into_iter().flatten().flatten() {
            let id = entry.file_name().to_string_lossy().into_owned();
            if self.is_recorded(&id) {
                continue;
            }
            // If the sandbox has no record either, only the spec names the cgroup.
            let spec = load::<ContainerSpec>(&entry.path().join(SPEC_FILE));
            if let Some(spec) = spec.filter(|spec| spec.cgroup.ends_with(&format!("/{id}"))) {
                self.remove_container_files(&id, &spec.cgroup);
            } else if let Err(error) = host_fs::remove_all(&entry.path()) {
                tracing::warn!(object = id, %error, "failed to clean up container");
            }
        }
    }
}
