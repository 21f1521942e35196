//! Translates a container's spec into the `config.json` of an OCI bundle.

use std::path::{Path, PathBuf};

use coracle_host::caps::{self, Caps};
use coracle_json::{Value, json};

use crate::spec::{ContainerSpec, OciSpec, PidMode, ProcessSpec, Propagation};

/// `volumes` holds the prepared source of each of the spec's mounts. The pod's namespaces are those of `shim_pid`, and a
/// shared PID namespace is that of `joined_pid`.
pub(crate) fn container_config(
    spec: &ContainerSpec,
    oci: &OciSpec,
    rootfs: &Path,
    volumes: &[PathBuf],
    (shim_pid, joined_pid): (i32, Option<i32>),
) -> Value {
    let join = |kind: &str, file: &str, pid: i32| json!({"type": kind, "path": format!("/proc/{pid}/ns/{file}")});
    let mut namespaces = vec![json!({"type": "mount"})];
    namespaces
        .extend([("network", "net"), ("ipc", "ipc"), ("uts", "uts")].map(|(kind, file)| join(kind, file, shim_pid)));
    namespaces.extend(joined_pid.map(|pid| join("pid", "pid", pid)));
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
    json!({
        "ociVersion": "1.0.2",
        "root": {"path": text(rootfs), "readonly": spec.readonly_rootfs},
        "process": process_config(&spec.process),
        "mounts": mounts(spec, volumes),
        "hooks": {"createContainer": hooks(spec)},
        "linux": linux,
    })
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
    for (volume, source) in spec.mounts.iter().zip(volumes) {
        let propagation = match volume.propagation {
            Propagation::Private => "rprivate",
            Propagation::HostToContainer => "rslave",
            Propagation::Bidirectional => "rshared",
        };
        let mut options = vec!["rbind", propagation];
        options.extend(volume.readonly.then_some("ro"));
        options.extend(volume.restrictions.iter().map(|restriction| restriction.option()));
        mounts.push(mount("bind", &text(source), &text(&volume.target), &options.join(",")));
    }
    mounts
}

fn hooks(spec: &ContainerSpec) -> Vec<Value> {
    let each = spec.hooks.iter().map(|hook| {
        json!({"path": text(&hook.path), "args": hook.arguments, "env": hook.environment, "timeout": hook.timeout_seconds})
    });
    each.collect()
}

fn devices(spec: &ContainerSpec) -> Vec<Value> {
    let devices = spec.devices.iter().map(|device| {
        json!({
            "path": text(&device.path), "type": if device.character { "c" } else { "b" },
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
