//! The root file system of a container: overlay, system mounts, volumes, masked and read-only paths.

use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use coracle_host::mount::{self, Attributes, NewAttributes, OverlayUpper};
use coracle_host::{Context, Error, Result, fs as host_fs, process, rootless};
use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

use super::{Failure, SharedPidNamespace, dev, mount_point};
use crate::spec::{ContainerSpec, MountSource, MountSpec, PidMode, Propagation};

const RESTRICTED: NewAttributes = NewAttributes { readonly: false, nosuid: true, nodev: true, noexec: true };

/// Builds the root file system in this process's mount namespace. `shared_pids` is the PID namespace
/// that the container will join, or `None` if the process is in its final one.
pub(super) fn build(
    spec: &ContainerSpec,
    users: Option<&OwnedFd>,
    shared_pids: Option<&SharedPidNamespace>,
) -> std::result::Result<(), Failure> {
    // Host paths are cloned first, while the mounts of this namespace are still peers of the host's.
    let host_trees = open_host_trees(spec, users)?;
    let shm = spec.shm.as_deref().map(open_shm).transpose()?;
    let proc = match shared_pids {
        None if spec.pid == PidMode::Host => new_or_of_host("proc", "/proc", RESTRICTED),
        None => own_proc(),
        Some(shared_pids) => proc_of(shared_pids),
    };
    let proc = proc?;
    mount::set_propagation(Path::new("/"), mount::Propagation::Slave, true)?;
    let volumes = open_volumes(spec, users, host_trees)?;
    mount_root(spec, users).map_err(|error| Failure::during("mount the root", error))?;
    super::libraries::add(&spec.rootfs, &spec.libraries)?;
    let root = host_fs::open_dir(&spec.rootfs)?;
    let dev = mount_system_file_systems(&root, spec, shm, &proc)?;
    for (volume, tree) in spec.mounts.iter().zip(volumes) {
        attach_volume(&root, volume, &tree).map_err(|error| {
            let source = match &volume.source {
                MountSource::Path(path) | MountSource::SingleMount(path) | MountSource::Beneath { path, .. } => {
                    path.display().to_string()
                }
                MountSource::Image { .. } => "image".to_owned(),
                MountSource::Tmpfs { .. } => "tmpfs".to_owned(),
                MountSource::FileSystem { kind, .. } => kind.clone(),
            };
            Failure::during(
                &format!("error mounting {source:?} to rootfs at {:?}", volume.target.display().to_string()),
                error,
            )
        })?;
    }
    dev.link_into_proc()?;
    for path in &spec.readonly_paths {
        make_path_readonly(&root, Path::new(path))?;
    }
    let mut empty_dir = None;
    for path in &spec.masked_paths {
        mask(spec, &root, Path::new(path), &dev.null, &mut empty_dir)?;
    }
    Ok(())
}

/// Pivots into the root file system that [`build`] has made.
pub(super) fn enter(spec: &ContainerSpec) -> std::result::Result<(), Failure> {
    process::pivot_root(&spec.rootfs)?;

    // Since Linux 6.8, /proc/mounts is in the order of creation, so the volumes would precede the mounts that they cover.
    // Programs take the last entry that matches a path. A copy of the namespace has each mount after its parent.
    process::unshare(&[process::Namespace::Mount]).map_err(Failure::from)
}

/// Moves this process into a new mount namespace whose root has only the layers and host paths of a stopped container.
pub(crate) fn enter_files(spec: &ContainerSpec, users: Option<&OwnedFd>) -> std::result::Result<(), Failure> {
    process::unshare(&[process::Namespace::Mount])?;
    mount::set_propagation(Path::new("/"), mount::Propagation::Slave, true)?;
    mount_root(spec, users)?;
    let root = host_fs::open_dir(&spec.rootfs)?;
    for volume in &spec.mounts {
        if let MountSource::Path(path) | MountSource::SingleMount(path) | MountSource::Beneath { path, .. } =
            &volume.source
        {
            attach_volume(&root, volume, &open_host_path(volume, path, users)?)?;
        }
    }
    process::pivot_root(&spec.rootfs)?;
    if spec.readonly_rootfs { make_readonly().map_err(Failure::from) } else { Ok(()) }
}

