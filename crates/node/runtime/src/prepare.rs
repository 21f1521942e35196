//! Translates a CRI container configuration into the spec that a shim runs.

use std::path::{Component, Path, PathBuf};

use coracle_cri as cri;
use coracle_cri::{ContainerConfig, Error, NamespaceMode, PodSandboxConfig, Result};
use coracle_host::caps::Caps;
use coracle_host::cgroup::{DeviceRule, Limits, WeightScale};
use coracle_host::userns::{IdMap, IdRange};
use coracle_host::{Context, fs as host_fs, rootless};
use coracle_image::{ImageConfig, ImageRecord, ImageStore};

use crate::records::Directories;
use crate::spec::{ContainerSpec, DeviceSpec, MountSource, MountSpec, PidMode, ProcessSpec, Propagation, StopSpec};
use crate::users::{Tables, User};
use crate::{apparmor, cdi, privileges, propagation, seccomp, signals};

/// Source: containerd `defaultUnixEnv`.
const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Source: kubelet `podTerminationGracePeriodLabel`.
const GRACE_PERIOD_ANNOTATION: &str = "io.kubernetes.pod.terminationGracePeriod";
/// Sandbox files that are mounted into each container, unless it has its own mount at that path.
const SANDBOX_FILES: [(&str, &str); 3] =
    [("resolv.conf", "/etc/resolv.conf"), ("hostname", "/etc/hostname"), ("hosts", "/etc/hosts")];

/// The inputs for one container spec.
pub(crate) struct Request<'a> {
    pub id: &'a str,
    pub sandbox_id: &'a str,
    pub config: &'a ContainerConfig,
    pub sandbox: &'a PodSandboxConfig,
    pub image: &'a ImageConfig,
    pub layers: Vec<PathBuf>,
    pub dirs: &'a Directories,
    pub images: &'a ImageStore,
    /// Capabilities of this process.
    pub own_caps: Caps,
    /// Prefix of the names that this runtime gives to objects of the host.
    pub instance: &'a str,
    /// Whether an OCI runtime runs the pod.
    pub has_oci_runtime: bool,
    /// See [`crate::Config::kubelet_root`].
    pub kubelet_root: Option<&'a Path>,
}

/// A spec without cgroups and log path, which the caller adds.
pub(crate) struct Prepared {
    pub spec: ContainerSpec,
    pub user: User,
    pub device_rules: Vec<DeviceRule>,
}

/// Returns the distinct layer directories of an image, the lowest first. An image without layers gets the empty one.
pub(crate) fn layer_dirs(image: &ImageRecord, images: &ImageStore, dirs: &Directories) -> Vec<PathBuf> {
    let layers = coracle_host::mount::distinct_layers(&images.layer_dirs(&image.layers));
    if layers.is_empty() { vec![dirs.empty_layer()] } else { layers }
}

pub(crate) fn container(request: Request<'_>) -> Result<Prepared> {
    let context = &request.config.linux.security_context;
    let invalid = Error::InvalidArgument;
    let tables = Tables::read(&request.layers).map_err(internal)?;
    let user = tables.resolve(context, &request.image.config.user).map_err(invalid)?;
    let (devices, device_rules) = devices(request.config, default_device_rules())?;
    let dir = request.dirs.container(request.id);
    let hostname = match request.sandbox.hostname.as_str() {
        "" => coracle_host::info::machine().hostname,
        name => name.to_owned(),
    };
    let host = ProcessHost { hostname: &hostname, own_caps: request.own_caps, instance: request.instance };
    // Unlike Docker, Kubernetes defines that a privileged container has no filter.
    let seccomp = if context.privileged { &cri::SecurityProfile::Unconfined } else { &context.seccomp };
    let process = process(request.config, request.image, &user, seccomp, host)?;
    let spec = ContainerSpec {
        id: request.id.to_owned(),
        upper: dir.join("upper"),
        work: dir.join("work"),
        rootfs: dir.join("rootfs"),
        readonly_rootfs: context.readonly_rootfs,
        users: users(request.sandbox),
        lower: dir.join("lower"),
        mounts: mounts(&request)?,
        devices,
        privileged: context.privileged,
        pid: match context.namespaces.pid {
            NamespaceMode::Pod => PidMode::Pod,
            NamespaceMode::Container => PidMode::Own,
            NamespaceMode::Node => PidMode::Host,
            NamespaceMode::Target => PidMode::Container(context.namespaces.target_id.clone()),
        },
        masked_paths: if context.privileged { Vec::new() } else { context.masked_paths.clone() },
        readonly_paths: if context.privileged { Vec::new() } else { context.readonly_paths.clone() },
        shm: Some(match context.namespaces.ipc {
            NamespaceMode::Node => PathBuf::from("/dev/shm"),
            _ => request.dirs.shm(request.sandbox_id),
        }),
        process,
        stdin: request.config.stdin,
        stdin_once: request.config.stdin_once,
        stop: stop_spec(request.config, request.image),
        layers: request.layers,
        ..ContainerSpec::default()
    };
    let mut prepared = Prepared { spec, user, device_rules };
    cdi::inject(request.config, &mut prepared, request.has_oci_runtime, request.kubelet_root)?;
    Ok(prepared)
}

