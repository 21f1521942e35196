//! Builds the CRI configuration of a container.

mod lxcfs;
mod mounts;

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use coracle_api_types::Object;
use coracle_budget::Allowance;
use coracle_cri::{
    ContainerConfig, ContainerMetadata, ContainerState, Device, Image, LinuxContainerConfig, Mount, MountPropagation,
    NamespaceMode,
};
use coracle_plan_pods::content::Part;
use coracle_plan_pods::expansion::{self, Environment, expand_all, expand_with};
use coracle_plan_pods::{grace_seconds, resources, spec_hash};
use coracle_tasks::locked;
use k8s_openapi::api::core::v1::{Container, EphemeralContainer, Pod, VolumeMount};

use crate::context::{Context, blocking};
use crate::error::IoContext;
use crate::fieldpath::{DownwardApiValues, find_container};
use crate::sandbox::{LABEL_CONTAINER_NAME, LABEL_POD_UID, labels, seccomp_dir};
use crate::stop_plan::{self, StopPlan};
use crate::volumes::{PreparedVolume, Volumes, check_sub_path};
use crate::{Error, Result, env, hosts, security};
use mounts::{PlannedMount, SubPath};

/// In the directory of a pod: the termination messages of its containers, and its `/etc/hosts`.
pub(crate) const CONTAINERS_DIR: &str = "containers";
pub(crate) const HOSTS_FILE: &str = "etc-hosts";
const ANNOTATION_HASH: &str = "io.kubernetes.container.hash";
const ANNOTATION_RESTARTS: &str = "io.kubernetes.container.restartCount";
pub(crate) const ANNOTATION_MESSAGE_PATH: &str = "io.kubernetes.container.terminationMessagePath";
pub(crate) const ANNOTATION_MESSAGE_POLICY: &str = "io.kubernetes.container.terminationMessagePolicy";
pub(crate) const ANNOTATION_GRACE: &str = "io.kubernetes.pod.terminationGracePeriod";
const MESSAGE_PATH_DEFAULT: &str = "/dev/termination-log";
/// The runtime keeps the variables and arguments of a container and of its previous attempt.
const TEXT_COPIES: usize = 2;
/// What each takes besides its text.
const TEXT_BYTES: usize = 64;

/// The inputs of a container's configuration.
pub(crate) struct ContainerInputs<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) container: &'a Container,
    pub(crate) attempt: u32,
    /// The back-off after this run.
    pub(crate) next_delay: std::time::Duration,
    /// The runtime's ID of the image.
    pub(crate) image_id: String,
    pub(crate) image: Image,
    pub(crate) volumes: &'a Volumes,
    /// The sandbox's SELinux level, if this process has chosen it.
    pub(crate) sandbox_level: Option<&'a str>,
    /// The image IDs of image volumes, by volume name.
    pub(crate) image_volumes: &'a BTreeMap<String, String>,
    pub(crate) downward_values: &'a DownwardApiValues,
}