/// Mounts the root file system and the volumes in this process's mount namespace, for an OCI runtime to bind them from.
/// Returns the mount point of each volume.
pub(super) fn mount_for_oci_runtime(spec: &ContainerSpec) -> std::result::Result<Vec<PathBuf>, Failure> {
    let host_trees = open_host_trees(spec, None)?;
    mount::set_propagation(Path::new("/"), mount::Propagation::Slave, true)?;
    let volumes = open_volumes(spec, None, host_trees)?;
    mount_root(spec, None).map_err(|error| Failure::during("mount the root", error))?;
    super::libraries::add(&spec.rootfs, &spec.libraries)?;
    let attach_all = || {
        std::fs::create_dir_all(&spec.lower).context(|| format!("create {}", spec.lower.display()))?;
        mount::tmpfs(&spec.lower, 0, 0o700)?;
        let dir = host_fs::open_dir(&spec.lower)?;
        let attached = spec.mounts.iter().zip(&volumes).enumerate().map(|(index, (volume, tree))| {
            attach_volume(&dir, &MountSpec { target: format!("/{index}").into(), ..volume.clone() }, tree)?;
            Ok(spec.lower.join(index.to_string()))
        });
        attached.collect::<Result<_>>()
    };
    attach_all().map_err(Failure::from)
}

/// Returns a detached mount for each volume but the images.
fn open_host_trees(
    spec: &ContainerSpec,
    users: Option<&OwnedFd>,
) -> std::result::Result<Vec<Option<OwnedFd>>, Failure> {
    let host_trees = spec.mounts.iter().map(|volume| match &volume.source {
        MountSource::Path(path) | MountSource::SingleMount(path) | MountSource::Beneath { path, .. } => {
            open_host_path(volume, path, users).map(Some)
        }
        MountSource::Tmpfs { options, exec } => open_tmpfs(spec, volume, options, *exec).map(Some),
        MountSource::FileSystem { kind, options } => {
            let options = Vec::from_iter(options.iter().map(|(name, value)| (name.as_str(), value.as_str())));
            Ok(Some(mount::filesystem(
                kind,
                &options,
                NewAttributes { readonly: volume.readonly, ..Default::default() },
            )?))
        }
        MountSource::Image { .. } => Ok(None),
    });
    host_trees.collect()
}

/// Adds the images to `host_trees`.
fn open_volumes(
    spec: &ContainerSpec,
    users: Option<&OwnedFd>,
    host_trees: Vec<Option<OwnedFd>>,
) -> std::result::Result<Vec<OwnedFd>, Failure> {
    let mut volumes = Vec::new();
    for (volume, host_tree) in spec.mounts.iter().zip(host_trees) {
        volumes.extend(host_tree);
        if let MountSource::Image { layers, sub_path } = &volume.source {
            let failed =
                |error| Failure::during(&format!("error mounting image to rootfs at {:?}", volume.target), error);
            volumes.push(open_image(layers, sub_path, spec, users).map_err(failed)?);
        }
    }
    Ok(volumes)
}

fn mount_root(spec: &ContainerSpec, users: Option<&OwnedFd>) -> Result<()> {
    let mut options = spec.overlay_options.clone();
    options.extend(spec.mount_label.as_deref().map(coracle_selinux::mount_option));
    let upper = OverlayUpper { upper: &spec.upper, work: &spec.work, options: &options };
    mount_layers(&spec.layers, Some(upper), spec, users)
}

/// Only mount(2) takes an option in quotes, as that with an SELinux label is.
fn overlay_at(layers: &[PathBuf], upper: Option<OverlayUpper<'_>>, target: &Path) -> Result<()> {
    if upper.is_some_and(|upper| upper.options.iter().any(|option| option.ends_with('"'))) {
        return mount::mount_legacy(&mount::distinct_layers(layers), upper, target);
    }
    mount::overlay_at(layers, upper, target)
}

/// Returns a new file system whose files have the container's SELinux label.
pub(super) fn labelled(
    spec: &ContainerSpec,
    fs_type: &str,
    options: &[(&str, &str)],
    attributes: NewAttributes,
) -> Result<OwnedFd> {
    let context = spec.mount_label.as_deref().map(|label| ("context", label));
    mount::filesystem(fs_type, &[options, context.as_slice()].concat(), attributes)
}

/// Mounts an overlay of `layers` at `spec.rootfs`. With a user namespace each layer is idmapped, because the kernel cannot
/// idmap the overlay itself.
fn mount_layers(
    layers: &[PathBuf],
    upper: Option<OverlayUpper<'_>>,
    spec: &ContainerSpec,
    users: Option<&OwnedFd>,
) -> Result<()> {
    let Some(users) = users else { return overlay_at(layers, upper, &spec.rootfs) };
    mount_idmapped_layers(layers, upper, users, &spec.lower, &spec.rootfs)
}

