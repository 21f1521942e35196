//! Removes what a pod no longer needs: earlier runs of its containers, and its files after an eviction or deletion.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use coracle_api_types::Object;
use coracle_cri::{ContainerStatus, SandboxState};
use coracle_plan_pods::gc::ContainerGcPolicy;

use crate::container::{CONTAINERS_DIR, HOSTS_FILE};
use crate::context::{Context, blocking};
use crate::sandbox::LABEL_POD_UID;
use crate::volumes;
use crate::worker::{Worker, is_down};

impl Worker {
    /// Removes the earlier runs of containers beyond the limit, and earlier sandboxes that no container is left in.
    pub(crate) async fn remove_dead_containers(&mut self) {
        // The limit of the whole node is for the garbage collector.
        let policy = ContainerGcPolicy { total_max: None, ..self.ctx.config.container_gc };
        let now = crate::clock::now();
        let age = |id: &str| self.records.exited_at(id).map(|exit| now - exit).unwrap_or_default();
        let excess: Vec<_> = policy.excess(&[&self.runtime], &age).into_iter().cloned().collect();
        for container in excess {
            if remove_dead_container(&self.ctx, &container).await {
                self.known_containers.retain(|other| *other != container.id);
                self.runtime.containers.retain(|other| other.id != container.id);
            }
        }
        let earlier = self.runtime.sandboxes.iter().skip(1).filter(|each| each.state == SandboxState::NotReady);
        let empty = earlier.filter(|sandbox| self.runtime.containers.iter().all(|each| each.sandbox_id != sandbox.id));
        for id in empty.map(|sandbox| sandbox.id.clone()).collect::<Vec<_>>() {
            match self.ctx.runtime.remove_pod_sandbox(&id).await {
                Ok(()) => self.runtime.sandboxes.retain(|other| other.id != id),
                Err(error) => tracing::warn!(%error, object = id, "failed to remove dead sandbox"),
            }
        }
    }

    /// Applies the limit of dead containers to the files of a container whose runs the runtime no longer has, as after
    /// `RestartAllContainers`. Returns the restart count of the last of those runs, whose log always stays.
    pub(crate) async fn trim_earlier_runs(&self, name: &str) -> Option<u32> {
        let logs = self.ctx.pod_log_dir(&self.pod).join(name);
        let pod_dir = self.ctx.pod_dir(self.pod.uid());
        let kept = self.ctx.config.container_gc.per_container_max.unwrap_or(usize::MAX).max(1);
        let name = name.to_owned();
        blocking(move || {
            let files = std::fs::read_dir(&logs).into_iter().flatten().flatten().map(|entry| entry.file_name());
            let attempts = files.filter_map(|file| file.to_str()?.split('.').next()?.parse::<u32>().ok());
            let attempts = BTreeSet::from_iter(attempts);
            for attempt in attempts.iter().rev().skip(kept) {
                crate::logs::remove(&logs.join(format!("{attempt}.log")));
                // One that stays is removed with the pod.
                let _ = std::fs::remove_file(crate::container::message_file(&pod_dir, &name, *attempt));
            }
            attempts.last().copied()
        })
        .await
    }

    /// Removes the containers, sandboxes, `emptyDir` volumes and logs of a terminated pod. It needs no free space and
    /// waits for no driver. Returns `false` if the runtime is down.
    pub(crate) async fn remove_local_data(&self) -> bool {
        for container in &self.runtime.containers {
            if let Err(error) = self.ctx.runtime.remove_container(&container.id).await {
                tracing::warn!(%error, object = container.id, "failed to remove container");
            }
        }
        for sandbox in &self.runtime.sandboxes {
            if let Err(error) = self.ctx.runtime.remove_pod_sandbox(&sandbox.id).await {
                tracing::warn!(%error, object = sandbox.id, "failed to remove sandbox");
                if is_down(&error) {
                    return false;
                }
            }
        }
        let ctx = self.ctx.clone();
        let pod = self.pod.clone();
        let dir = self.ctx.pod_dir(self.pod.uid());
        if let Err(error) = volumes::tear_down_empty_dirs(&dir).await {
            tracing::warn!(%error, object = pod.name(), "failed to tear down volumes");
        }
        blocking(move || {
            let files = [CONTAINERS_DIR, HOSTS_FILE].map(|name| coracle_host::fs::remove_all(&dir.join(name)));
            for error in files.into_iter().chain([ctx.config.logs.remove_pod(&pod)]).filter_map(Result::err) {
                tracing::warn!(%error, object = pod.name(), "failed to remove the files of a pod");
            }
        })
        .await;
        true
    }

    /// Removes everything of a deleted pod. Returns `false` if the runtime is down.
    pub(crate) async fn clean_up(&self) -> bool {
        if !self.remove_local_data().await {
            return false;
        }
        volumes::unpublish(&self.ctx, self.pod.uid()).await;
        crate::sandbox::remove_cgroup(&self.ctx, self.pod.uid()).await;
        if let Err(error) = volumes::tear_down(self.ctx.pod_dir(self.pod.uid())).await {
            tracing::warn!(%error, object = self.pod.name(), "failed to tear down volumes");
        }
        true
    }
}

/// Removes an exited container with its logs and its termination message. Returns whether it is gone.
pub(crate) async fn remove_dead_container(ctx: &Context, container: &ContainerStatus) -> bool {
    if let Err(error) = ctx.runtime.remove_container(&container.id).await {
        tracing::warn!(%error, object = container.id, "failed to remove dead container");
        ctx.events.warning(&ctx.node_reference(), "ContainerGCFailed", &error.to_string());
        return false;
    }
    let log = container.log_path.clone();
    let name = &container.metadata.name;
    let message: Option<PathBuf> = (container.labels.get(LABEL_POD_UID))
        .map(|uid| crate::container::message_file(&ctx.pod_dir(uid), name, container.metadata.attempt));
    blocking(move || {
        crate::logs::remove(Path::new(&log));
        // One that stays is removed with the pod.
        let _ = message.map(std::fs::remove_file);
    })
    .await;
    true
}
