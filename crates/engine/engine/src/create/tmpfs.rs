//! Gives a tmpfs the mode of the image's directory that it covers. Source: runc's `mountToRootfs`.

use std::path::Path;

use coracle_image::Tree;

use crate::{Mount, MountSource};

/// The image's files are not visible below these, nor below another mount.
const SYSTEM_MOUNTS: [&str; 3] = ["/dev", "/proc", "/sys"];

/// Sets the mode of each tmpfs that has none.
pub(super) fn inherit_modes(mounts: &mut [Mount], image: &Tree) {
    let targets: Vec<_> =
        mounts.iter().map(|mount| mount.target.clone()).chain(SYSTEM_MOUNTS.map(Into::into)).collect();
    for Mount { source, target, .. } in mounts {
        if let MountSource::Tmpfs { mode: mode @ None, .. } = source
            && !targets.iter().any(|other| other != target && target.starts_with(other))
        {
            *mode = directory_mode(image, target);
        }
    }
}

/// The start reports a path that cannot be a mount point.
fn directory_mode(image: &Tree, path: &Path) -> Option<u32> {
    let path = image.resolve(path).ok()?;
    let dir = image.get(&path).ok()?.filter(|node| node.is_dir())?;
    Some(dir.entry(&path).ok()?.metadata.mode & 0o7777)
}