fn stop_spec(config: &ContainerConfig, image: &ImageConfig) -> StopSpec {
    let default = StopSpec::default();
    let name = config.stop_signal.as_ref().unwrap_or(&image.config.stop_signal);
    let signal = signals::number(name);
    if signal.is_none() && !name.is_empty() {
        tracing::warn!(object = config.user_specified_image, "unknown stop signal {name:?}, using SIGTERM");
    }
    let grace_seconds = config.annotations.get(GRACE_PERIOD_ANNOTATION).and_then(|seconds| seconds.parse().ok());
    StopSpec { signal: signal.unwrap_or(default.signal), grace_seconds: grace_seconds.unwrap_or(default.grace_seconds) }
}

/// Returns the ID mappings of the pod's user namespace, if it has one.
pub(crate) fn users(sandbox: &PodSandboxConfig) -> Option<IdMap> {
    let namespace = sandbox.linux.security_context.namespaces.user.as_ref()?;
    let ranges = |list: &[cri::IdMapping]| {
        let each = list.iter().map(|mapping| IdRange {
            inside: mapping.container_id,
            outside: mapping.host_id,
            length: mapping.length,
        });
        each.collect()
    };
    Some(IdMap { uids: ranges(&namespace.uids), gids: ranges(&namespace.gids) })
}

fn internal(error: impl std::fmt::Display) -> Error {
    Error::Internal(error.to_string())
}

/// What a process takes from its surroundings. The fields are those of [`Request`].
pub(crate) struct ProcessHost<'a> {
    pub hostname: &'a str,
    pub own_caps: Caps,
    pub instance: &'a str,
}

pub(crate) fn process(
    config: &ContainerConfig,
    image: &ImageConfig,
    user: &User,
    seccomp: &cri::SecurityProfile,
    host: ProcessHost<'_>,
) -> Result<ProcessSpec> {
    let context = &config.linux.security_context;
    rootless::require_ids(&[user.uid], &[&[user.gid], user.groups.as_slice()].concat())
        .map_err(|error| Error::InvalidArgument(error.to_string()))?;
    let caps = privileges::capabilities(context, host.own_caps);
    let working_dir = [&config.working_dir, &image.config.working_dir].into_iter().find(|dir| !dir.is_empty());
    let working_dir = working_dir.cloned().unwrap_or_else(|| "/".to_owned());
    let filter = seccomp::filter(seccomp, caps).map_err(Error::InvalidArgument)?;
    Ok(ProcessSpec {
        arguments: arguments(config, image)?,
        environment: environment(config, image, host.hostname, &user.home),
        binary_environment: config
            .binary_envs
            .iter()
            .map(|(name, value)| [name.as_bytes(), b"=", value].concat())
            .collect(),
        working_dir: Path::new("/").join(working_dir).to_string_lossy().into_owned(),
        uid: user.uid,
        gid: user.gid,
        groups: user.groups.clone(),
        keeps_groups: false,
        caps,
        no_new_privs: context.no_new_privs,
        seccomp_logs: filter.as_ref().is_some_and(|filter| filter.logs),
        seccomp: filter.map(|filter| filter.program),
        apparmor_profile: apparmor::profile_for(context, host.instance)?,
        selinux_label: None,
        tty: config.tty,
        terminal_size: None,
        ulimits: Vec::new(),
        oom_score_adj: config.linux.resources.oom_score_adj,
    })
}

/// Source: Kubernetes, "Define a Command and Arguments for a Container": a command drops the image's arguments too.
fn arguments(config: &ContainerConfig, image: &ImageConfig) -> Result<Vec<String>> {
    let mut command = config.command.clone();
    let mut args = config.args.clone();
    if command.is_empty() {
        if args.is_empty() {
            args.clone_from(&image.config.cmd);
        }
        // `ENTRYPOINT [""]` clears the entrypoint of the base image. Source: containerd `WithProcessArgs`.
        if image.config.entrypoint != [""] {
            command.clone_from(&image.config.entrypoint);
        }
    }
    command.append(&mut args);
    if command.first().is_none_or(String::is_empty) {
        return Err(Error::InvalidArgument("no command specified".into()));
    }
    Ok(command)
}

