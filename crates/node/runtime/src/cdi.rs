//! Applies the edits of a container's CDI devices to its spec.

mod mount;
pub(crate) mod net_devices;
pub(crate) mod rdt;

use std::path::Path;

use coracle_cdi::{DeviceNode, Edits, Host, NVIDIA, VISIBLE_DEVICES};
use coracle_cri::ContainerConfig;
use coracle_host::cgroup::DeviceRule;
use coracle_host::rootless;
use coracle_well_known::names::VISIBLE_GPUS;

use crate::prepare::Prepared;
use crate::spec::{ContainerSpec, DeviceSpec, HookSpec};

/// Older device plugins name their devices in annotations.
const ANNOTATION_PREFIX: &str = "cdi.k8s.io/";
const NO_OWN_GROUPS: &str = "without root, a container needs your own groups to open its device, and so cannot have \
    fsGroup or supplementalGroups: remove them, or give the host's device nodes the mode 666";

/// Applies the edits of the container's devices. Specs are read only if it has any, since drivers write them just before.
///
/// `has_oci_runtime` is whether another program runs the container. That may be NVIDIA's runtime, which reads
/// [`VISIBLE_DEVICES`] itself.
pub(crate) fn inject(
    config: &ContainerConfig,
    prepared: &mut Prepared,
    has_oci_runtime: bool,
    kubelet_root: Option<&Path>,
) -> coracle_cri::Result<()> {
    let host = Host::real().with_kubelet_root(kubelet_root);
    let is_cdi = |key: &str| key.starts_with(ANNOTATION_PREFIX);
    let annotated = config.annotations.iter().filter(|(key, _)| is_cdi(key));
    let annotated = annotated.flat_map(|(_, names)| names.split(',')).filter(|name| !name.is_empty());
    let mut names: Vec<&str> = config.cdi_devices.iter().map(String::as_str).chain(annotated).collect();
    let visible = if has_oci_runtime { Vec::new() } else { visible_gpus(&host, config, &prepared.spec) };
    names.extend(visible.iter().map(String::as_str));

    let all = host.resolve(&names).map_err(|problem| problem.to_string());
    let injected = all.and_then(|all| all.iter().try_for_each(|edits| apply(edits, prepared)));
    injected.map_err(|error| coracle_cri::Error::InvalidArgument(format!("CDI device injection failed: {error}")))?;

    if prepared.spec.process.keeps_groups && !config.linux.security_context.supplemental_groups.is_empty() {
        return Err(coracle_cri::Error::InvalidArgument(NO_OWN_GROUPS.to_owned()));
    }

    if prepared.spec.has_hooks() {
        // An OCI runtime that knows CDI would add the devices again.
        prepared.spec.annotations = config.annotations.clone();
        prepared.spec.annotations.retain(|key, _| !is_cdi(key));
    }
    Ok(())
}

/// Returns the GPUs that the kubelet has granted with [`VISIBLE_GPUS`]. A container's own variable grants nothing.
fn visible_gpus(host: &Host, config: &ContainerConfig, spec: &ContainerSpec) -> Vec<String> {
    let Some(granted) = config.annotations.get(VISIBLE_GPUS) else { return Vec::new() };
    if !granted.is_empty() {
        return coracle_cdi::visible_devices(granted);
    }

    // Many images ask for all GPUs, and must start on a node without any too.
    let value =
        spec.process.environment.iter().find_map(|entry| entry.strip_prefix(VISIBLE_DEVICES)?.strip_prefix('='));
    let wanted = coracle_cdi::visible_devices(value.unwrap_or_default());
    let has_gpus = || host.gpus().iter().any(|gpus| gpus.vendor == NVIDIA && gpus.are_usable());
    if !wanted.is_empty() && has_gpus() { wanted } else { Vec::new() }
}