/// Builds the configuration. Errors are reported as `CreateContainerConfigError`.
pub(crate) async fn config_for(ctx: &Context, inputs: &ContainerInputs<'_>) -> Result<ContainerConfig> {
    let pod = inputs.pod;
    let container = inputs.container;
    let environment = env::environment(ctx, pod, container, inputs.downward_values, inputs.volumes).await?;
    let mut security_context = security::container_context(pod, container, &inputs.image, &seccomp_dir(ctx))?;
    if ctx.config.seccomp_default && security::lacks_seccomp_profile(pod, container) {
        security_context.seccomp = coracle_cri::SecurityProfile::RuntimeDefault;
    }
    inputs.volumes.add_groups(&mut security_context.supplemental_groups);
    for (reason, message) in security::check_unsupported(pod, container, coracle_selinux::is_enabled()) {
        ctx.warning(pod, Some(container), reason, &message);
    }
    if let Some(target) = target_of(ctx, inputs).await? {
        security_context.namespaces.pid = NamespaceMode::Target;
        security_context.namespaces.target_id = target;
    }
    let mut allowance = expansion::allowance(pod);
    let mut expanded = |list: &Option<Vec<String>>| {
        let words = expand_all(list.as_deref().unwrap_or_default(), &environment, &mut allowance);
        let words = words.map_err(|fault| Error::TooLarge("the command line", fault))?;
        words.into_iter().map(|word| as_text(word, "the command line")).collect::<Result<Vec<_>>>()
    };
    let command = expanded(&container.command)?;
    let args = expanded(&container.args)?;
    let variables = environment.iter().map(|(name, value)| name.len() + value.len());
    let annotations = annotations(inputs);
    let lengths =
        variables.chain(command.iter().chain(&args).chain(annotations.get(stop_plan::ANNOTATION)).map(String::len));
    let bytes = lengths.map(|length| TEXT_COPIES * length + TEXT_BYTES).sum();
    locked(&ctx.contents).set(pod.namespace(), pod.uid(), &Part::Container(container.name.clone()), bytes)?;

    let mut mounts = prepare_files(ctx, inputs, &environment).await?;
    crate::volumes::shared_level::keep_access(ctx, inputs, &mut mounts).await?;
    let mut resources = resources::container_resources(pod, container, &ctx.node);
    crate::cgroups::warn_of_unenforced_limits(ctx, pod, container, &resources);
    // The built-in runtime does this itself.
    if ctx.config.cgroup_driver.is_some() {
        resources::forbid_other_huge_pages(&mut resources, &crate::node::resources::huge_page_sizes());
    }
    let mut labels = labels(pod);
    labels.insert(LABEL_CONTAINER_NAME.to_owned(), container.name.clone());
    Ok(ContainerConfig {
        metadata: ContainerMetadata { name: container.name.clone(), attempt: inputs.attempt },
        image: inputs.image_id.clone(),
        user_specified_image: container.image.clone().unwrap_or_default(),
        command,
        args,
        working_dir: container.working_dir.clone().unwrap_or_default(),
        mounts,
        devices: devices(container, inputs.volumes)?,
        cdi_devices: Vec::new(),
        labels,
        annotations,
        log_path: format!("{}/{}.log", container.name, inputs.attempt),
        stdin: container.stdin == Some(true),
        stdin_once: container.stdin_once == Some(true),
        tty: container.tty == Some(true),
        linux: LinuxContainerConfig { resources, security_context },
        stop_signal: container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.stop_signal.clone()),
        ..ContainerConfig::with_envs(environment)
    })
}

/// The CRI takes arbitrary bytes only as the value of a variable.
fn as_text(expanded: Vec<u8>, field: &str) -> Result<String> {
    String::from_utf8(expanded).map_err(|_| Error::message(format!("{field} refers to a variable that is not UTF-8")))
}

fn annotations(inputs: &ContainerInputs<'_>) -> BTreeMap<String, String> {
    let container = inputs.container;
    let grace = grace_seconds(inputs.pod, None, coracle_plan_pods::KillReason::Other);
    let policy = container.termination_message_policy.as_deref().unwrap_or("File");
    let list = [
        (ANNOTATION_HASH, spec_hash(container)),
        (ANNOTATION_RESTARTS, inputs.attempt.to_string()),
        (coracle_plan_pods::RESTART_DELAY_ANNOTATION, inputs.next_delay.as_millis().to_string()),
        (ANNOTATION_MESSAGE_PATH, message_path(container).to_owned()),
        (ANNOTATION_MESSAGE_POLICY, policy.to_owned()),
        (ANNOTATION_GRACE, grace.to_string()),
    ];
    let plan = StopPlan::annotation(inputs.pod, container, inputs.downward_values.pod_ips.first());
    list.into_iter()
        .chain(coracle_plan_pods::memory_request_annotation(container))
        .chain(plan.map(|plan| (stop_plan::ANNOTATION, plan)))
        .map(|(key, value)| (key.to_owned(), value))
        .collect()
}

