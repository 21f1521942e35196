//! Executes a pod's plan against the runtime.

use std::collections::BTreeMap;
use std::time::Instant;

use coracle_api_types::Object as _;
use coracle_cri::{Image, PodSandboxConfig, RuntimeEvent};
use coracle_plan_pods::pull_policy::without_version;
use coracle_plan_pods::resources::{pod_memory_limit, pod_resources};
use coracle_plan_pods::{Backoff, ContainerKind, KillReason, Plan, Start, Update, Waiting, grace_seconds, is_sidecar};
use k8s_openapi::api::core::v1::Container;

use crate::container::{self, ContainerInputs, from_ephemeral};
use crate::context::blocking;
use crate::fieldpath::find_container;
use crate::images::with_default_tag;
use crate::metrics::CGROUP_MANAGER_DURATION;
use crate::stop::deadline_in;
use crate::volumes::PreparedVolume;
use crate::worker::Worker;
use crate::worker::stops::stop_sandboxes;
use crate::{clock, hooks, pull_secrets, resize, sandbox};

/// The operation was abandoned because the pod must terminate.
pub(crate) struct Interrupted;

/// The pulls of a pod that have failed, by image.
#[derive(Default)]
pub(crate) struct PullFailures {
    backoff: Backoff,
    errors: BTreeMap<String, String>,
}

/// An image that is present on the node.
struct ResolvedImage {
    id: String,
    image: Image,
}

/// The outcome of pulling a pod's image volumes, by volume name.
#[derive(Default)]
struct ImageVolumes {
    ids: BTreeMap<String, String>,
    failures: BTreeMap<String, Waiting>,
}

impl Worker {
    /// Executes a plan. Returns `false` if a step failed, which delays the next attempt.
    pub(crate) async fn execute(&mut self, plan: &Plan) -> Result<bool, Interrupted> {
        if plan.sandbox_changed && plan.create_sandbox.is_some() {
            let message = "Pod sandbox changed, it will be killed and re-created.";
            self.ctx.normal(&self.pod, None, "SandboxChanged", message);
        }
        if plan.kill_pod {
            return self.kill_pod(plan).await;
        }
        // A sandbox that is not ready may still have processes.
        if plan.create_sandbox.is_some()
            && let Err(error) = stop_sandboxes(&self.ctx, &self.runtime).await
        {
            self.report_failed_stop(&error);
            return Ok(false);
        }
        for victim in &plan.kill {
            let stop = self.stop_container(&victim.id, &victim.name, &victim.message, victim.reason);
            if !self.unless_terminating(stop).await? {
                // It may still be running, so its replacement must wait.
                return Ok(false);
            }
        }
        for id in &plan.remove {
            if let Err(error) = self.ctx.runtime.remove_container(id).await {
                tracing::warn!(%error, object = id, "failed to remove container");
            }
        }
        if let Some(attempt) = plan.create_sandbox
            && !self.create_sandbox(attempt).await
        {
            return Ok(false);
        }
        // A resize that fails is retried, and must not keep containers from restarting meanwhile.
        let resized = self.apply_resize(plan).await.map_err(|error| self.resize_failed(error)).is_ok();
        Ok(self.start_all(plan).await? && resized)
    }

    /// Stops all containers and sandboxes: before a new sandbox, or when nothing is left to run.
    async fn kill_pod(&mut self, plan: &Plan) -> Result<bool, Interrupted> {
        if !plan.finishes_pod() {
            self.mark_interrupted().await;
        }
        let stop = self.stop_all(deadline_in(grace_seconds(&self.pod, None, KillReason::Other)));
        let result = self.unless_terminating(stop).await?;
        Ok(result.inspect_err(|error| self.report_failed_stop(error)).is_ok())
    }

