//! The mounts that make the directories of a node writable without changing the host's.

use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::{Context as _, Result};
use coracle_host::mount::{self, Attributes, BindOptions, Flags, Propagation};
use coracle_host::netns;

use crate::cgroup;
use crate::state::{NETNS, StateDir};

/// Where a covered directory stays reachable.
const ORIGINAL: &str = ".host";
const RECURSIVE: BindOptions = BindOptions { readonly: false, recursive_readonly: false, recursive: true };

/// Covers `/run`, `/var/lib` and `/var/log`.
pub(super) fn make_private_dirs(state: &StateDir) -> Result<()> {
    // Real paths below these must stay the same, since they may lead to a data directory.
    let home = state.0.canonicalize()?;
    let is_kept =
        |path: &Path| home.starts_with(path) || path == Path::new("/run/user") || path == Path::new("/run/media");
    let is_of_nodes =
        |name: &str| name.starts_with("coracle") || ["netns", "cni", "systemd", "xtables.lock"].contains(&name);
    cover(Path::new("/run"), is_of_nodes, is_kept)?;
    // The host's service manager takes no orders from here, but its resolver's files are needed.
    std::fs::create_dir("/run/systemd")?;
    link_entries(&Path::new("/run").join(ORIGINAL).join("systemd"), Path::new("/run/systemd"), |name| {
        ["system", "private"].contains(&name)
    })?;
    if Path::new("/var/lib").is_dir() {
        cover(Path::new("/var/lib"), |name| ["kubelet", "cni"].contains(&name), is_kept)?;
        seal_var_lib()?;
    }
    if Path::new("/var/log").is_dir() {
        match std::fs::create_dir_all(state.logs()) {
            Ok(()) => mount::bind(&state.logs(), Path::new("/var/log"), RECURSIVE)?,
            // `reset` must work on a full disk.
            Err(_) => mount::tmpfs(Path::new("/var/log"), 0, 0o755)?,
        }
    }
    Ok(())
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

/// Mounts a `/sys` that shows the namespace's links. With `is_delegated`, `/sys/fs/cgroup` shows this process's cgroup
/// namespace.
pub(super) fn mount_sys(is_delegated: bool) -> Result<()> {
    let flags = Flags::NOSUID | Flags::NODEV | Flags::NOEXEC;
    let cgroups = Path::new(cgroup::MOUNT_POINT);
    let of_host = mount::clone_tree(cgroups, true);
    // The kernel refuses it where parts of `/sys` are hidden, as in a container. The host's serves then.
    let is_new =
        netns::run_in(Path::new(NETNS), || mount::mount("sysfs", Path::new("/sys"), "sysfs", flags, ""))?.is_ok();
    if is_delegated {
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

/// Lets mounts propagate to pods, as on a host with systemd. None reaches the host, whose mounts are slaves here.
pub(super) fn share_all() -> Result<()> {
    Ok(mount::set_propagation(Path::new("/"), Propagation::Shared, true)?)
}

/// Mounts a tmpfs on `dir` and brings the entries back: as symlinks, or as mounts if they are to keep their real path.
fn cover(dir: &Path, is_hidden: impl Fn(&str) -> bool, is_kept: impl Fn(&Path) -> bool) -> Result<()> {
    let tree = mount::clone_tree(dir, true)?;
    let original = dir.join(ORIGINAL);
    mount::tmpfs(dir, 0, 0o755)?;
    std::fs::create_dir(&original).with_context(|| format!("create {}", original.display()))?;
    mount::attach_at(tree, &original)?;
    link_entries(&original, dir, is_hidden)?;
    for entry in std::fs::read_dir(&original)?.flatten() {
        let path = dir.join(entry.file_name());
        if is_kept(&path) && entry.file_type()?.is_dir() {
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
        if name != ORIGINAL && !is_hidden(&name.to_string_lossy()) {
            // A relative symlink leads elsewhere from the original's new place.
            let target = std::fs::read_link(entry.path()).unwrap_or_else(|_| entry.path());
            symlink(target, to.join(&name)).with_context(|| format!("link {}", entry.path().display()))?;
        }
    }
    Ok(())
}
