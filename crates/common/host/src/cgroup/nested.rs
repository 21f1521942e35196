//! Cgroups in a container, where the root of a hierarchy is an ordinary cgroup of the host.

use std::path::{Component, Path};

use super::{make_dir, read, write};
use crate::mount::MountInfo;
use crate::{Error, Result};

/// Takes the processes of the root. runc lets `exec` follow the container's first process there.
const LEAF: &str = "init";
/// A process may fork while the others are moved.
const PASSES_MAX: usize = 100;

/// Returns the mounts that can serve as the root of a hierarchy, those of whole hierarchies first. A container without a
/// cgroup namespace has mounts of its own subtree.
pub fn usable_mounts() -> Result<Vec<MountInfo>> {
    let is_whole = |info: &MountInfo| info.root == Path::new("/");
    // A root with `..` is outside of this process's cgroup namespace.
    let is_subtree = |info: &MountInfo| {
        info.target.starts_with("/sys/fs/cgroup") && info.root.components().all(|part| part != Component::ParentDir)
    };

    let mut mounts = crate::mount::mounts()?;
    mounts.retain(|info| is_whole(info) || (is_subtree(info) && !crate::rootless::is_active()));
    mounts.sort_by_key(|info| !is_whole(info));
    Ok(mounts)
}

/// Moves the processes of `root` to a child. Only the host's own root may both have processes and pass controllers on.
/// Source: Linux `Documentation/admin-guide/cgroup-v2.rst`, "No Internal Process Constraint".
pub(super) fn vacate(root: &Path) -> Result<()> {
    if !root.join("cgroup.type").exists() {
        return Ok(());
    }
    for _ in 0..PASSES_MAX {
        let processes = read(&root.join("cgroup.procs"))?;
        if processes.is_empty() {
            return Ok(());
        }

        make_dir(&root.join(LEAF))?;
        // A process of another PID namespace is listed as 0.
        for pid in processes.lines().filter(|pid| *pid != "0") {
            match write(&root.join(LEAF).join("cgroup.procs"), pid) {
                Err(error) if error.errno() != libc::ESRCH => return Err(error),
                _ => {}
            }
        }
        std::thread::yield_now();
    }
    Err(Error::new(format!("move the processes of {} to a child cgroup", root.display()), libc::EBUSY))
}