/// Mounts an overlay of idmapped `layers` at `target`, using `scratch` as a temporary mount point.
pub(crate) fn mount_idmapped_layers(
    layers: &[PathBuf],
    upper: Option<OverlayUpper<'_>>,
    users: &OwnedFd,
    scratch: &Path,
    target: &Path,
) -> Result<()> {
    let unsupported = |error: Error| match error.errno() {
        libc::EINVAL => {
            let operation =
                "idmap the image layers (user namespaces need Linux 5.19 and a data directory with idmapped mounts)";
            Error::new(operation, libc::EINVAL)
        }
        _ => error,
    };
    mount::tmpfs(scratch, 0, 0o700)?;
    let mapped = mount::distinct_layers(layers).into_iter().enumerate().map(|(index, layer)| {
        let mount_point = scratch.join(index.to_string());
        std::fs::create_dir(&mount_point).context(|| format!("create {}", mount_point.display()))?;
        mount::attach_at(mount::clone_mapped(&layer, users).map_err(unsupported)?, &mount_point)?;
        Ok(mount_point)
    });
    overlay_at(&mapped.collect::<Result<Vec<_>>>()?, upper, target).map_err(unsupported)?;
    mount::umount_detach(scratch)
}

/// Makes the root mount read-only, but not its submounts.
pub(super) fn make_readonly() -> Result<()> {
    let root = host_fs::open_dir(Path::new("/"))?;
    mount::set_attributes(root, Attributes { readonly: true, ..Attributes::default() })
}

/// Returns a new procfs of this process's PID namespace.
pub(super) fn own_proc() -> Result<OwnedFd> {
    mount::filesystem("proc", &[], RESTRICTED)
}

/// Returns a new mount of a file system that shows a namespace. A user namespace may not mount one for a namespace of the
/// host, or if parts of the host's own are hidden. It then gets a copy of the mounts at `host_path`.
pub(super) fn new_or_of_host(fs_type: &str, host_path: &str, attributes: NewAttributes) -> Result<OwnedFd> {
    match mount::filesystem(fs_type, &[], attributes) {
        Err(error) if error.errno() == libc::EPERM && rootless::is_active() => {}
        result => return result,
    }
    let tree = mount::clone_tree(Path::new(host_path), true)?;
    let propagation = Some(mount::Propagation::Private);
    mount::set_attributes(&tree, Attributes { readonly: attributes.readonly, recursive: true, propagation })?;
    Ok(tree)
}

fn proc_of(shared_pids: &SharedPidNamespace) -> Result<OwnedFd> {
    let clone = || mount::clone_tree(&shared_pids.proc, false);
    let tree = match &shared_pids.mounts {
        Some(mounts) => process::run_in_mount_namespace(mounts, clone)?,
        None => clone()?,
    };
    // The target container may have mounted the host's procfs or a subdirectory there.
    let operation = || format!("find the procfs of the target PID namespace at {}", shared_pids.proc.display());
    let actual = rustix::fs::statat(&tree, "1/ns/pid", AtFlags::empty()).context(operation)?;
    let expected = rustix::fs::fstat(&shared_pids.pids).context(operation)?;
    if (actual.st_dev, actual.st_ino) != (expected.st_dev, expected.st_ino) {
        return Err(Error::new(operation(), libc::ESRCH));
    }
    // Masks of one container must not propagate to the others.
    let propagation = Some(mount::Propagation::Private);
    mount::set_attributes(&tree, Attributes { propagation, ..Attributes::default() })?;
    Ok(tree)
}

/// Returns the container's `/dev`, before a volume can cover it.
fn mount_system_file_systems(
    root: &OwnedFd,
    spec: &ContainerSpec,
    shm: Option<OwnedFd>,
    proc: &OwnedFd,
) -> Result<dev::Dev> {
    attach_below(root, "proc", proc)?;
    let dev = dev::set_up(root, spec, shm)?;
    let sys = NewAttributes { readonly: !spec.privileged, ..RESTRICTED };
    attach_below(root, "sys", &new_or_of_host("sysfs", "/sys", sys)?)?;
    if spec.cgroup_namespace.is_none() {
        cgroups(root, spec)?;
    }
    Ok(dev)
}

/// Mounts on a top-level directory, rejecting symlinks. A symlink from the image could resolve differently once volumes
/// are mounted, so that masked and read-only paths would miss this mount. Source: runc `mountToRootfs`.
pub(super) fn attach_below(root: &OwnedFd, name: &str, tree: &OwnedFd) -> Result<()> {
    let operation = || format!("filesystem {name:?} must be mounted on ordinary directory");
    match rustix::fs::mkdirat(root, name, Mode::from_raw_mode(0o755)) {
        Ok(()) | Err(Errno::EXIST) => {}
        other => other.context(operation)?,
    }
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    mount::attach(tree, rustix::fs::openat(root, name, flags, Mode::empty()).context(operation)?)
}