    /// The pod's cgroup bounds those of its containers, so it grows before them and shrinks after them.
    /// Source: kubelet `doPodResizeAction`.
    async fn apply_resize(&mut self, plan: &Plan) -> Result<(), String> {
        if !plan.resize_pod && plan.update.is_empty() {
            return Ok(());
        }
        self.check_memory_decrease(&plan.update).await?;
        self.resize_pod(resize::Step::Grow).await?;
        for update in &plan.update {
            if let Err(error) = self.ctx.runtime.update_container_resources(&update.id, &update.resources).await {
                tracing::warn!(%error, object = update.name, "failed to resize container");
                return Err(format!("failed to update resources for container {:?}: {error}", update.name));
            }
            let mut containers = self
                .pod
                .spec
                .iter()
                .flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
            if let Some(container) = containers.find(|container| container.name == update.name) {
                crate::cgroups::warn_of_unenforced_limits(&self.ctx, &self.pod, container, &update.resources);
            }
        }
        self.resize_pod(resize::Step::Finalize).await?;
        self.resize.pod_cgroup_stale = false;
        Ok(())
    }

    /// Rejects memory limits below current usage, which would trigger the OOM killer.
    async fn check_memory_decrease(&self, updates: &[Update]) -> Result<(), String> {
        let mut errors = Vec::new();
        let limit = pod_memory_limit(&self.pod);
        if let Some(usage) = self.with_pod_cgroup(move |path| resize::usage_above_new_limit(path, limit)).await? {
            errors.push(format!("attempting to set pod memory limit ({limit}) below current usage ({usage})"));
        }
        for update in updates.iter().filter(|update| update.resources.memory_limit > 0) {
            let current = self.runtime.latest(&update.name).map_or(0, |status| status.resources.memory_limit);
            if current > 0 && update.resources.memory_limit >= current {
                continue;
            }
            let Ok(stats) = self.ctx.runtime.container_stats(&update.id).await else {
                errors.push(format!("missing container {:?} memory usage", update.name));
                continue;
            };
            let limit = update.resources.memory_limit;
            if stats.memory_usage >= u64::try_from(limit).unwrap_or(0) {
                let name = &update.name;
                let usage = stats.memory_usage;
                errors.push(format!(
                    "attempting to set container {name:?} memory limit ({limit}) below current usage ({usage})"
                ));
            }
        }
        match errors.as_slice() {
            [] => Ok(()),
            [one] => Err(format!("cannot decrease memory limits: {one}")),
            many => Err(format!("cannot decrease memory limits: [{}]", many.join(", "))),
        }
    }

    async fn resize_pod(&self, step: resize::Step) -> Result<(), String> {
        let resources = pod_resources(&self.pod, &self.ctx.node.cgroups);
        let started = Instant::now();
        let tree = crate::cgroups::CgroupTree::of(&self.ctx.config);
        let result = self.with_pod_cgroup(move |path| resize::resize(&tree, path, &resources, step)).await;
        self.ctx.metrics.observe(CGROUP_MANAGER_DURATION, &[("operation_type", "update")], started.elapsed());
        result
    }

