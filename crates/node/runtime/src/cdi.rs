//! The Container Device Interface: resolves device names to the edits that vendors' specs ask for.
//! Source: `tags.cncf.io/container-device-interface`, `SPEC.md`.

mod mount;

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use coracle_api_keys::{CDI, Case};
use coracle_api_meta::yaml;
use coracle_cri::ContainerConfig;
use coracle_host::cgroup::DeviceRule;
use coracle_json::Value;
use serde::Deserialize;

use self::mount::Mount;
use crate::prepare::Prepared;
use crate::spec::{DeviceSpec, HookSpec};

/// A device in a later directory replaces one of the same name in an earlier one.
const SPEC_DIRS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];
/// Older device plugins name their devices in annotations.
const ANNOTATION_PREFIX: &str = "cdi.k8s.io/";
const SPEC_BYTES_MAX: u64 = 16 << 20;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    kind: String,
    devices: Vec<NamedEdits>,
    /// For containers with any of the devices.
    container_edits: Edits,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct NamedEdits {
    /// YAML makes a number of an unquoted `0`.
    name: Value,
    #[serde(default)]
    container_edits: Edits,
}

/// Changes to a container.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Edits {
    env: Option<Vec<String>>,
    device_nodes: Option<Vec<DeviceNode>>,
    mounts: Option<Vec<Mount>>,
    hooks: Option<Vec<Hook>>,
    additional_gids: Option<Vec<u32>>,
    intel_rdt: Option<Value>,
    net_devices: Option<Vec<Value>>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct DeviceNode {
    path: PathBuf,
    host_path: Option<PathBuf>,
    r#type: String,
    major: u32,
    minor: u32,
    file_mode: Option<u32>,
    permissions: String,
    uid: Option<u32>,
    gid: Option<u32>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Hook {
    hook_name: String,
    path: PathBuf,
    args: Vec<String>,
    env: Vec<String>,
    timeout: Option<u64>,
}

impl NamedEdits {
    fn qualified_name(&self, kind: &str) -> String {
        format!("{kind}={}", self.name.as_str().map_or_else(|| self.name.to_string(), str::to_owned))
    }
}

/// Returns the qualified names of the host's CDI devices, such as `vendor.com/gpu=0`, in the order of their specs. Blocks.
#[must_use]
pub fn device_names() -> Vec<String> {
    let specs = SPEC_DIRS.iter().flat_map(|dir| read_dir(Path::new(dir))).filter_map(|(_, spec)| spec.ok());
    let mut names = Vec::new();
    for spec in specs {
        let of_spec = spec.devices.iter().map(|device| device.qualified_name(&spec.kind));
        let new: Vec<_> = of_spec.filter(|name| !names.contains(name)).collect();
        names.extend(new);
    }
    names
}

/// Describes each spec of the host that has a refused key or mount option.
pub(crate) fn refusals() -> Vec<String> {
    let check_mounts = |spec: Spec| {
        let edits = spec.devices.iter().map(|device| &device.container_edits).chain([&spec.container_edits]);
        edits.flat_map(|edits| edits.mounts.iter().flatten()).try_for_each(Mount::check_options)
    };

    let mut refusals = Vec::new();
    for (path, spec) in SPEC_DIRS.iter().flat_map(|dir| read_dir(Path::new(dir))) {
        // A file that is no YAML object defines no device that a pod could be using.
        if let Err(reason) = spec.and_then(check_mounts)
            && read_document(&path).is_ok_and(|document| document.is_object())
        {
            refusals.push(format!("CDI spec {}: {reason}", path.display()));
        }
    }
    refusals
}

/// Applies the edits of the container's devices.
pub(crate) fn inject(config: &ContainerConfig, prepared: &mut Prepared) -> coracle_cri::Result<()> {
    let all = resolve(config, &SPEC_DIRS.map(Path::new));
    let injected = all.and_then(|all| all.iter().try_for_each(|edits| apply(edits, prepared)));
    injected.map_err(|error| coracle_cri::Error::InvalidArgument(format!("CDI device injection failed: {error}")))
}

/// Returns the edits for the container's devices. Specs are read only if it has any, since drivers write them just before.
fn resolve(config: &ContainerConfig, dirs: &[&Path]) -> Result<Vec<Edits>, String> {
    let annotated = config.annotations.iter().filter(|(key, _)| key.starts_with(ANNOTATION_PREFIX));
    let annotated = annotated.flat_map(|(_, names)| names.split(',')).filter(|name| !name.is_empty());
    let names: Vec<&str> = config.cdi_devices.iter().map(String::as_str).chain(annotated).collect();
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let mut specs = Vec::new();
    let mut problems = String::new();
    // The indexes of spec and device by qualified name; `None` if two specs of one directory have that name.
    let mut index: BTreeMap<String, Option<(usize, usize)>> = BTreeMap::new();
    for dir in dirs {
        let mut found = BTreeMap::new();
        for (path, spec) in read_dir(dir) {
            let Ok(spec) = spec.map_err(|error| problems += &format!("; {}: {error}", path.display())) else {
                continue;
            };
            for (at, device) in spec.devices.iter().enumerate() {
                found
                    .entry(device.qualified_name(&spec.kind))
                    .and_modify(|twice| *twice = None)
                    .or_insert(Some((specs.len(), at)));
            }
            specs.push(spec);
        }
        index.extend(found);
    }
    let mut edits = Vec::new();
    let mut applied = Vec::new();
    for name in names {
        let found = index.get(name).ok_or_else(|| format!("unresolvable CDI devices {name}{problems}"))?;
        let (spec, device) = found.ok_or_else(|| format!("CDI device {name} is defined twice"))?;
        if !applied.iter().any(|(other, _)| *other == spec) {
            edits.push(specs[spec].container_edits.clone());
        }
        if !applied.contains(&(spec, device)) {
            edits.push(specs[spec].devices[device].container_edits.clone());
            applied.push((spec, device));
        }
    }
    Ok(edits)
}

/// Applies edits to a container. They win over its own variables, mounts and devices.
fn apply(edits: &Edits, prepared: &mut Prepared) -> Result<(), String> {
    if edits.intel_rdt.is_some() || edits.net_devices.iter().flatten().next().is_some() {
        return Err("intelRdt and netDevices are not supported".to_owned());
    }
    let spec = &mut prepared.spec;
    for entry in edits.env.iter().flatten() {
        let (name, _) = entry.split_once('=').ok_or_else(|| format!("invalid environment variable {entry:?}"))?;
        spec.process.environment.retain(|existing| existing.split('=').next() != Some(name));
        // The default `HOME` stays last, as under runc.
        let has_home = spec.process.environment.last().is_some_and(|last| last.starts_with("HOME="));
        spec.process.environment.insert(spec.process.environment.len() - usize::from(has_home), entry.clone());
    }
    for node in edits.device_nodes.iter().flatten() {
        let device = device(node, spec.process.uid, spec.process.gid)?;
        let access = if node.permissions.is_empty() { "rwm" } else { &node.permissions };
        if !spec.privileged && access != "none" {
            let kind = if device.character { 'c' } else { 'b' };
            let access = access.to_owned();
            prepared.device_rules.push(DeviceRule {
                kind,
                major: Some(device.major),
                minor: Some(device.minor),
                access,
            });
        }
        spec.devices.retain(|existing| existing.path != device.path);
        spec.devices.push(device);
    }
    for mount in edits.mounts.iter().flatten() {
        let mount = mount.spec()?;
        spec.mounts.retain(|existing| existing.target != mount.target);
        spec.mounts.push(mount);
    }
    for Hook { hook_name, path, args, env, timeout } in edits.hooks.iter().flatten().cloned() {
        if hook_name != "createContainer" {
            return Err(format!("{hook_name} hooks are not supported, only createContainer"));
        }
        spec.hooks.push(HookSpec { path, arguments: args, environment: env, timeout_seconds: timeout });
    }
    for gid in edits.additional_gids.iter().flatten() {
        if *gid != 0 && !spec.process.groups.contains(gid) {
            spec.process.groups.push(*gid);
            prepared.user.groups.push(*gid);
        }
    }
    Ok(())
}

fn read_dir(dir: &Path) -> Vec<(PathBuf, Result<Spec, String>)> {
    let mut paths: Vec<PathBuf> =
        std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.retain(|path| path.extension().is_some_and(|suffix| suffix == "json" || suffix == "yaml") && path.is_file());
    paths.sort();
    paths.into_iter().map(|path| (path.clone(), read_spec(&path))).collect()
}

fn read_spec(path: &Path) -> Result<Spec, String> {
    parse(read_document(path)?)
}

/// Returns whether `document` is a spec whose mounts are all supported.
pub fn is_valid_spec(document: Value) -> bool {
    let Ok(spec) = parse(document) else { return false };
    let edits = spec.devices.iter().map(|device| &device.container_edits).chain([&spec.container_edits]);
    edits.flat_map(|edits| edits.mounts.iter().flatten()).all(|mount| mount.spec().is_ok())
}

/// As upstream, an unknown key makes the whole spec unusable.
fn parse(mut document: Value) -> Result<Spec, String> {
    if let Some(key) = CDI.check(&mut document, Case::Any).map_err(|error| error.to_string())?.first() {
        return Err(format!("unknown key {key}"));
    }
    coracle_json::from_value(document).map_err(|error| error.to_string())
}

fn read_document(path: &Path) -> Result<Value, String> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(SPEC_BYTES_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(|error| error.to_string())? as u64 > SPEC_BYTES_MAX {
        return Err(format!("larger than {SPEC_BYTES_MAX} bytes"));
    }
    let document = yaml::first(&yaml::without_empty_documents(&yaml::text(&bytes)?))?;
    Ok(document.value)
}

/// What a spec omits comes from the host's node. A container that is not root owns the device.
fn device(node: &DeviceNode, uid: u32, gid: u32) -> Result<DeviceSpec, String> {
    let host_path = node.host_path.as_ref().unwrap_or(&node.path);
    let host = coracle_host::fs::device_node(host_path);
    let (character, major, minor) = match (node.r#type.as_str(), &host) {
        ("c" | "u" | "b", _) if node.major != 0 => (node.r#type != "b", node.major, node.minor),
        ("" | "c" | "u" | "b", Some(host)) => (host.character, host.major, host.minor),
        _ => return Err(format!("{} is not a character or block device", host_path.display())),
    };
    let mode = node.file_mode.or(host.map(|host| host.mode)).unwrap_or(0o666) & 0o777;
    let path = Path::new("/").join(&node.path);
    let uid = node.uid.unwrap_or(uid);
    let gid = node.gid.unwrap_or(gid);
    Ok(DeviceSpec { path, host_path: host_path.clone(), character, major, minor, mode, uid, gid })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(value: &str) -> String {
        format!(
            "cdiVersion: 0.6.0\nkind: x.io/gpu\ncontainerEdits: {{env: [ALL={value}]}}\ndevices:\n- {{name: 0, containerEdits: {{env: [A={value}]}}}}\n- {{name: b, containerEdits: {{env: [B={value}]}}}}\n"
        )
    }

    #[test]
    fn resolves_names_by_directory_priority() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().expect("directory"));
        let write =
            |dir: usize, name: &str, text: &str| std::fs::write(dirs[dir].path().join(name), text).expect("write");
        let variables = |names: &[&str]| {
            let cdi_devices = names.iter().map(|name| (*name).to_owned()).collect();
            let annotations = [("cdi.k8s.io/plugin".to_owned(), "x.io/gpu=b".to_owned())].into();
            let config = ContainerConfig { cdi_devices, annotations, ..ContainerConfig::default() };
            let edits = resolve(&config, &[dirs[0].path(), dirs[1].path()])?;
            Ok::<_, String>(edits.into_iter().flat_map(|edits| edits.env).flatten().collect::<Vec<_>>().join(" "))
        };
        write(0, "static.yaml", &spec("static"));
        write(1, "dynamic.yaml", &spec("dynamic"));
        write(1, "broken.json", "{");
        assert_eq!(variables(&["x.io/gpu=0", "x.io/gpu=0"]).as_deref(), Ok("ALL=dynamic A=dynamic B=dynamic"));
        let error = variables(&["x.io/gpu=9"]).expect_err("unknown");
        assert!(error.starts_with("unresolvable CDI devices x.io/gpu=9; ") && error.contains("broken.json"), "{error}");
        write(1, "again.yaml", &spec("again"));
        assert!(variables(&[]).expect_err("conflict").contains("defined twice"));
    }

    #[test]
    fn keys_count_in_any_case_and_unknown_keys_are_refused() {
        let with = |node: Value| parse(coracle_json::json!({"containerEdits": {"deviceNodes": [node]}}));
        let spec = with(coracle_json::json!({"Permissions": "r"})).expect("valid");
        assert_eq!(spec.container_edits.device_nodes.expect("nodes")[0].permissions, "r");

        let error = with(coracle_json::json!({"permission": "r"})).err();
        assert_eq!(error.as_deref(), Some("unknown key containerEdits.deviceNodes.permission"));
    }
}