fn message_path(container: &Container) -> &str {
    container.termination_message_path.as_deref().filter(|path| !path.is_empty()).unwrap_or(MESSAGE_PATH_DEFAULT)
}

/// Returns the termination message file of one run of a container.
pub(crate) fn message_file(pod_dir: &Path, container: &str, attempt: u32) -> PathBuf {
    pod_dir.join(CONTAINERS_DIR).join(container).join(format!("termination-{attempt}"))
}

/// Creates the log directory and all that the container mounts, and returns the mounts.
async fn prepare_files(ctx: &Context, inputs: &ContainerInputs<'_>, environment: &Environment) -> Result<Vec<Mount>> {
    let pod = inputs.pod;
    let name = inputs.container.name.clone();
    let volumes = inputs.container.volume_mounts.iter().flatten().enumerate();
    let planned = volumes.map(|(index, mount)| volume_mount(ctx, inputs, environment, index, mount));
    let mut planned = planned.collect::<Result<Vec<_>>>()?;
    let has_hosts = planned.iter().any(|each| each.mount.container_path.trim_end_matches('/') == "/etc/hosts");
    let hosts = if has_hosts { None } else { hosts_content(ctx, inputs).await? };
    let dir = ctx.pod_dir(pod.uid());
    let logs = ctx.pod_log_dir(pod).join(&name);
    let pod_name = pod.name().to_owned();
    let message = message_file(&dir, &name, inputs.attempt);
    let message_target = message_path(inputs.container).to_owned();
    let has_lxcfs = lxcfs::is_requested(pod)?;
    let runtime = ctx.runtime.clone();
    blocking(move || {
        std::fs::create_dir_all(logs).context(|| format!("create container log directory for container {name}"))?;
        if let Some(content) = hosts {
            planned.push(file_mount(&dir.join(HOSTS_FILE), &content, 0o644, "/etc/hosts".to_owned())?);
        }
        planned.push(file_mount(&message, "", 0o666, message_target)?);
        let mut mounts = mounts::prepare(&*runtime, &pod_name, &name, planned)?;
        if has_lxcfs {
            lxcfs::add_mounts(&mut mounts)?;
        }
        Ok(mounts)
    })
    .await
}

/// Writes a file in place, because running containers may have it mounted, and returns its mount. Blocks.
fn file_mount(path: &Path, content: &str, mode: u32, container_path: String) -> Result<PlannedMount> {
    let written = (path.parent().map_or(Ok(()), std::fs::create_dir_all))
        .and_then(|()| std::fs::write(path, content))
        .and_then(|()| std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)));
    written.context(|| format!("write {}", path.display()))?;
    let host_path = path.to_string_lossy().into_owned();
    let mount = Mount { container_path, host_path, selinux_relabel: true, ..Mount::default() };
    Ok(PlannedMount { mount, ..PlannedMount::default() })
}

/// Returns the pod's `/etc/hosts`, or `None` if it has no address.
async fn hosts_content(ctx: &Context, inputs: &ContainerInputs<'_>) -> Result<Option<String>> {
    let pod = inputs.pod;
    let ips = &inputs.downward_values.pod_ips;
    let Some(spec) = &pod.spec else { return Ok(None) };
    let aliases = spec.host_aliases.as_deref().unwrap_or_default();
    if spec.host_network == Some(true) {
        let host_file = tokio::fs::read_to_string("/etc/hosts").await.context(|| "read /etc/hosts".to_owned())?;
        return Ok(Some(hosts::for_host_network(&host_file, aliases)));
    }
    let (name, domain) = hosts::name_and_domain(pod, &ctx.config.cluster_domain);
    Ok((!ips.is_empty()).then(|| hosts::managed(ips, &name, &domain, aliases)))
}

