//! The mounts that make the directories of a node writable without changing the host's.

use std::os::fd::OwnedFd;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::{Context as _, Result};
use coracle_host::mount::{self, Attributes, BindOptions, Flags, Propagation};
use coracle_host::netns;
use coracle_host::rootless::{CGROUP_NAMESPACE, OUTER_CGROUP};

use crate::cgroup::{self, Delegated};
use crate::state::{HOST_LOGS, NETNS, StateDir};

/// Where a covered directory stays reachable.
const ORIGINAL: &str = ".host";
const MEDIA: &str = "/run/media";
/// Where the host's cgroups are mounted, read-only.
const HOST_CGROUPS: &str = "/run/coracle-rootless/host-cgroups";
const RECURSIVE: BindOptions = BindOptions { readonly: false, recursive_readonly: false, recursive: true };

/// Covers `/run`, `/var/lib` and `/var/log`.
pub(super) fn make_private_dirs(state: &StateDir) -> Result<()> {
    let home = state.0.canonicalize()?;
    cover(Path::new("/run"))?;
    // The host creates it for the first disk, perhaps while a cluster runs.
    symlink(Path::new("/run").join(ORIGINAL).join("media"), MEDIA)?;
    bring_back(Path::new("/run"), is_of_nodes, &home)?;
    // The host's service manager takes no orders from here, but its resolver's files are needed.
    std::fs::create_dir("/run/systemd")?;
    link_entries(&Path::new("/run").join(ORIGINAL).join("systemd"), Path::new("/run/systemd"), |name| {
        ["system", "private"].contains(&name)
    })?;
    if Path::new("/var/lib").is_dir() {
        cover(Path::new("/var/lib"))?;
        bring_back(Path::new("/var/lib"), |name| ["kubelet", "cni"].contains(&name), &home)?;
        seal_var_lib()?;
    }
    if Path::new("/var/log").is_dir() {
        std::fs::create_dir_all(HOST_LOGS)?;
        mount::bind(Path::new("/var/log"), Path::new(HOST_LOGS), RECURSIVE)?;
        match std::fs::create_dir_all(state.logs()) {
            Ok(()) => mount::bind(&state.logs(), Path::new("/var/log"), RECURSIVE)?,
            // `reset` must work on a full disk.
            Err(_) => mount::tmpfs(Path::new("/var/log"), 0, 0o755)?,
        }
    }
    Ok(())
}

/// Adds the entries that the host's `/run` has gained since it was covered.
pub(super) fn follow_run(state: &StateDir) -> Result<()> {
    bring_back(Path::new("/run"), is_of_nodes, &state.0.canonicalize()?)
}

fn is_of_nodes(name: &str) -> bool {
    name.starts_with("coracle") || ["netns", "cni", "systemd", "xtables.lock"].contains(&name)
}

/// Makes the cover of `/var/lib` read-only, because a volume or a file that is created in it would be lost with the namespaces.
fn seal_var_lib() -> Result<()> {
    // A cluster mounts the kubelet's root on the first. The second holds the addresses of pods, which do not last either.
    for dir in ["/var/lib/kubelet", "/var/lib/cni"] {
        std::fs::create_dir_all(dir).with_context(|| format!("create {dir}"))?;
    }
    mount::tmpfs(Path::new("/var/lib/cni"), 0, 0o755)?;
    let cover = std::fs::File::open("/var/lib").context("open /var/lib")?;
    Ok(mount::set_attributes(cover, Attributes { readonly: true, ..Attributes::default() })?)
}