/// Applies edits to a container. They win over its own variables, mounts and devices.
fn apply(edits: &Edits, prepared: &mut Prepared) -> Result<(), String> {
    add_devices(edits, prepared)?;

    let spec = &mut prepared.spec;
    for entry in &edits.env {
        spec.process.environment.retain(|existing| existing.split('=').next() != entry.split('=').next());
        // The default `HOME` stays last, as under runc.
        let has_home = spec.process.environment.last().is_some_and(|last| last.starts_with("HOME="));
        spec.process.environment.insert(spec.process.environment.len() - usize::from(has_home), entry.clone());
    }
    for mount in &edits.mounts {
        let mount = mount::spec(mount)?;
        spec.mounts.retain(|existing| existing.target != mount.target);
        spec.mounts.push(mount);
    }
    for (stage, hook) in edits.hooks.iter().filter_map(|hook| Some((hook.stage()?, hook.clone()))) {
        let hook =
            HookSpec { path: hook.path, arguments: hook.args, environment: hook.env, timeout_seconds: hook.timeout };
        spec.add_hook(stage, hook);
    }
    for gid in &edits.additional_gids {
        // An ordinary user's namespace may lack the ID. The user's own groups then decide.
        if *gid != 0 && !spec.process.groups.contains(gid) && rootless::require_ids(&[], &[*gid]).is_ok() {
            spec.process.groups.push(*gid);
            prepared.user.groups.push(*gid);
        }
    }
    for device in &edits.net_devices {
        spec.net_devices.retain(|existing| existing.host_interface_name != device.host_interface_name);
        spec.net_devices.push(device.clone());
    }
    if edits.intel_rdt.is_some() {
        spec.intel_rdt.clone_from(&edits.intel_rdt);
    }
    spec.libraries.extend(edits.libraries.iter().cloned());
    Ok(())
}

fn add_devices(edits: &Edits, Prepared { spec, device_rules, .. }: &mut Prepared) -> Result<(), String> {
    let access = |permissions: &str| if permissions.is_empty() { "rwm" } else { permissions }.to_owned();
    let mut rules = Vec::new();
    for node in &edits.device_nodes {
        let device = device(node, spec)?;
        if !device.is_fifo && node.permissions != "none" {
            let kind = if device.character { 'c' } else { 'b' };
            let access = access(&node.permissions);
            rules.push(DeviceRule { kind, major: Some(device.major), minor: Some(device.minor), access });
        }
        spec.process.keeps_groups |= needs_users_groups(&device.host_path);
        spec.devices.retain(|existing| existing.path != device.path);
        spec.devices.push(device);
    }
    for rule in &edits.device_cgroup_rules {
        let kind = if rule.r#type == "c" { 'c' } else { 'b' };
        let minor = u32::try_from(rule.minor).ok();
        rules.push(DeviceRule { kind, major: Some(rule.major), minor, access: access(&rule.permissions) });
    }
    if !spec.privileged {
        device_rules.extend(rules);
    }
    Ok(())
}

/// An ordinary user's container gets the host's node itself. If only a group such as `render` may open that, the container
/// needs the user's groups, which its namespace cannot name. Source: crun's `run.oci.keep_original_groups`.
fn needs_users_groups(host_path: &Path) -> bool {
    rootless::is_active() && coracle_host::fs::device_node(host_path).is_some_and(|node| node.mode & 0o066 == 0o060)
}

/// What a spec omits comes from the host's node. The container's user owns the device.
fn device(node: &DeviceNode, spec: &ContainerSpec) -> Result<DeviceSpec, String> {
    use std::os::unix::fs::FileTypeExt as _;

    let host_path = node.host_path().to_owned();
    let host = coracle_host::fs::device_node(&host_path);
    let is_hosts_fifo = || host_path.metadata().is_ok_and(|metadata| metadata.file_type().is_fifo());
    let is_fifo = node.r#type == "p" || (node.r#type.is_empty() && is_hosts_fifo());
    let (character, major, minor) = match &host {
        _ if is_fifo || node.is_complete() => (node.r#type != "b", node.major, node.minor),
        Some(host) => (host.character, host.major, host.minor),
        None => return Err(format!("{} is not a character or block device", host_path.display())),
    };
    let mode = node.file_mode.or(host.map(|host| host.mode)).unwrap_or(0o666) & 0o777;
    let path = Path::new("/").join(&node.path);

    let uid = node.uid.unwrap_or(spec.process.uid);
    let gid = node.gid.unwrap_or(spec.process.gid);
    let (uid, gid) = spec.users.as_ref().map_or((uid, gid), |map| (map.uid(uid), map.gid(gid)));
    Ok(DeviceSpec { path, host_path, character, is_fifo, major, minor, mode, uid, gid })
}