fn volume_mount(
    ctx: &Context,
    inputs: &ContainerInputs<'_>,
    environment: &Environment,
    index: usize,
    mount: &VolumeMount,
) -> Result<PlannedMount> {
    let name = &inputs.container.name;
    let unknown = || Error::message(format!("cannot find volume {:?} to mount into container {name:?}", mount.name));
    let prepared = inputs.volumes.by_name.get(&mount.name).ok_or_else(unknown)?;
    let sub_path = sub_path_of(mount, environment)?;
    if !sub_path.is_empty() {
        check_sub_path(&sub_path)?;
    }
    let path = &mount.mount_path;
    let read_only = mount.read_only == Some(true);
    let mut cri_mount = Mount {
        container_path: if path.starts_with('/') { path.clone() } else { format!("/{path}") },
        readonly: read_only,
        recursive_read_only: read_only
            && matches!(mount.recursive_read_only.as_deref(), Some("Enabled" | "IfPossible")),
        propagation: match mount.mount_propagation.as_deref() {
            Some("HostToContainer") => MountPropagation::HostToContainer,
            Some("Bidirectional") => MountPropagation::Bidirectional,
            _ => MountPropagation::Private,
        },
        ..Mount::default()
    };
    let (path, readonly, holds_files) = match prepared {
        PreparedVolume::Device { .. } => return Err(unknown()),
        PreparedVolume::Image { .. } => {
            let image = inputs.image_volumes.get(&mount.name).cloned();
            let mount = Mount { image, image_sub_path: sub_path, readonly: true, ..cri_mount };
            return Ok(PlannedMount { mount, ..PlannedMount::default() });
        }
        PreparedVolume::Directory { path, readonly } => (path, *readonly, false),
        PreparedVolume::Files { path } => (path, true, true),
    };
    cri_mount.readonly |= readonly;
    cri_mount.must_exist = crate::volumes::presence::is_persistent(inputs.pod, &mount.name);
    // A read-only PVC belongs to the pod that writes it.
    cri_mount.selinux_relabel = inputs.volumes.with_labels.contains(&mount.name) && (holds_files || !readonly);
    cri_mount.host_path = path.to_string_lossy().into_owned();
    let is_whole = sub_path.is_empty() || (holds_files && sub_path.split('/').all(|part| matches!(part, "" | ".")));
    let sub_path = (!is_whole).then(|| {
        let target = ctx.pod_dir(inputs.pod.uid()).join("volume-subpaths").join(&mount.name);
        SubPath { volume: mount.name.clone(), path: sub_path, target: target.join(name).join(index.to_string()) }
    });
    Ok(PlannedMount { mount: cri_mount, holds_files, sub_path })
}

/// Returns the container's raw block devices. Source: kubelet `makeBlockVolumes`.
fn devices(container: &Container, volumes: &Volumes) -> Result<Vec<Device>> {
    let each = container.volume_devices.iter().flatten().map(|device| {
        let Some(PreparedVolume::Device { path, readonly }) = volumes.by_name.get(&device.name) else {
            let volume = &device.name;
            let container = &container.name;
            return Err(Error::message(format!("cannot find volume {volume:?} to pass into container {container:?}")));
        };
        Ok(Device {
            container_path: device.device_path.clone(),
            host_path: path.to_string_lossy().into_owned(),
            permissions: if *readonly { "r" } else { "mrw" }.to_owned(),
        })
    });
    each.collect()
}

/// Twice `PATH_MAX`, for the expression and its values.
const SUB_PATH_BYTES_MAX: usize = 8 << 10;

fn sub_path_of(mount: &VolumeMount, environment: &Environment) -> Result<String> {
    let Some(expression) = mount.sub_path_expr.as_deref().filter(|text| !text.is_empty()) else {
        return Ok(mount.sub_path.clone().unwrap_or_default());
    };
    let mut unknown = Vec::new();
    let lookup = |name: &str| {
        let value = environment.get(name).filter(|value| !value.is_empty());
        unknown.extend(value.is_none().then(|| name.to_owned()));
        value
    };
    let text = expand_with(expression, lookup, &mut Allowance::new(SUB_PATH_BYTES_MAX))
        .map_err(|fault| Error::TooLarge("subPathExpr", fault))?;
    unknown.sort();
    unknown.dedup();
    if unknown.is_empty() {
        as_text(text, "subPathExpr")
    } else {
        Err(Error::message(format!("missing value for {}", unknown.join(", "))))
    }
}