fn attach_dir(root: &OwnedFd, path: &str, tree: &OwnedFd) -> Result<()> {
    mount::attach(tree, host_fs::mkdir_all_in_root(root, Path::new(path), 0o755)?)
}

/// Mounts `/sys/fs/cgroup`. A container sees its own cgroup, or all of cgroup v2 if it has no cgroup namespace.
///
/// Without a cgroup namespace the host's mounts are cloned: a new mount would reset their options, such as `nsdelegate`.
fn cgroups(root: &OwnedFd, spec: &ContainerSpec) -> Result<()> {
    let attributes = NewAttributes { readonly: !spec.privileged, ..RESTRICTED };
    // `cgroup_procs` has one file per entry of `hierarchies`, followed by that of the unified hierarchy.
    let clone_host = |index: usize, levels_up: usize| {
        let dir = spec.cgroup_procs.get(index).and_then(|procs| procs.ancestors().nth(1 + levels_up));
        let tree =
            mount::clone_tree(dir.ok_or_else(|| Error::new("find the container's cgroup", libc::ENOENT))?, false)?;
        let propagation = Some(mount::Propagation::Private);
        mount::set_attributes(&tree, Attributes { readonly: !spec.privileged, recursive: false, propagation })?;
        Ok::<_, Error>(tree)
    };
    if spec.hierarchies.is_empty() {
        let tree = if spec.has_cgroup_namespace() {
            mount::filesystem("cgroup2", &[], attributes)?
        } else {
            clone_host(0, spec.cgroup.trim_matches('/').split('/').count())?
        };
        return attach_dir(root, "/sys/fs/cgroup", &tree);
    }
    let dir = labelled(spec, "tmpfs", &[("mode", "755")], RESTRICTED)?;
    attach_dir(root, "/sys/fs/cgroup", &dir)?;
    for (index, (controllers, name)) in spec.hierarchies.iter().enumerate() {
        let options = controllers.split(',').map(|controller| (controller, "")).collect::<Vec<_>>();
        let tree = if spec.has_cgroup_namespace() {
            mount::filesystem("cgroup", &options, attributes)?
        } else {
            clone_host(index, 0)?
        };
        attach_dir(root, &format!("/sys/fs/cgroup/{name}"), &tree)?;
        for link in controllers.split(',').filter(|controller| controller != name) {
            rustix::fs::symlinkat(name.as_str(), &dir, link).ok();
        }
    }
    let readonly = Attributes { readonly: true, ..Attributes::default() };
    if spec.privileged { Ok(()) } else { mount::set_attributes(&dir, readonly) }
}

/// The mount is private. Otherwise a volume at `/dev/shm` would also cover that of the host or of the other containers.
fn open_shm(path: &Path) -> Result<OwnedFd> {
    let tree = mount::clone_tree(path, false)?;
    let propagation = Some(mount::Propagation::Private);
    mount::set_attributes(&tree, Attributes { propagation, ..Attributes::default() })?;
    Ok(tree)
}

fn open_host_path(volume: &MountSpec, path: &Path, users: Option<&OwnedFd>) -> std::result::Result<OwnedFd, Failure> {
    let cloned = match &volume.source {
        MountSource::Beneath { dir, .. } => open_beneath(dir, path).and_then(|file| mount::clone_tree_of(file, true)),
        source => mount::clone_tree(path, !matches!(source, MountSource::SingleMount(_))),
    };
    let tree = cloned.map_err(|error| {
        Failure::during(&format!("error mounting {:?} to rootfs at {:?}", path, volume.target), error)
    })?;
    if let Some(users) = users {
        mount::set_id_map(&tree, users).map_err(|error| {
            let source = path.display();
            format!("failed to set MOUNT_ATTR_IDMAP on {source}: {error} (maybe the filesystem used doesn't support idmap mounts on this kernel?)")
        })?;
    }
    let propagation = match volume.propagation {
        Propagation::Private => Some(mount::Propagation::Private),
        Propagation::HostToContainer => Some(mount::Propagation::Slave),
        Propagation::Bidirectional => None,
    };
    let attributes = Attributes { readonly: false, recursive: true, propagation };
    mount::set_attributes(&tree, attributes)?;
    if volume.readonly {
        let attributes = Attributes { readonly: true, recursive: volume.recursive_readonly, propagation: None };
        mount::set_attributes(&tree, attributes)?;
    }
    Ok(tree)
}