    /// Runs `work` with the path of the pod's cgroup on a blocking thread.
    async fn with_pod_cgroup<T: Send + 'static>(
        &self,
        work: impl FnOnce(&str) -> coracle_host::Result<T> + Send + 'static,
    ) -> Result<T, String> {
        let path = sandbox::cgroup_parent(&self.ctx, &self.pod);
        match coracle_tasks::spawn_blocking(move || work(&path)).await {
            Ok(result) => result.map_err(|error| format!("failed to resize the pod's cgroup: {error}")),
            Err(error) => Err(error.to_string()),
        }
    }

    async fn start_all(&mut self, plan: &Plan) -> Result<bool, Interrupted> {
        if plan.start.is_empty() {
            return Ok(true);
        }
        let image_volumes = self.image_volumes().await?;
        let mut all_started = true;
        for start in &plan.start {
            let Some(container) = self.container_of(start) else { continue };
            let succeeded = self.start_one(start, &container, &image_volumes).await?;
            all_started &= succeeded;
            if !succeeded && start.kind == ContainerKind::Init && !is_sidecar(&container) {
                break;
            }
        }
        Ok(all_started)
    }

    fn container_of(&self, start: &Start) -> Option<Container> {
        if start.kind != ContainerKind::Ephemeral {
            return find_container(&self.pod, &start.name).cloned();
        }
        let all = self.pod.spec.as_ref()?.ephemeral_containers.as_deref()?;
        all.iter().find(|container| container.name == start.name).map(from_ephemeral)
    }

    async fn create_sandbox(&mut self, attempt: u32) -> bool {
        let started = Instant::now();
        let ctx = self.ctx.clone();
        let pod = self.pod.clone();
        let prepared = async {
            let (mut config, warnings) = self.sandbox_config(attempt).await?;
            self.sandbox_level = crate::volumes::shared_level::of_sandbox(&ctx, &pod, &self.volumes)?;
            if let Some(level) = &self.sandbox_level {
                config.linux.security_context.selinux.get_or_insert_default().level.clone_from(level);
            }
            self.report_skipped_plugin();
            warnings.iter().for_each(|(reason, message)| ctx.warning(&pod, None, reason, message));
            let handler = self.runtime_handler().await?;
            let created = blocking(move || ctx.config.logs.create_pod_dir(&pod)).await;
            created.map(|()| (config, handler)).map_err(|error| crate::Error::message(error.to_string()))
        };
        let (config, handler) = match prepared.await {
            Ok(prepared) => prepared,
            Err(error) => return self.sandbox_failed(started, &error.to_string()),
        };
        if let Err(error) = sandbox::create_cgroup(&self.ctx, &config).await {
            let message = format!("unable to ensure pod container exists: {error}");
            self.ctx.warning(&self.pod, None, "FailedCreatePodContainer", &message);
            return self.sandbox_failed(started, &error);
        }
        let sees_host = self.pod.spec.as_ref().is_some_and(|spec| spec.host_pid == Some(true));
        if let Some(stand_in) = self.ctx.config.stand_in.as_ref().filter(|_| sees_host) {
            coracle_tasks::blocking(|| stand_in.ensure_running());
        }

        match self.ctx.runtime.run_pod_sandbox(&config, &handler).await {
            Ok(id) => {
                self.sandbox_failures.clear();
                self.known_sandboxes.push(id);
                self.resize.pod_cgroup_stale = false;
                self.refresh_runtime_status().await;
                self.publish();
                true
            }
            Err(error) => {
                self.report_unready_network().await;
                self.sandbox_failed(started, &error.to_string())
            }
        }
    }

    /// The installer of a CNI plugin would wait for a configuration, or write one that nothing reads.
    fn report_skipped_plugin(&self) {
        let runs_plugins = self.ctx.config.annotations.get(coracle_well_known::names::RUNS_CNI_PLUGINS);
        let mut volumes = self.pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        if runs_plugins.is_some_and(|value| value == "false")
            && volumes.any(|volume| volume.host_path.as_ref().is_some_and(|source| source.path.contains("cni/net.d")))
        {
            let message = "the pod mounts the CNI configurations, but this node runs no plugins without --cni-chain";
            tracing::warn!(object = self.pod.name(), "{message}");
            self.ctx.warning(&self.pod, None, "CNIPluginsSkipped", message);
        }
    }

    async fn report_unready_network(&self) {
        if self.pod.spec.as_ref().is_some_and(|spec| spec.host_network == Some(true)) {
            return;
        }
        if let Ok(Err(error)) = self.ctx.runtime.status().await.map(|status| status.network_ready) {
            self.ctx.warning(&self.pod, None, "NetworkNotReady", &format!("network is not ready: {error}"));
        }
    }

    async fn sandbox_config(&self, attempt: u32) -> crate::Result<(PodSandboxConfig, crate::dns::Warnings)> {
        let ctx = self.ctx.clone();
        let pod = self.pod.clone();
        blocking(move || sandbox::config_for(&ctx, &pod, attempt)).await
    }

    fn sandbox_failed(&mut self, started: Instant, error: &str) -> bool {
        if !self.inbox.has_termination_request() {
            let message = format!("Failed to create pod sandbox: {error}");
            self.ctx.warning(&self.pod, None, "FailedCreatePodSandBox", &message);
            self.sandbox_failures.record(&self.ctx, &self.pod, started, error);
        }
        false
    }

    /// Pulls the images of image volumes. A failed pull leaves the containers that mount it waiting.
    async fn image_volumes(&mut self) -> Result<ImageVolumes, Interrupted> {
        let mut volumes = ImageVolumes::default();
        for (name, prepared) in self.volumes.by_name.clone() {
            let PreparedVolume::Image { reference, pull_policy } = prepared else { continue };
            let placeholder =
                Container { image: Some(reference), image_pull_policy: Some(pull_policy), ..Container::default() };
            match self.ensure_image(&placeholder, None).await? {
                Ok(resolved) => drop(volumes.ids.insert(name, resolved.id)),
                Err(waiting) => drop(volumes.failures.insert(name, waiting)),
            }
        }
        Ok(volumes)
    }

    async fn start_one(
        &mut self,
        start: &Start,
        container: &Container,
        image_volumes: &ImageVolumes,
    ) -> Result<bool, Interrupted> {
        if let Some((until, message)) = &start.hold {
            self.hold(container, *until, message);
            return Ok(true);
        }
        let resolved = match self.ensure_image(container, Some(container)).await? {
            Ok(resolved) => resolved,
            Err(waiting) => return Ok(self.set_waiting(container, waiting, true)),
        };
        let mut mounts = container.volume_mounts.iter().flatten();
        if let Some(waiting) = mounts.find_map(|mount| image_volumes.failures.get(&mount.name)) {
            return Ok(self.set_waiting(container, waiting.clone(), true));
        }
        if let Some(waiting) = self.wait_for_lost_volume(container).await? {
            return Ok(self.set_waiting(container, waiting, false));
        }
        let start = Start { attempt: self.attempt_of(start, container).await, ..start.clone() };
        let id = match self.create_and_start(container, &start, resolved, &image_volumes.ids).await {
            Ok(id) => id,
            Err(waiting) => return Ok(self.set_waiting(container, waiting, false)),
        };
        let hook = self.post_start(container, &id).await?;
        let succeeded = hook.is_ok();
        // Hook output goes only to the status, because it may be secret and events have a wider audience.
        self.records.set_waiting(&container.name, hook.err());
        Ok(succeeded)
    }

    /// Returns the restart count for a new container. If the runtime has no earlier run, as after a reboot, the log
    /// files give it.
    async fn attempt_of(&self, start: &Start, container: &Container) -> u32 {
        if self.runtime.latest(&container.name).is_some() {
            return start.attempt;
        }
        self.trim_earlier_runs(&container.name).await.map_or(start.attempt, |last| last.saturating_add(1))
    }

    /// Marks a container as in CrashLoopBackOff, with one event per back-off.
    fn hold(&mut self, container: &Container, until: Instant, message: &str) {
        if !self.records.hold(&container.name, until, message) {
            return;
        }
        let event = format!(
            "Back-off restarting failed container {} in pod {}",
            container.name,
            coracle_plan_pods::pod_text(&self.pod)
        );
        self.ctx.warning(&self.pod, Some(container), "BackOff", &event);
    }

    /// Records why a container is waiting and emits an event. Always returns `false`, for the caller to pass on.
    fn set_waiting(&mut self, container: &Container, waiting: Waiting, is_image_error: bool) -> bool {
        let detail = if is_image_error { &waiting.reason } else { &waiting.message };
        self.ctx.warning(&self.pod, Some(container), "Failed", &format!("Error: {detail}"));
        self.records.set_waiting(&container.name, Some(waiting));
        false
    }

    /// Creates and starts a container, and returns its ID.
    async fn create_and_start(
        &mut self,
        container: &Container,
        start: &Start,
        resolved: ResolvedImage,
        image_volumes: &BTreeMap<String, String>,
    ) -> Result<String, Waiting> {
        let failed = |reason: &str, message: String| Err(Waiting { reason: reason.to_owned(), message });
        let Some(sandbox) = self.runtime.ready_sandbox().cloned() else {
            return failed("CreateContainerError", "the pod's sandbox is gone".to_owned());
        };
        let downward_values = self.downward_values();
        let inputs = ContainerInputs {
            pod: &self.pod,
            container,
            attempt: start.attempt,
            next_delay: start.next_delay,
            image_id: resolved.id,
            image: resolved.image,
            volumes: &self.volumes,
            sandbox_level: self.sandbox_level.as_deref(),
            image_volumes,
            downward_values: &downward_values,
        };
        let mut config = match container::config_for(&self.ctx, &inputs).await {
            Ok(config) => config,
            Err(error) => return failed("CreateContainerConfigError", error.to_string()),
        };
        if let Err(failure) = self.ctx.devices.apply(&self.pod, container, &mut config).await {
            return failed(failure.reason, failure.message);
        }
        let sandbox_config = match self.sandbox_config(sandbox.metadata.attempt).await {
            Ok((config, _)) => config,
            Err(error) => return failed("CreateContainerConfigError", error.to_string()),
        };
        let id = match self.ctx.runtime.create_container(&sandbox.id, &config, &sandbox_config).await {
            Ok(id) => id,
            Err(error) => return failed("CreateContainerError", error.to_string()),
        };
        self.known_containers.push(id.clone());
        // The shared pool may have changed meanwhile.
        crate::devices::apply_cpus(&self.ctx).await;
        self.ctx.normal(&self.pod, Some(container), "Created", "Container created");
        if let Err(error) = self.ctx.runtime.start_container(&id).await {
            return failed("RunContainerError", error.to_string());
        }
        self.ctx.normal(&self.pod, Some(container), "Started", "Container started");
        Ok(id)
    }

    async fn post_start(&mut self, container: &Container, id: &str) -> Result<Result<(), Waiting>, Interrupted> {
        let lifecycle = container.lifecycle.as_ref();
        let Some(hook) = lifecycle.and_then(|lifecycle| lifecycle.post_start.clone()) else { return Ok(Ok(())) };
        let ctx = self.ctx.clone();
        let pod = self.pod.clone();
        let pod_ip = self.pod_ip();
        self.records.set_awaits_hook(&container.name, id, true);
        let result = self.unless_terminating(hooks::run(&ctx, &pod, container, id, &pod_ip, &hook)).await?;
        let Err(message) = result else {
            self.records.set_awaits_hook(&container.name, id, false);
            return Ok(Ok(()));
        };

        ctx.warning(&pod, Some(container), "FailedPostStartHook", "PostStartHook failed");
        let stop = self.stop_container(id, &container.name, "FailedPostStartHook", KillReason::Other);
        self.unless_terminating(stop).await?;
        Ok(Err(Waiting { reason: "PostStartHookError".to_owned(), message }))
    }

    /// Pulls an image if its pull policy requires it. Events refer to `event_container`, or to the pod for an image
    /// volume.
    async fn ensure_image(
        &mut self,
        spec: &Container,
        event_container: Option<&Container>,
    ) -> Result<Result<ResolvedImage, Waiting>, Interrupted> {
        let requested = spec.image.clone().unwrap_or_default();
        let failed = |reason: &str, message: String| Ok(Err(Waiting { reason: reason.to_owned(), message }));
        let image = match with_default_tag(&requested) {
            Ok(image) => image,
            Err(error) => {
                let message = format!("Failed to apply default image tag {requested:?}: {error}");
                self.ctx.warning(&self.pod, event_container, "InspectFailed", &message);
                return failed("InvalidImageName", message);
            }
        };
        let policy = spec.image_pull_policy.as_deref().filter(|policy| !policy.is_empty());
        let policy = policy.unwrap_or(if image.ends_with(":latest") { "Always" } else { "IfNotPresent" });
        if policy != "Always" {
            let shared = match self.update_shared(&image, &requested, event_container).await? {
                Ok(shared) => shared,
                Err(waiting) => return Ok(Err(waiting)),
            };
            let found = match self.ctx.images.status(shared.as_deref().unwrap_or(&image)).await {
                Ok(found) => found,
                Err(error) => {
                    let message = format!("Failed to inspect image {requested:?}: {error}");
                    self.ctx.warning(&self.pod, event_container, "InspectFailed", &message);
                    return failed("ImageInspectError", message);
                }
            };
            if let Some(found) = found
                && self.can_access_image(&image, &found.id, shared.is_some()).await
            {
                let message =
                    format!("Container image {requested:?} already present on machine and can be accessed by the pod");
                self.ctx.normal(&self.pod, event_container, "Pulled", &message);
                self.ctx.images.ages().touch(&found.id, Instant::now());
                return Ok(Ok(ResolvedImage { id: found.id.clone(), image: found }));
            }
            if policy == "Never" {
                let message = format!("Container image {requested:?} is not present with pull policy of Never");
                self.ctx.warning(&self.pod, event_container, "ErrImageNeverPull", &message);
                return failed("ErrImageNeverPull", message);
            }
        } else if let Some(shared) = self.ctx.config.shared_images.clone() {
            self.unless_terminating(shared.preload(&image)).await?;
        }
        self.pull(&image, &requested, event_container).await
    }

    /// Returns the ID of the image that the cluster has under a name, after copying it if necessary.
    async fn update_shared(
        &mut self,
        image: &str,
        requested: &str,
        event_container: Option<&Container>,
    ) -> Result<Result<Option<String>, Waiting>, Interrupted> {
        let Some(shared) = self.ctx.config.shared_images.clone() else { return Ok(Ok(None)) };
        // The registry's back-off must not hide an image that has been built since, so copies have their own.
        let key = format!("shared {image}");
        if let Some(waiting) = self.back_off(&key, requested, event_container) {
            return Ok(Err(waiting));
        }
        let ctx = self.ctx.clone();
        let pod = self.pod.clone();
        let on_copy = |node: &str| {
            ctx.normal(&pod, event_container, "Pulling", &format!("Pulling image {requested:?} from node {node}"));
        };
        let name = format!("{}/{}", pod.namespace(), pod.name());
        let result = self.unless_terminating(shared.update(image, &name, &on_copy)).await?;
        Ok(result.map_err(|error| self.pull_failed(&key, requested, event_container, &error)))
    }

    /// Returns why a container waits, if the last pull under `key` has failed too recently.
    fn back_off(&mut self, key: &str, requested: &str, event_container: Option<&Container>) -> Option<Waiting> {
        self.pull_failures.backoff.hold_since_raised(key, clock::now())?;
        let mut message = format!("Back-off pulling image {requested:?}");
        self.ctx.normal(&self.pod, event_container, "BackOff", &message);
        if let Some(previous) = self.pull_failures.errors.get(key) {
            message = format!("{message}: {previous}");
        }
        Some(Waiting { reason: "ImagePullBackOff".to_owned(), message })
    }

    fn pull_failed(
        &mut self,
        key: &str,
        requested: &str,
        event_container: Option<&Container>,
        error: &coracle_cri::Error,
    ) -> Waiting {
        self.ctx.warning(&self.pod, event_container, "Failed", &format!("Failed to pull image {requested:?}: {error}"));
        let now = clock::now();
        self.pull_failures.backoff.raise(key, now, now);
        self.pull_failures.errors.insert(key.to_owned(), format!("ErrImagePull: {error}"));
        Waiting { reason: "ErrImagePull".to_owned(), message: error.to_string() }
    }

    /// An image that `is_shared` by the cluster counts as preloaded.
    async fn can_access_image(&self, image: &str, id: &str, is_shared: bool) -> bool {
        let was_pulled = self.ctx.images.was_pulled(image, id);
        let names = [without_version(image), &coracle_keyring::repository(image)];
        if !self.ctx.config.pull_verification.applies(names, was_pulled && !is_shared) {
            return true;
        }
        if !was_pulled {
            return false;
        }

        let access = self.ctx.images.access(image, id);
        access.is_open_to(&[]) || access.is_open_to(&pull_secrets::credentials(&self.ctx, &self.pod, image).await.0)
    }

    async fn pull(
        &mut self,
        image: &str,
        requested: &str,
        event_container: Option<&Container>,
    ) -> Result<Result<ResolvedImage, Waiting>, Interrupted> {
        let failed = |reason: &str, message: String| Ok(Err(Waiting { reason: reason.to_owned(), message }));
        if let Some(waiting) = self.back_off(image, requested, event_container) {
            return Ok(Err(waiting));
        }
        self.ctx.normal(&self.pod, event_container, "Pulling", &format!("Pulling image {requested:?}"));
        let started = Instant::now();
        let ctx = self.ctx.clone();
        let pod = self.pod.clone();
        let pull = async {
            let (credentials, unreadable) = pull_secrets::credentials(&ctx, &pod, image).await;
            ctx.images.pull(image, &credentials).await.inspect_err(|_| pull_secrets::report(&ctx, &pod, &unreadable))
        };
        let result = self.unless_terminating(pull).await?;
        self.ctx.metrics.record_runtime_operation("pull_image", started.elapsed(), result.is_err());
        let pulled = match result {
            Ok(pulled) => pulled,
            Err(error) => return Ok(Err(self.pull_failed(image, requested, event_container, &error))),
        };
        self.pull_failures.errors.remove(image);
        self.ctx.images.ages().touch(&pulled.id, Instant::now());
        let found = match self.ctx.images.status(&pulled.id).await {
            Ok(found) => found.unwrap_or_default(),
            Err(error) => return failed("ImageInspectError", error.to_string()),
        };
        // Another pod may have started the pull.
        let waited = started.elapsed();
        let message = format!(
            "Successfully pulled image {requested:?} in {} ({} including waiting). Image size: {} bytes.",
            coracle_api_meta::duration::format(pulled.took.min(waited)),
            coracle_api_meta::duration::format(waited),
            found.size
        );
        self.ctx.normal(&self.pod, event_container, "Pulled", &message);
        Ok(Ok(ResolvedImage { id: pulled.id, image: found }))
    }
}

/// Returns the pod UID, sandbox ID and container ID of a runtime event.
pub(crate) fn event_target(event: &RuntimeEvent) -> Option<(&str, &str, Option<&str>)> {
    match event {
        RuntimeEvent::ContainerStarted { container_id, sandbox_id, pod_uid }
        | RuntimeEvent::ContainerExited { container_id, sandbox_id, pod_uid }
        | RuntimeEvent::ContainerRemoved { container_id, sandbox_id, pod_uid } => {
            Some((pod_uid, sandbox_id, Some(container_id)))
        }
        RuntimeEvent::SandboxStarted { sandbox_id, pod_uid } | RuntimeEvent::SandboxStopped { sandbox_id, pod_uid } => {
            Some((pod_uid, sandbox_id, None))
        }
        RuntimeEvent::Lagged => None,
    }
}
