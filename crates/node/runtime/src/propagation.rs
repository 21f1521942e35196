//! Makes host mounts shared when a container requests mount propagation, and undoes that on reset.
//!
//! systemd makes all mounts shared at boot. Other init systems leave them private, and no mount event would reach a container.

use std::ffi::OsStr;
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use coracle_host::mount::{self, MountInfo, Propagation};
use coracle_host::{Context, Result};

/// Lists the mount points that were made shared, each followed by a NUL. Like the change, it lasts until the next boot.
const RECORD_FILE: &str = "shared-mounts";

/// Makes the mount that holds `path`, and the mounts below `path`, shared. `path` must be canonical.
pub(crate) fn share(path: &Path, run_dir: &Path) -> Result<()> {
    let mounts = mount::mounts()?;
    let ancestors = mounts.iter().filter(|info| path.starts_with(&info.target));
    if let Some(holder) = ancestors.max_by_key(|info| info.target.components().count()) {
        share_mount(holder, run_dir)?;
    }
    for info in mounts.iter().filter(|info| info.target != path && info.target.starts_with(path)) {
        match share_mount(info, run_dir) {
            // Unmounted meanwhile, or hidden by another mount.
            Err(error) if [libc::ENOENT, libc::EINVAL, libc::ENOTDIR].contains(&error.errno()) => {}
            result => result?,
        }
    }
    Ok(())
}

fn share_mount(info: &MountInfo, run_dir: &Path) -> Result<()> {
    if info.shared {
        return Ok(());
    }
    let path = run_dir.join(RECORD_FILE);
    let entry = [info.target.as_os_str().as_bytes(), b"\0"].concat();
    let record = std::fs::File::options().create(true).append(true).open(&path);
    record.and_then(|mut record| record.write_all(&entry)).context(|| format!("write {}", path.display()))?;
    mount::set_propagation(&info.target, Propagation::Shared, false)
}

/// Reverts every [`share`] recorded in `run_dir`. Returns the errors.
pub(crate) fn restore(run_dir: &Path) -> Vec<String> {
    let record = std::fs::read(run_dir.join(RECORD_FILE)).unwrap_or_default();
    let targets = record.split(|byte| *byte == 0).filter(|target| !target.is_empty());
    // A shared mount without peers becomes what it was before: a slave if it has a master, otherwise private.
    let results =
        targets.map(|target| mount::set_propagation(Path::new(OsStr::from_bytes(target)), Propagation::Slave, false));
    let errors = results
        .filter_map(Result::err)
        .filter(|error| ![libc::ENOENT, libc::EINVAL, libc::ENOTDIR].contains(&error.errno()));
    errors.map(|error| error.to_string()).collect()
}
