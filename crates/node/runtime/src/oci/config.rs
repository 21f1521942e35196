//! Translates a container's spec into the `config.json` of an OCI bundle.

use std::path::{Path, PathBuf};

use coracle_cdi::Stage;
use coracle_host::caps::{self, Caps};
use coracle_json::{Map, Value, json};

use crate::spec::{ContainerSpec, HookSpec, MountSource, MountSpec, OciSpec, PidMode, ProcessSpec, Propagation};

/// What exists only once the shim starts a container.
#[derive(Clone, Copy)]
pub(crate) struct Placement<'a> {
    /// The prepared source of each of the spec's mounts.
    pub volumes: &'a [PathBuf],
    /// The pod's namespaces are those of this process.
    pub shim_pid: i32,
    /// A process in the PID namespace that the container shares.
    pub joined_pid: Option<i32>,
}

/// Without `placement`, the result only describes the container, as its hooks need.
pub(crate) fn container_config(
    spec: &ContainerSpec,
    oci: &OciSpec,
    rootfs: &Path,
    placement: Option<Placement<'_>>,
) -> Value {
    let join = |kind: &str, file: &str, pid: Option<i32>| match pid {
        Some(pid) => json!({"type": kind, "path": format!("/proc/{pid}/ns/{file}")}),
        None => json!({"type": kind}),
    };
    let shim_pid = placement.map(|placement| placement.shim_pid);
    let mut namespaces = vec![json!({"type": "mount"})];
    namespaces
        .extend([("network", "net"), ("ipc", "ipc"), ("uts", "uts")].map(|(kind, file)| join(kind, file, shim_pid)));
    if !matches!(spec.pid, PidMode::Own | PidMode::Host) {
        namespaces.push(join("pid", "pid", placement.and_then(|placement| placement.joined_pid)));
    }
    namespaces.extend((spec.pid == PidMode::Own).then(|| json!({"type": "pid"})));
    namespaces.extend(spec.has_cgroup_namespace().then(|| json!({"type": "cgroup"})));
    let is_shared = spec.mounts.iter().any(|mount| mount.propagation == Propagation::Bidirectional);
    let mut linux = json!({
        "namespaces": namespaces,
        // The cgroup has its limits already, but an OCI runtime always replaces the rules for devices.
        "cgroupsPath": format!("/{}", spec.cgroup.trim_start_matches('/')),
        "resources": {"devices": device_rules(oci)},
        "devices": devices(spec),
        "maskedPaths": spec.masked_paths,
        "readonlyPaths": spec.readonly_paths,
        "rootfsPropagation": if is_shared { "rshared" } else { "rslave" },
    });
    if let Some(profile) = oci.seccomp.as_deref().and_then(|text| coracle_json::from_str::<Value>(text).ok()) {
        linux["seccomp"] = profile;
    }
    if let Some(label) = &spec.mount_label {
        linux["mountLabel"] = json!(label);
    }
    let mut config = json!({
        "ociVersion": super::VERSION,
        "root": {"path": text(rootfs), "readonly": spec.readonly_rootfs},
        "process": process_config(&spec.process),
        "mounts": mounts(spec, placement.map_or(&[], |placement| placement.volumes)),
        "hooks": hooks(spec),
        "linux": linux,
    });
    if !spec.annotations.is_empty() {
        config["annotations"] = json!(spec.annotations);
    }
    config
}

/// The OOM score and the resource limits are inherited.
pub(crate) fn process_config(process: &ProcessSpec) -> Value {
    let has = |name: &&str| Caps::from_name(name).is_some_and(|cap| process.caps.contains(cap));
    let names: Vec<String> = caps::NAMES.into_iter().filter(has).map(|name| format!("CAP_{name}")).collect();
    let mut config = json!({
        "terminal": process.tty,
        "user": {"uid": process.uid, "gid": process.gid, "additionalGids": process.groups},
        "args": process.arguments,
        "env": process.environment,
        "cwd": process.working_dir,
        "capabilities": {"bounding": names, "effective": names, "permitted": names},
        "noNewPrivileges": process.no_new_privs,
    });
    if let Some(profile) = &process.apparmor_profile {
        config["apparmorProfile"] = json!(profile);
    }
    if let Some(label) = &process.selinux_label {
        config["selinuxLabel"] = json!(label);
    }
    config
}

