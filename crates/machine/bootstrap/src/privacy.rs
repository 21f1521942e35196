//! Keeps other users of the host out of a data directory.
//!
//! The data directory itself may be the user's, as the root of a disk is, so its mode stays. Any user can write to a volume,
//! and an image may have setuid programs, so only the directories above them protect them.

use coracle_well_known::volume_dirs::DISKS_DIR;

use crate::DataDir;

/// Each can be a mount point, or a symlink to another disk. The kubelet closes the directories in its own root.
const PRIVATE_DIRS: [&str; 13] = [
    DISKS_DIR,
    "engine",
    "engine/containers",
    "engine/volumes",
    "etcd",
    "history",
    "local-nodes",
    "node",
    "node/images",
    "node/runtime",
    "pki",
    "store",
    "volumes",
];

/// A symlink in place of one of these may lead to a directory that other programs use, such as `/var/log`. The files that
/// Coracle writes there have mode 0600.
const PRIVATE_UNLESS_LINKED: [&str; 3] = ["audit", "backups", "manifests"];

impl DataDir {
    /// Gives mode 0700 to those of Coracle's directories that exist, and logs where that fails. Blocks.
    pub fn close_to_other_users(&self) {
        let root = self.root();
        let unlinked = PRIVATE_UNLESS_LINKED.iter().map(|name| root.join(name)).filter(|dir| !dir.is_symlink());
        let disks = root.join(DISKS_DIR).read_dir().into_iter().flatten().flatten().map(|disk| disk.path());

        for dir in PRIVATE_DIRS.iter().map(|name| root.join(name)).chain(unlinked).chain(disks) {
            if let Err(error) = coracle_files::make_private(&dir) {
                tracing::warn!(%error, dir = %dir.display(), "failed to close a directory to other users");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};

    use super::*;

    #[test]
    fn a_start_closes_only_coracles_directories() -> Result<(), Box<dyn std::error::Error>> {
        let host = tempfile::tempdir()?;
        let at = |path: &str| host.path().join(path);
        let closed = ["data/node", "data/disks", "images", "pvcs", "ssd"];
        let open = ["data", "data/photos", "logs"];
        for dir in closed.iter().chain(&open) {
            fs::create_dir_all(at(dir))?;
            fs::set_permissions(at(dir), Permissions::from_mode(0o755))?;
        }
        for (target, link) in [("images", "node/images"), ("pvcs", "volumes"), ("ssd", "disks/ssd"), ("logs", "audit")]
        {
            symlink(at(target), at("data").join(link))?;
        }

        DataDir::new(&at("data")).lock()?;
        let mode = |dir: &str| at(dir).metadata().map(|found| found.mode() & 0o777).ok();
        assert_eq!(closed.map(mode), [Some(0o700); 5]);
        assert_eq!(open.map(mode), [Some(0o755); 3]);
        Ok(())
    }
}
