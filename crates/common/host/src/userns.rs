//! User namespaces and their ID mappings.

use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::path::Path;

use crate::mount::{BindOptions, bind};
use crate::process::{self, Cloned, Namespace};
use crate::{Context, Error, Result};

/// Maps `length` IDs starting at `inside` to host IDs starting at `outside`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct IdRange {
    /// The first ID in the namespace.
    pub inside: u32,
    /// The first ID on the host.
    pub outside: u32,
    /// The number of consecutive IDs.
    pub length: u32,
}

/// The UID and GID mappings of a user namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct IdMap {
    /// The ranges of user IDs.
    pub uids: Vec<IdRange>,
    /// The ranges of group IDs.
    pub gids: Vec<IdRange>,
}

impl IdMap {
    /// Returns the host UID of a user in the namespace, or the overflow UID if it is unmapped.
    #[must_use]
    pub fn uid(&self, inside: u32) -> u32 {
        outside(&self.uids, inside)
    }

    /// Returns the host's ID of a group in the namespace, or that of `nobody` if it is not mapped.
    #[must_use]
    pub fn gid(&self, inside: u32) -> u32 {
        outside(&self.gids, inside)
    }
}

/// Source: linux `overflowuid`.
const NOBODY: u32 = 65534;

fn outside(ranges: &[IdRange], inside: u32) -> u32 {
    let found = ranges.iter().find_map(|range| {
        let offset = inside.checked_sub(range.inside).filter(|offset| *offset < range.length)?;
        range.outside.checked_add(offset)
    });
    found.unwrap_or(NOBODY)
}

fn format_ranges(ranges: &[IdRange]) -> String {
    ranges.iter().map(|range| format!("{} {} {}\n", range.inside, range.outside, range.length)).collect()
}

/// A user namespace and the namespaces it owns, kept alive by their descriptors.
#[derive(Debug)]
pub struct Owned {
    /// The user namespace.
    pub user: OwnedFd,
    /// The namespaces that were created in it.
    pub others: Vec<(Namespace, OwnedFd)>,
}

/// Creates a user namespace that owns new namespaces of the given kinds. Fails in a multi-threaded process.
pub fn create(map: &IdMap, kinds: &[Namespace]) -> Result<Owned> {
    let (mut reader, mut writer) = std::io::pipe().context(|| "create a pipe".to_owned())?;
    let mut all = vec![Namespace::User];
    all.extend_from_slice(kinds);
    match process::clone_process(&all)? {
        Cloned::Child => {
            // The child only keeps the namespaces alive until the parent has opened them.
            drop(writer);
            reader.read_exact(&mut [0]).ok();
            process::exit_now(0)
        }
        Cloned::Parent(pid) => {
            drop(reader);
            let owned = write_maps_and_open(pid, map, kinds);
            writer.write_all(b".").ok();
            drop(writer);
            process::wait_for(pid)?;
            owned
        }
    }
}

fn write_maps_and_open(pid: i32, map: &IdMap, kinds: &[Namespace]) -> Result<Owned> {
    for (file, ranges) in [("uid_map", &map.uids), ("gid_map", &map.gids)] {
        if ranges.is_empty() {
            return Err(Error::new(format!("write an empty {file}"), libc::EINVAL));
        }
        let path = format!("/proc/{pid}/{file}");
        std::fs::write(&path, format_ranges(ranges)).context(|| format!("write {path}"))?;
    }
    let user = process::namespace_of(pid, Namespace::User)?;
    let others = kinds.iter().map(|kind| Ok((*kind, process::namespace_of(pid, *kind)?)));
    Ok(Owned { user, others: others.collect::<Result<_>>()? })
}

/// Bind-mounts a namespace at `path`, which keeps it alive.
pub fn bind_at(namespace: &OwnedFd, path: &Path) -> Result<()> {
    use std::os::fd::AsRawFd;
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent).context(|| format!("create {}", parent.display()))?;
    }
    std::fs::File::create_new(path).context(|| format!("create {}", path.display()))?;
    let source = format!("/proc/self/fd/{}", namespace.as_raw_fd());
    bind(Path::new(&source), path, BindOptions::default()).inspect_err(|_| drop(std::fs::remove_file(path)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_ids_within_ranges() {
        let ranges = vec![IdRange { inside: 0, outside: 65536, length: 10 }];
        let map = IdMap { uids: ranges.clone(), gids: ranges };
        assert_eq!([map.uid(0), map.uid(9), map.gid(10), map.gid(1)], [65536, 65545, NOBODY, 65537]);
        assert_eq!(format_ranges(&map.uids), "0 65536 10\n");
    }
}