/// Merges the runtime's defaults, the image's variables and the container's, in rising precedence. Source: containerd
/// `buildLinuxSpec`; runc `setupUser` for `HOME`.
fn environment(config: &ContainerConfig, image: &ImageConfig, hostname: &str, home: &str) -> Vec<String> {
    let defaults =
        [DEFAULT_PATH.split_once('='), Some(("HOSTNAME", hostname)), config.tty.then_some(("TERM", "xterm"))];
    // Images in the wild have entries without a name or a value.
    let of_image = image.config.env.iter().filter_map(|entry| entry.split_once('='));
    let of_container = config.envs.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let mut entries: Vec<(&str, &str)> = Vec::new();
    for (name, value) in defaults.into_iter().flatten().chain(of_image).chain(of_container) {
        match entries.iter_mut().find(|(existing, _)| *existing == name) {
            Some(entry) => entry.1 = value,
            None => entries.push((name, value)),
        }
    }
    entries.retain(|entry| !entry.0.is_empty() && *entry != ("HOME", ""));
    if !entries.iter().any(|(name, _)| *name == "HOME") {
        entries.push(("HOME", home));
    }
    entries.into_iter().map(|(name, value)| format!("{name}={value}")).collect()
}

fn mounts(request: &Request<'_>) -> Result<Vec<MountSpec>> {
    let mut mounts = Vec::new();
    let context = &request.config.linux.security_context;
    for (file, target) in SANDBOX_FILES {
        let source = request.dirs.sandbox(request.sandbox_id).join(file);
        let taken = request.config.mounts.iter().any(|mount| Path::new(&mount.container_path) == Path::new(target));
        if !taken && source.exists() {
            mounts.push(MountSpec {
                source: MountSource::Path(source),
                target: target.into(),
                readonly: context.readonly_rootfs,
                recursive_readonly: false,
                restrictions: Vec::new(),
                propagation: Propagation::Private,
            });
        }
    }
    for mount in &request.config.mounts {
        mounts.push(mount_spec(mount, request)?);
    }
    // Parents must be mounted before the mounts inside them.
    mounts.sort_by_key(|mount| mount.target.components().count());
    Ok(mounts)
}

fn mount_spec(mount: &cri::Mount, request: &Request<'_>) -> Result<MountSpec> {
    let Request { images, dirs, .. } = request;
    let source = match &mount.image {
        Some(image) if !mount.readonly => {
            return Err(Error::InvalidArgument(format!("the mount of image {image:?} must be read-only")));
        }
        Some(image) => {
            let record = images.find(image).ok_or_else(|| Error::NotFound(format!("image {image:?}: not found")))?;
            let mut layers = layer_dirs(&record, images, dirs);
            if layers.len() == 1 {
                // A single layer would be bind-mounted, which shows its whiteouts as device nodes.
                layers.insert(0, dirs.empty_layer());
            }
            if is_in_no_layer(&layers, Path::new(&mount.image_sub_path)) {
                let path = &mount.image_sub_path;
                return Err(Error::InvalidArgument(format!("subPath {path:?} does not exist in image {image:?}")));
            }
            MountSource::Image { layers, sub_path: mount.image_sub_path.clone() }
        }
        None => MountSource::Path(host_source(mount)?),
    };
    let target = Path::new("/").join(&mount.container_path);
    check_target(&target, &source)?;
    if let (MountSource::Path(path), false) = (&source, mount.propagation == cri::MountPropagation::Private) {
        propagation::share(path, &dirs.run).map_err(internal)?;
    }
    Ok(MountSpec {
        source,
        target,
        readonly: mount.readonly,
        recursive_readonly: mount.recursive_read_only,
        restrictions: Vec::new(),
        propagation: mount.propagation.into(),
    })
}

/// Returns whether an image certainly lacks a path. Behind a symlink or a whiteout, only the mount can tell.
fn is_in_no_layer(layers: &[PathBuf], path: &Path) -> bool {
    let mut dirs = layers.to_vec();
    for component in path.components() {
        let std::path::Component::Normal(name) = component else { return false };
        dirs.iter_mut().for_each(|dir| dir.push(name));
        dirs.retain(|dir| !dir.symlink_metadata().is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound));
        if dirs.iter().any(|dir| !dir.symlink_metadata().is_ok_and(|metadata| metadata.is_dir())) {
            return false;
        }
    }
    dirs.is_empty()
}

