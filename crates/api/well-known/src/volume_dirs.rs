//! The names of the directories of `local-path` volumes: `PV_NAMESPACE_PVC[+COPY][@DISK]`.
//!
//! The name says which disk holds the directory, so that requests, transfers and backups need to carry no path.

use std::path::{Path, PathBuf};

/// In a data directory: has one entry for each disk that a StorageClass can name.
pub const DISKS_DIR: &str = "disks";
/// Linux's `NAME_MAX`.
const NAME_BYTES_MAX: usize = 255;

/// Returns the disk of a directory, unless that is the default one.
#[must_use]
pub fn disk_of(name: &str) -> Option<&str> {
    let is_plain = |disk: &&str| !disk.is_empty() && disk.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'-');
    name.rsplit_once('@').map(|(_, disk)| disk).filter(is_plain)
}

/// Returns `name` with other suffixes, shortened to fit. `copy` tells the copies of one volume apart.
#[must_use]
pub fn name(name: &str, copy: Option<&str>, disk: Option<&str>) -> String {
    let suffixes = [copy.map(|copy| format!("+{copy}")), disk.map(|disk| format!("@{disk}"))];
    let suffix: String = suffixes.into_iter().flatten().collect();
    let base = name.chars().take_while(|it| !matches!(it, '+' | '@'));
    base.take(NAME_BYTES_MAX.saturating_sub(suffix.len())).chain(suffix.chars()).collect()
}

/// Returns the directory that holds `name`, on a node that has its other volumes in `volumes_dir`.
#[must_use]
pub fn parent(volumes_dir: &Path, name: &str) -> PathBuf {
    disk_of(name).map_or_else(|| volumes_dir.to_owned(), |disk| volumes_dir.with_file_name(DISKS_DIR).join(disk))
}

/// Returns the path of `name` in its [`parent`].
#[must_use]
pub fn path(volumes_dir: &Path, name: &str) -> PathBuf {
    parent(volumes_dir, name).join(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_leads_to_its_disk_and_nowhere_else() {
        for (name, expected) in
            [("a", "/d/volumes/a"), ("a+1@ssd", "/d/disks/ssd/a+1@ssd"), ("a@..", "/d/volumes/a@..")]
        {
            assert_eq!(path(Path::new("/d/volumes"), name), Path::new(expected));
        }
        assert_eq!(name("a+1@ssd", Some("2"), Some("ssd")), "a+2@ssd");

        let long = name(&"a".repeat(300), Some("2"), Some("ssd"));
        assert_eq!((long.len(), disk_of(&long)), (NAME_BYTES_MAX, Some("ssd")));
    }
}