/// Mounts a `/sys` that shows the namespace's links. With a `delegated` cgroup, `/sys/fs/cgroup` shows this process's cgroup
/// namespace.
pub(super) fn mount_sys(delegated: Option<&Delegated>) -> Result<()> {
    let flags = Flags::NOSUID | Flags::NODEV | Flags::NOEXEC;
    let cgroups = Path::new(cgroup::MOUNT_POINT);
    let of_host = mount::clone_tree(cgroups, true);
    // The kernel refuses it where parts of `/sys` are hidden, as in a container. The host's serves then.
    let is_new =
        netns::run_in(Path::new(NETNS), || mount::mount("sysfs", Path::new("/sys"), "sysfs", flags, ""))?.is_ok();
    if let Some(delegated) = delegated {
        expose_cgroups(of_host?, delegated)?;
        if !is_new {
            // A file system cannot be mounted directly over itself.
            mount::tmpfs(cgroups, 0, 0o755)?;
        }
        mount::mount("cgroup2", cgroups, "cgroup2", flags, "")?;
        let leaf = cgroups.join(cgroup::LEAF);
        std::fs::create_dir_all(&leaf).and_then(|()| cgroup::move_to(&leaf, "0")).context("create the first cgroup")?;
    } else if is_new && let Ok(tree) = of_host {
        mount::attach_at(tree, cgroups)?;
    }
    Ok(())
}

/// Lets a node read the limits of the cgroups above the namespace, and lets a shim enter the namespace.
fn expose_cgroups(of_host: OwnedFd, delegated: &Delegated) -> Result<()> {
    mount::set_attributes(&of_host, Attributes { readonly: true, recursive: true, propagation: None })?;
    std::fs::create_dir(HOST_CGROUPS)?;
    mount::attach_at(of_host, Path::new(HOST_CGROUPS))?;
    symlink(Path::new(HOST_CGROUPS).join(delegated.path()), OUTER_CGROUP)?;

    std::fs::write(CGROUP_NAMESPACE, "")?;
    Ok(mount::bind(Path::new("/proc/self/ns/cgroup"), Path::new(CGROUP_NAMESPACE), BindOptions::default())?)
}

/// Lets mounts propagate to pods, as on a host with systemd. None reaches the host, whose mounts are slaves here.
pub(super) fn share_all() -> Result<()> {
    Ok(mount::set_propagation(Path::new("/"), Propagation::Shared, true)?)
}

/// Mounts a tmpfs on `dir`.
fn cover(dir: &Path) -> Result<()> {
    let tree = mount::clone_tree(dir, true)?;
    let original = dir.join(ORIGINAL);
    mount::tmpfs(dir, 0, 0o755)?;
    std::fs::create_dir(&original).with_context(|| format!("create {}", original.display()))?;
    Ok(mount::attach_at(tree, &original)?)
}

/// Adds the missing entries to the cover of `dir`: as symlinks, or as mounts if they are to keep their real path.
fn bring_back(dir: &Path, is_hidden: impl Fn(&str) -> bool, home: &Path) -> Result<()> {
    // These may lead to a data directory.
    let is_kept = |path: &Path| home.starts_with(path) || path == Path::new("/run/user") || path == Path::new(MEDIA);
    let original = dir.join(ORIGINAL);
    link_entries(&original, dir, is_hidden)?;
    for entry in std::fs::read_dir(&original)?.flatten() {
        let path = dir.join(entry.file_name());
        let is_new = path.is_symlink() || !path.exists();
        if is_kept(&path) && is_new && entry.file_type()?.is_dir() {
            coracle_host::fs::remove_all(&path)?;
            std::fs::create_dir(&path)?;
            mount::bind(&entry.path(), &path, RECURSIVE)?;
        }
    }
    Ok(())
}

fn link_entries(from: &Path, to: &Path, is_hidden: impl Fn(&str) -> bool) -> Result<()> {
    for entry in std::fs::read_dir(from).into_iter().flatten().flatten() {
        let name = entry.file_name();
        if name != ORIGINAL && !is_hidden(&name.to_string_lossy()) && to.join(&name).symlink_metadata().is_err() {
            // A relative symlink leads elsewhere from the original's new place.
            let target = std::fs::read_link(entry.path()).unwrap_or_else(|_| entry.path());
            symlink(target, to.join(&name)).with_context(|| format!("link {}", entry.path().display()))?;
        }
    }
    Ok(())
}
