//! Builds the CRI configuration of a container.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use coracle_api_types::Object;
use coracle_cri::{
    ContainerConfig, ContainerMetadata, ContainerState, Device, Image, LinuxContainerConfig, Mount, MountPropagation,
    NamespaceMode,
};
use coracle_plan_pods::{grace_seconds, resources, spec_hash};
use k8s_openapi::api::core::v1::{Container, EphemeralContainer, Pod, VolumeMount};

use crate::context::Context;
use crate::env::{Environment, expand, expand_with};
use crate::error::IoContext;
use crate::fieldpath::DownwardApiValues;
use crate::sandbox::{LABEL_CONTAINER_NAME, LABEL_POD_UID, labels, seccomp_dir};
use crate::volumes::{PreparedVolume, Volumes, check_sub_path, prepare_sub_path};
use crate::{Error, Result, env, hosts, security};

const ANNOTATION_HASH: &str = "io.kubernetes.container.hash";
const ANNOTATION_RESTARTS: &str = "io.kubernetes.container.restartCount";
pub(crate) const ANNOTATION_MESSAGE_PATH: &str = "io.kubernetes.container.terminationMessagePath";
pub(crate) const ANNOTATION_MESSAGE_POLICY: &str = "io.kubernetes.container.terminationMessagePolicy";
pub(crate) const ANNOTATION_GRACE: &str = "io.kubernetes.pod.terminationGracePeriod";
const MESSAGE_PATH_DEFAULT: &str = "/dev/termination-log";

/// The inputs of a container's configuration.
pub(crate) struct ContainerInputs<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) container: &'a Container,
    pub(crate) attempt: u32,
    /// The runtime's ID of the image.
    pub(crate) image_id: String,
    pub(crate) image: Image,
    pub(crate) volumes: &'a Volumes,
    /// The image IDs of image volumes, by volume name.
    pub(crate) image_volumes: &'a BTreeMap<String, String>,
    pub(crate) downward_values: &'a DownwardApiValues,
}

/// Builds the configuration. Errors are reported as `CreateContainerConfigError`.
pub(crate) async fn config_for(ctx: &Context, inputs: &ContainerInputs<'_>) -> Result<ContainerConfig> {
    let (pod, container) = (inputs.pod, inputs.container);
    let environment = env::environment(ctx, pod, container, inputs.downward_values, inputs.volumes).await?;
    let mut security_context = security::container_context(pod, container, &inputs.image, &seccomp_dir(ctx))?;
    for (reason, message) in security::check_unsupported(pod, container, coracle_host::lsm::is_selinux_enabled())? {
        ctx.warning(pod, Some(container), reason, &message);
    }
    if let Some(target) = target_of(ctx, inputs).await? {
        security_context.namespaces.pid = NamespaceMode::Target;
        security_context.namespaces.target_id = target;
    }
    let mut mounts = volume_mounts(ctx, inputs, &environment)?;
    mounts.extend(hosts_mount(ctx, inputs, &mounts)?);
    mounts.push(termination_mount(ctx, inputs)?);
    let expanded = |list: &Option<Vec<String>>| -> Vec<String> {
        list.iter().flatten().map(|argument| expand(argument, &[&environment])).collect()
    };
    let resources = resources::container_resources(pod, container, ctx.node.memory_capacity);
    std::fs::create_dir_all(ctx.pod_log_dir(pod).join(&container.name))
        .context(|| format!("create container log directory for container {}", container.name))?;
    let mut labels = labels(pod);
    labels.insert(LABEL_CONTAINER_NAME.to_owned(), container.name.clone());
    Ok(ContainerConfig {
        metadata: ContainerMetadata { name: container.name.clone(), attempt: inputs.attempt },
        image: inputs.image_id.clone(),
        user_specified_image: container.image.clone().unwrap_or_default(),
        command: expanded(&container.command),
        args: expanded(&container.args),
        working_dir: container.working_dir.clone().unwrap_or_default(),
        envs: environment.iter().map(|(name, value)| (name.clone(), value.clone())).collect(),
        mounts,
        devices: devices(container, inputs.volumes)?,
        cdi_devices: Vec::new(),
        labels,
        annotations: annotations(inputs),
        log_path: format!("{}/{}.log", container.name, inputs.attempt),
        stdin: container.stdin == Some(true),
        stdin_once: container.stdin_once == Some(true),
        tty: container.tty == Some(true),
        linux: LinuxContainerConfig { resources, security_context },
        stop_signal: container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.stop_signal.clone()),
    })
}

fn annotations(inputs: &ContainerInputs<'_>) -> BTreeMap<String, String> {
    let container = inputs.container;
    let grace = grace_seconds(inputs.pod, None, coracle_plan_pods::KillReason::Other);
    let policy = container.termination_message_policy.as_deref().unwrap_or("File");
    let list = [
        (ANNOTATION_HASH, spec_hash(container)),
        (ANNOTATION_RESTARTS, inputs.attempt.to_string()),
        (ANNOTATION_MESSAGE_PATH, message_path(container).to_owned()),
        (ANNOTATION_MESSAGE_POLICY, policy.to_owned()),
        (ANNOTATION_GRACE, grace.to_string()),
    ];
    list.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

fn message_path(container: &Container) -> &str {
    container.termination_message_path.as_deref().filter(|path| !path.is_empty()).unwrap_or(MESSAGE_PATH_DEFAULT)
}

/// Returns the directory of the kubelet's files for a container.
fn container_dir(ctx: &Context, inputs: &ContainerInputs<'_>) -> PathBuf {
    ctx.pod_dir(inputs.pod.uid()).join("containers").join(&inputs.container.name)
}

/// Creates the termination message file, writable by any user.
fn termination_mount(ctx: &Context, inputs: &ContainerInputs<'_>) -> Result<Mount> {
    let dir = container_dir(ctx, inputs);
    std::fs::create_dir_all(&dir).context(|| format!("create {}", dir.display()))?;
    let path = dir.join(format!("termination-{}", inputs.attempt));
    std::fs::write(&path, b"").context(|| format!("create {}", path.display()))?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o666))
        .context(|| format!("set the mode of {}", path.display()))?;
    Ok(Mount {
        container_path: message_path(inputs.container).to_owned(),
        host_path: path.to_string_lossy().into_owned(),
        ..Mount::default()
    })
}