/// Returns the ID of the container whose PID namespace an ephemeral container joins. Source: `targetContainerName`.
async fn target_of(ctx: &Context, inputs: &ContainerInputs<'_>) -> Result<Option<String>> {
    let all = inputs.pod.spec.iter().flat_map(|spec| spec.ephemeral_containers.iter().flatten());
    let ephemeral = all.into_iter().find(|container| container.name == inputs.container.name);
    let Some(name) = ephemeral.and_then(|ephemeral| ephemeral.target_container_name.as_ref()) else { return Ok(None) };
    let uid = inputs.pod.metadata.uid.as_ref();
    let found = ctx.runtime.list_containers().await?.into_iter().find(|container| {
        container.labels.get(LABEL_CONTAINER_NAME) == Some(name)
            && container.labels.get(LABEL_POD_UID) == uid
            && container.state == ContainerState::Running
    });
    match found {
        Some(container) => Ok(Some(container.id)),
        None => Err(Error::message(format!("unable to find target container {name}"))),
    }
}

/// Returns the spec of any of a pod's containers, or an empty one if the pod has none of this name.
pub(crate) fn container_of(pod: &Pod, name: &str) -> Container {
    let ephemeral = pod.spec.iter().flat_map(|spec| spec.ephemeral_containers.iter().flatten());
    let ephemeral = ephemeral.filter(|container| container.name == name).map(from_ephemeral).next();
    let unknown = || Container { name: name.to_owned(), ..Container::default() };
    find_container(pod, name).cloned().or(ephemeral).unwrap_or_else(unknown)
}

/// Converts an ephemeral container to a `Container`, leaving out the fields that it may not set.
pub(crate) fn from_ephemeral(source: &EphemeralContainer) -> Container {
    Container {
        args: source.args.clone(),
        command: source.command.clone(),
        env: source.env.clone(),
        env_from: source.env_from.clone(),
        image: source.image.clone(),
        image_pull_policy: source.image_pull_policy.clone(),
        name: source.name.clone(),
        security_context: source.security_context.clone(),
        stdin: source.stdin,
        stdin_once: source.stdin_once,
        termination_message_path: source.termination_message_path.clone(),
        termination_message_policy: source.termination_message_policy.clone(),
        tty: source.tty,
        volume_devices: source.volume_devices.clone(),
        volume_mounts: source.volume_mounts.clone(),
        working_dir: source.working_dir.clone(),
        ..Container::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_block_volumes_to_devices() {
        let container = coracle_json::json!({"name": "c", "volumeDevices": [{"name": "v", "devicePath": "/dev/x"}]});
        let container = coracle_json::from_value(container).expect("container");
        assert!(devices(&container, &Volumes::default()).is_err());
        let prepared = PreparedVolume::Device { path: "/dev/vdb".into(), readonly: true };
        let volumes = Volumes { by_name: [("v".to_owned(), prepared)].into(), ..Volumes::default() };
        let container_path = "/dev/x".to_owned();
        let host_path = "/dev/vdb".to_owned();
        let device = Device { container_path, host_path, permissions: "r".to_owned() };
        assert_eq!(devices(&container, &volumes).expect("devices"), [device]);
    }

    #[test]
    fn a_sub_path_expression_needs_values() {
        let environment: Environment =
            [("A", "a"), ("EMPTY", "")].map(|(name, value)| (name.into(), value.into())).into();
        let expand = |expression: &str| {
            let mount = VolumeMount { sub_path_expr: Some(expression.to_owned()), ..VolumeMount::default() };
            sub_path_of(&mount, &environment).map_err(|error| error.to_string())
        };
        assert_eq!(expand("logs/$(A)"), Ok("logs/a".to_owned()));
        assert_eq!(expand("$(X)/$(EMPTY)/$(X)"), Err("missing value for EMPTY, X".to_owned()));
    }
}
