//! Finds the devices of a container at each start, because they come and go.

use std::path::{Path, PathBuf};

use coracle_host::{Context as _, fs as host_fs};

use crate::store::entry_names;
use crate::{Device, Error, Result};

/// Bounds the search in a directory that was named by mistake.
const ENTRIES_MAX: usize = 65_536;

/// Returns the device files, with those below each directory in its place.
pub(crate) fn find(devices: &[Device]) -> Result<Vec<coracle_cri::Device>> {
    let mut found = Vec::new();
    for Device { source, target, permissions } in devices {
        let root = Path::new(source).canonicalize().context(|| format!("find the device {source}"))?;
        let earlier = found.len();
        let mut pending = vec![(root, PathBuf::from(target))];
        for _ in 0..ENTRIES_MAX {
            let Some((path, target)) = pending.pop() else { break };
            if path.is_symlink() {
                continue;
            }
            if path.is_dir() {
                pending.extend(entry_names(&path)?.iter().map(|name| (path.join(name), target.join(name))));
            } else if host_fs::device_node(&path).is_some() {
                let [host_path, container_path] = [path, target].map(|path| path.to_string_lossy().into_owned());
                found.push(coracle_cri::Device { container_path, host_path, permissions: permissions.clone() });
            }
        }

        if found.len() == earlier || !pending.is_empty() {
            return Err(Error::Invalid(format!("{source:?} is not a device, nor a directory of devices")));
        }
    }
    Ok(found)
}