/// Writes `/etc/hosts` and returns its mount, unless the container mounts a volume there.
fn hosts_mount(ctx: &Context, inputs: &ContainerInputs<'_>, mounts: &[Mount]) -> Result<Option<Mount>> {
    let pod = inputs.pod;
    let spec = pod.spec.clone().unwrap_or_default();
    let host_network = spec.host_network == Some(true);
    let already_mounted = mounts.iter().any(|mount| mount.container_path.trim_end_matches('/') == "/etc/hosts");
    if already_mounted || (inputs.downward_values.pod_ips.is_empty() && !host_network) {
        return Ok(None);
    }
    let aliases = spec.host_aliases.as_deref().unwrap_or_default();
    let content = if host_network {
        let host_file = std::fs::read_to_string("/etc/hosts").context(|| "read /etc/hosts".to_owned())?;
        hosts::for_host_network(&host_file, aliases)
    } else {
        let (name, domain) = hosts::name_and_domain(pod, &ctx.config.cluster_domain);
        hosts::managed(&inputs.downward_values.pod_ips, &name, &domain, aliases)
    };
    let dir = ctx.pod_dir(pod.uid());
    std::fs::create_dir_all(&dir).context(|| format!("create {}", dir.display()))?;
    let path = dir.join("etc-hosts");
    // Write in place, because running containers have the file mounted.
    std::fs::write(&path, content).context(|| format!("write {}", path.display()))?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644))
        .context(|| format!("set the mode of {}", path.display()))?;
    Ok(Some(Mount {
        container_path: "/etc/hosts".to_owned(),
        host_path: path.to_string_lossy().into_owned(),
        ..Mount::default()
    }))
}

fn volume_mounts(ctx: &Context, inputs: &ContainerInputs<'_>, environment: &Environment) -> Result<Vec<Mount>> {
    let mounts = inputs.container.volume_mounts.iter().flatten().enumerate();
    mounts.map(|(index, mount)| volume_mount(ctx, inputs, environment, index, mount)).collect()
}

fn volume_mount(
    ctx: &Context,
    inputs: &ContainerInputs<'_>,
    environment: &Environment,
    index: usize,
    mount: &VolumeMount,
) -> Result<Mount> {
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
    match prepared {
        PreparedVolume::Device { .. } => return Err(unknown()),
        PreparedVolume::Image { .. } => {
            cri_mount.image = inputs.image_volumes.get(&mount.name).cloned();
            cri_mount.image_sub_path = sub_path;
            cri_mount.readonly = true;
        }
        PreparedVolume::Directory { path, readonly } => {
            cri_mount.readonly |= readonly;
            let host_path = if sub_path.is_empty() {
                path.clone()
            } else {
                let target = ctx.pod_dir(inputs.pod.uid()).join("volume-subpaths").join(&mount.name);
                let target = target.join(name).join(index.to_string());
                prepare_sub_path(path, &sub_path, &target).map_err(|error| {
                    // The cause goes only to the log, because it reveals paths of the node.
                    let volume = &mount.name;
                    tracing::warn!(%error, pod = inputs.pod.name(), container = name, volume, "failed to prepare subPath");
                    Error::message(format!(
                        "failed to prepare subPath for volumeMount {volume:?} of container {name:?}"
                    ))
                })?
            };
            cri_mount.host_path = host_path.to_string_lossy().into_owned();
        }
    }
    Ok(cri_mount)
}

/// Returns the container's raw block devices. Source: kubelet `makeBlockVolumes`.
fn devices(container: &Container, volumes: &Volumes) -> Result<Vec<Device>> {
    let each = container.volume_devices.iter().flatten().map(|device| {
        let Some(PreparedVolume::Device { path, readonly }) = volumes.by_name.get(&device.name) else {
            let (volume, container) = (&device.name, &container.name);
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

fn sub_path_of(mount: &VolumeMount, environment: &Environment) -> Result<String> {
    let Some(expression) = mount.sub_path_expr.as_deref().filter(|text| !text.is_empty()) else {
        return Ok(mount.sub_path.clone().unwrap_or_default());
    };
    let lookup = |name: &str| environment.get(name).filter(|value| !value.is_empty()).cloned();
    let (text, unknown) = expand_with(expression, lookup);
    match unknown.first() {
        Some(_) => Err(Error::message(format!(
            "missing value for {}",
            unknown.iter().map(|name| format!("{name:?}")).collect::<Vec<_>>().join(", ")
        ))),
        None => Ok(text),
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
        let volumes = Volumes { by_name: [("v".to_owned(), prepared)].into(), refresh: None };
        let (container_path, host_path) = ("/dev/x".to_owned(), "/dev/vdb".to_owned());
        let device = Device { container_path, host_path, permissions: "r".to_owned() };
        assert_eq!(devices(&container, &volumes).expect("devices"), [device]);
    }
}