/// Rejects a path that names `/proc` when the container is created. Its start checks where the path really leads.
pub(crate) fn check_target(target: &Path, source: &MountSource) -> Result<()> {
    let is_proc = || matches!(source, MountSource::Path(path) if host_fs::is_proc(path));
    proc_refusal(target, is_proc).map_or(Ok(()), |message| Err(Error::InvalidArgument(message)))
}

/// Returns the error for a mount inside `/proc`, except on the files that tools like LXCFS override. Source: runc
/// `checkProcMount`.
pub(crate) fn proc_refusal(target: &Path, is_source_proc: impl FnOnce() -> bool) -> Option<String> {
    const OVERRIDABLE: [&str; 10] = [
        "cpuinfo",
        "diskstats",
        "meminfo",
        "stat",
        "swaps",
        "uptime",
        "loadavg",
        "slabinfo",
        "sys/kernel/ns_last_pid",
        "sys/crypto/fips_enabled",
    ];
    let plain = clean_path(target);
    let inside = plain.strip_prefix("/proc").ok()?;
    if OVERRIDABLE.iter().any(|name| inside == Path::new(name)) || (inside.as_os_str().is_empty() && is_source_proc()) {
        return None;
    }
    Some(format!("{:?} cannot be mounted because it is inside /proc", target.display().to_string()))
}

/// Returns `path` as an absolute path without `.` and `..`, resolved lexically.
pub(crate) fn clean_path(path: &Path) -> PathBuf {
    let mut clean = PathBuf::from("/");
    for component in path.components() {
        match component {
            Component::ParentDir => drop(clean.pop()),
            Component::Normal(name) => clean.push(name),
            _ => {}
        }
    }
    clean
}

/// Resolves a mount's host path. A missing one is created as a directory, unless it must exist.
fn host_source(mount: &cri::Mount) -> Result<PathBuf> {
    if mount.host_path.is_empty() {
        return Err(Error::InvalidArgument("mount without a host path".into()));
    }
    let path = Path::new(&mount.host_path);
    if !mount.must_exist && std::fs::symlink_metadata(path).is_err() {
        std::fs::create_dir_all(path).context(|| format!("failed to mkdir {}", path.display())).map_err(internal)?;
    }
    path.canonicalize().context(|| format!("failed to resolve symlink {}", path.display())).map_err(internal)
}

/// Unlike Docker, containerd does not let a container open the host's console through a node that it has made.
fn default_device_rules() -> Vec<DeviceRule> {
    let is_console = |rule: &DeviceRule| rule.major == Some(5) && rule.minor == Some(1);
    DeviceRule::defaults().into_iter().filter(|rule| !is_console(rule)).collect()
}

/// Returns the container's device nodes, and `rules` with those that allow them.
pub(crate) fn devices(
    config: &ContainerConfig,
    mut rules: Vec<DeviceRule>,
) -> Result<(Vec<DeviceSpec>, Vec<DeviceRule>)> {
    let mut specs = Vec::new();
    for device in &config.devices {
        let host_path = Path::new(&device.host_path);
        let spec = device_spec(host_path, Path::new(&device.container_path))
            .ok_or_else(|| Error::InvalidArgument(format!("{:?} is not a device node", device.host_path)))?;
        let access = if device.permissions.is_empty() { "rwm" } else { &device.permissions };
        rules.push(DeviceRule {
            kind: if spec.character { 'c' } else { 'b' },
            major: Some(spec.major),
            minor: Some(spec.minor),
            access: access.to_owned(),
        });
        specs.push(spec);
    }
    if config.linux.security_context.privileged {
        // Appended after the requested devices, which win if names collide.
        find_devices(Path::new("/dev"), &mut specs);
        rules = DeviceRule::all();
    }
    Ok((specs, rules))
}

fn device_spec(host_path: &Path, container_path: &Path) -> Option<DeviceSpec> {
    let node = host_fs::device_node(host_path)?;
    Some(DeviceSpec {
        path: container_path.to_owned(),
        host_path: host_path.to_owned(),
        character: node.character,
        is_fifo: false,
        major: node.major,
        minor: node.minor,
        mode: node.mode,
        uid: node.uid,
        gid: node.gid,
    })
}