/// The messages are Docker's.
fn open_beneath(dir: &Path, path: &Path) -> Result<OwnedFd> {
    /// The kernel asks for another attempt if anything on the host is renamed or mounted while it follows a `..`.
    const ATTEMPTS_MAX: usize = 64;

    let dir = host_fs::open_dir(dir)?;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
    let open = |_| rustix::fs::openat2(&dir, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve);
    match (0..ATTEMPTS_MAX).map(open).find(|result| !matches!(result, Err(Errno::AGAIN))).unwrap_or(Err(Errno::AGAIN)) {
        Err(Errno::XDEV) => Err(Error::new("path concatenation escapes the base directory", libc::EXDEV)),
        result => result.context(|| format!("cannot access path {}", path.display())),
    }
}

fn open_tmpfs(
    spec: &ContainerSpec,
    volume: &MountSpec,
    options: &[(String, String)],
    exec: bool,
) -> std::result::Result<OwnedFd, Failure> {
    let mut options = options.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect::<Vec<_>>();
    let [nosuid, nodev] = ["suid", "dev"].map(|flag| options.extract_if(.., |(name, _)| *name == flag).count() == 0);
    let attributes = NewAttributes { readonly: volume.readonly, noexec: !exec, nosuid, nodev };
    labelled(spec, "tmpfs", &options, attributes)
        .map_err(|error| Failure::during(&format!("error mounting \"tmpfs\" to rootfs at {:?}", volume.target), error))
}

/// Returns a detached, read-only mount of an image volume. `spec.rootfs` serves as a temporary mount point.
fn open_image(layers: &[PathBuf], sub_path: &str, spec: &ContainerSpec, users: Option<&OwnedFd>) -> Result<OwnedFd> {
    mount_layers(layers, None, spec, users)?;
    let root = host_fs::open_dir(&spec.rootfs)?;
    let tree = mount::clone_tree_of(host_fs::open_in_root(root, Path::new(sub_path), OFlags::PATH, 0)?, false)?;
    let propagation = Some(mount::Propagation::Private);
    mount::set_attributes(&tree, Attributes { readonly: true, recursive: false, propagation })?;
    mount::umount_detach(&spec.rootfs)?;
    Ok(tree)
}

fn attach_volume(root: &OwnedFd, volume: &MountSpec, tree: &OwnedFd) -> Result<()> {
    let target = if is_dir(tree) {
        host_fs::mkdir_all_in_root(root, &volume.target, 0o755)?
    } else {
        host_fs::touch_in_root(root, &volume.target)?
    };
    mount_point::check_volume(root, &target, tree)?;
    volume.restrictions.iter().try_for_each(|restriction| mount::restrict(tree, *restriction))?;
    mount::attach(tree, target)
}

fn is_dir(file: impl AsFd) -> bool {
    let stat = rustix::fs::fstat(file);
    stat.is_ok_and(|stat| rustix::fs::FileType::from_raw_mode(stat.st_mode) == rustix::fs::FileType::Directory)
}

/// Makes `path` read-only if it exists.
fn make_path_readonly(root: &OwnedFd, path: &Path) -> Result<()> {
    let Some(found) = find(root, path)? else { return Ok(()) };
    let tree = mount::clone_tree_of(&found, true)?;
    mount::set_attributes(&tree, Attributes { readonly: true, ..Attributes::default() })?;
    mount::attach(tree, found)
}

/// Masks `path` if it exists. All directories share one empty tmpfs, because a host with many CPUs has many to mask.
fn mask(
    spec: &ContainerSpec,
    root: &OwnedFd,
    path: &Path,
    null: &OwnedFd,
    empty_dir: &mut Option<OwnedFd>,
) -> Result<()> {
    let Some(found) = find(root, path)? else { return Ok(()) };
    if !is_dir(&found) {
        return mount::attach(mount::clone_tree_of(null, false)?, found);
    }
    if let Some(empty_dir) = empty_dir {
        return mount::attach(mount::clone_tree_of(empty_dir, false)?, found);
    }
    let tree = labelled(spec, "tmpfs", &[], NewAttributes { readonly: true, ..RESTRICTED })?;
    mount::attach(&tree, found)?;
    // Only an attached mount can be cloned.
    *empty_dir = Some(tree);
    Ok(())
}

fn find(root: &OwnedFd, path: &Path) -> Result<Option<OwnedFd>> {
    match host_fs::open_in_root(root, path, OFlags::PATH, 0) {
        Ok(found) => mount_point::path_below(root, &found).map(|_| Some(found)),
        Err(error) if [libc::ENOENT, libc::ENOTDIR].contains(&error.errno()) => Ok(None),
        Err(error) => Err(error),
    }
}