fn mounts(spec: &ContainerSpec, volumes: &[PathBuf]) -> Vec<Value> {
    let mount = |kind: &str, source: &str, destination: &str, options: &str| {
        let options: Vec<&str> = options.split(',').collect();
        json!({"type": kind, "source": source, "destination": destination, "options": options})
    };
    let system = if spec.privileged { "nosuid,noexec,nodev,rw" } else { "nosuid,noexec,nodev,ro" };
    let mut mounts = vec![
        mount("proc", "proc", "/proc", "nosuid,noexec,nodev"),
        mount("tmpfs", "tmpfs", "/dev", "nosuid,mode=755,size=65536k"),
        mount("devpts", "devpts", "/dev/pts", "nosuid,noexec,newinstance,ptmxmode=0666,mode=0620,gid=5"),
        mount("mqueue", "mqueue", "/dev/mqueue", "nosuid,noexec,nodev"),
        mount("sysfs", "sysfs", "/sys", system),
        mount("cgroup", "cgroup", "/sys/fs/cgroup", system),
    ];
    mounts.extend(spec.shm.as_deref().map(|shm| mount("bind", &text(shm), "/dev/shm", "rbind,rprivate")));
    for (index, volume) in spec.mounts.iter().enumerate() {
        let propagation = match volume.propagation {
            Propagation::Private => "rprivate",
            Propagation::HostToContainer => "rslave",
            Propagation::Bidirectional => "rshared",
        };
        let mut options = vec!["rbind", propagation];
        options.extend(volume.readonly.then_some("ro"));
        options.extend(volume.restrictions.iter().map(|restriction| restriction.option()));
        mounts.push(mount("bind", &source(volume, volumes.get(index)), &text(&volume.target), &options.join(",")));
    }
    mounts
}

/// Returns the host's own path where that gives the same mount as the `prepared` one, because runtimes read meaning into it.
/// NVIDIA's recognizes a request for a GPU by the source `/dev/null`.
fn source(volume: &MountSpec, prepared: Option<&PathBuf>) -> String {
    let is_plain = !volume.recursive_readonly && volume.propagation != Propagation::Bidirectional;
    match (&volume.source, prepared) {
        (MountSource::Path(path), _) if is_plain => text(path),
        (_, Some(prepared)) => text(prepared),
        (MountSource::Path(path) | MountSource::SingleMount(path), None) => text(path),
        (MountSource::Beneath { dir, path }, None) => text(&dir.join(path)),
        (MountSource::Image { .. } | MountSource::Tmpfs { .. } | MountSource::FileSystem { .. }, None) => {
            "none".to_owned()
        }
    }
}

fn hooks(spec: &ContainerSpec) -> Map {
    let entry = |hook: &HookSpec| json!({"path": text(&hook.path), "args": hook.arguments, "env": hook.environment, "timeout": hook.timeout_seconds});
    let of_stage = |stage: Stage| Vec::from_iter(spec.hooks_at(stage).into_iter().map(entry));
    let stages = Stage::ALL.into_iter().map(|stage| (stage, of_stage(stage))).filter(|(_, hooks)| !hooks.is_empty());
    stages.map(|(stage, hooks)| (stage.name().to_owned(), Value::from(hooks))).collect()
}

fn devices(spec: &ContainerSpec) -> Vec<Value> {
    let devices = spec.devices.iter().map(|device| {
        let kind = match device {
            _ if device.is_fifo => "p",
            _ if device.character => "c",
            _ => "b",
        };
        json!({
            "path": text(&device.path), "type": kind,
            "major": device.major, "minor": device.minor,
            "fileMode": device.mode & 0o7777, "uid": device.uid, "gid": device.gid,
        })
    });
    devices.collect()
}

fn device_rules(oci: &OciSpec) -> Vec<Value> {
    let allowed = oci.device_rules.iter().map(|rule| {
        let mut entry = json!({"allow": true, "type": rule.kind.to_string(), "access": rule.access});
        for (name, number) in [("major", rule.major), ("minor", rule.minor)] {
            if let Some(number) = number {
                entry[name] = json!(number);
            }
        }
        entry
    });
    [json!({"allow": false, "access": "rwm"})].into_iter().chain(allowed).collect()
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_mount_names_the_hosts_path() {
        let mount = |propagation| MountSpec {
            source: MountSource::Path("/dev/null".into()),
            target: "/gpu".into(),
            readonly: true,
            recursive_readonly: false,
            restrictions: Vec::new(),
            propagation,
        };
        let prepared = PathBuf::from("/prepared");
        assert_eq!(source(&mount(Propagation::Private), Some(&prepared)), "/dev/null");
        assert_eq!(source(&mount(Propagation::Bidirectional), Some(&prepared)), "/prepared");
    }
}