/// Collects all host devices, except those that each container has its own instance of. Source: containerd
/// `HostDevices`.
fn find_devices(dir: &Path, found: &mut Vec<DeviceSpec>) {
    const OWN: [&str; 8] = ["pts", "shm", "fd", "mqueue", ".lxc", ".lxd-mounts", ".udev", "console"];
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        let name = entry.file_name();
        if OWN.iter().any(|own| *own == name) || entry.file_type().is_ok_and(|kind| kind.is_symlink()) {
            continue;
        }
        match device_spec(&path, &path) {
            Some(spec) => found.push(spec),
            None if path.is_dir() => find_devices(&path, found),
            None => {}
        }
    }
}

/// Converts CRI resources to cgroup limits.
pub(crate) fn limits(resources: &cri::LinuxContainerResources) -> Limits {
    Limits {
        cpu_shares: resources.cpu_shares,
        weight_scale: WeightScale::Container,
        cpu_quota: resources.cpu_quota,
        cpu_period: resources.cpu_period,
        memory: resources.memory_limit,
        pids: resources.pids_limit,
        cpuset_cpus: resources.cpuset_cpus.clone(),
        cpuset_mems: resources.cpuset_mems.clone(),
        hugepages: resources.hugepage_limits.clone(),
        unified: resources.unified.iter().map(|(file, value)| (file.clone(), value.clone())).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sub_path_is_missing_only_if_no_layer_can_have_it() {
        let dir = tempfile::tempdir().expect("create directory");
        let layers = ["lower", "upper"].map(|name| dir.path().join(name));
        std::fs::create_dir_all(layers[0].join("a/b")).expect("create directory");
        std::fs::create_dir_all(layers[1].join("a")).expect("create directory");
        std::os::unix::fs::symlink("/a", layers[1].join("link")).expect("link");

        let missing = ["", "a/b", "link/b", "a/c", "c/d"].map(|path| is_in_no_layer(&layers, Path::new(path)));
        assert_eq!(missing, [false, false, false, true, true]);
    }

    #[test]
    fn rejects_mounts_inside_proc() {
        let check = |target: &str, source: &str| {
            check_target(Path::new(target), &MountSource::Path(source.into())).err().map(|error| error.to_string())
        };
        for (target, source) in [("/proc", "/proc"), ("/proc/uptime", "/tmp"), ("/process", "/tmp"), ("/data", "/tmp")]
        {
            assert_eq!(check(target, source), None, "{target}");
        }
        for target in ["/proc", "/proc/", "/data/../proc", "/proc/self", "/proc/sys/net"] {
            let error = check(target, "/tmp").expect(target);
            assert!(error.contains("cannot be mounted because it is inside /proc"), "{error}");
        }
    }

    #[test]
    fn command_and_args_override_the_image() {
        let strings = |list: &[&str]| list.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
        let mut image = ImageConfig::default();
        image.config.entrypoint = strings(&["entry"]);
        image.config.cmd = strings(&["cmd"]);
        let check = |command: &[&str], args: &[&str], expected: &[&str]| {
            let config =
                ContainerConfig { command: strings(command), args: strings(args), ..ContainerConfig::default() };
            assert_eq!(arguments(&config, &image).unwrap(), strings(expected));
        };
        check(&[], &[], &["entry", "cmd"]);
        check(&["c"], &[], &["c"]);
        check(&[], &["a"], &["entry", "a"]);
        check(&["c"], &["a"], &["c", "a"]);
        assert!(arguments(&ContainerConfig::default(), &ImageConfig::default()).is_err());
    }

    #[test]
    fn empty_entrypoint_runs_the_images_cmd() {
        let mut image = ImageConfig::default();
        image.config.entrypoint = vec![String::new()];
        image.config.cmd = vec!["cmd".into()];
        assert_eq!(arguments(&ContainerConfig::default(), &image).unwrap(), ["cmd"]);
    }

    #[test]
    fn image_overrides_default_variables_and_container_overrides_image() {
        let mut image = ImageConfig::default();
        let env = ["PATH=/app", "HOSTNAME=0.0.0.0", "TERM=dumb", "A=1", "B=x=y", "BARE", "=nameless", "HOME="];
        image.config.env = env.map(str::to_owned).into();
        let config = ContainerConfig { envs: vec![("A".into(), "2".into())], tty: true, ..ContainerConfig::default() };
        let expected = ["PATH=/app", "HOSTNAME=0.0.0.0", "TERM=dumb", "A=2", "B=x=y", "HOME=/home/web"];
        assert_eq!(environment(&config, &image, "pod", "/home/web"), expected);
    }
}
