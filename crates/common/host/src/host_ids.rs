//! Divides the machine's user and group IDs among the user namespaces of pods.
//!
//! All nodes of a machine share one directory of claims. A claim is a symlink that is named after the first ID of its
//! range, and whose target names the pod. So a claim is atomic, outlives its kubelet as the pod does, and ends at a reboot.

use std::io::ErrorKind;
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use crate::{Context as _, Result};

/// The number of IDs in a range. Source: kubelet `userNsUnitLength`.
pub const RANGE_LENGTH: u32 = 65_536;
/// The IDs of the engine's containers.
pub const OF_ENGINE: Range<u32> = 0x4000_0000..0x6000_0000;
/// The IDs of pods, in the order of use. The first part is above what `useradd` and systemd-nspawn may assign later.
const OF_PODS: [Range<u32>; 3] = [0x7000_0000..0x7ffe_0000, OF_ENGINE.end..0x7000_0000, RANGE_LENGTH..OF_ENGINE.start];

/// A directory of claims. An owner is a path whose parent directory exists for as long as its node does.
#[derive(Debug, Clone)]
pub struct Claims(PathBuf);

impl Claims {
    /// Returns the claims of this machine.
    #[must_use]
    pub fn of_machine() -> Self {
        Self("/run/coracle-user-ranges".into())
    }

    /// Returns the first ID of the owner's range, and claims a range if the owner has none. Returns `None` if none is free.
    pub fn allocate(&self, owner: &Path) -> Result<Option<u32>> {
        self.allocate_outside(owner, &foreign_ranges()?)
    }

    fn allocate_outside(&self, owner: &Path, foreign: &[Range<u64>]) -> Result<Option<u32>> {
        if let Some((first, _)) = self.list().find(|(_, holder)| holder == owner) {
            return Ok(Some(first));
        }
        for first in free_ranges(foreign) {
            if self.claim(first, owner)? {
                return Ok(Some(first));
            }
        }
        Ok(None)
    }

    /// Claims the range that begins at `first`. Returns `false` if it is claimed already.
    pub fn claim(&self, first: u32, owner: &Path) -> Result<bool> {
        let path = self.0.join(first.to_string());
        let operation = || format!("create {}", path.display());
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0).context(operation)?;
        match std::os::unix::fs::symlink(owner, &path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
            result => result.map(|()| true).context(operation),
        }
    }

    /// Ends the owner's claim.
    pub fn release(&self, owner: &Path) {
        self.remove(&|holder| holder == owner);
    }

    /// Ends the claims of the nodes that were removed.
    pub fn release_abandoned(&self) {
        self.remove(&|holder| holder.parent().is_some_and(|node| matches!(node.try_exists(), Ok(false))));
        // This fails while other nodes have claims.
        std::fs::remove_dir(&self.0).ok();
    }

    fn remove(&self, is_selected: &dyn Fn(&Path) -> bool) {
        for (first, _) in self.list().filter(|(_, holder)| is_selected(holder)) {
            // A claim that stays only keeps one of many ranges unused until the next boot.
            std::fs::remove_file(self.0.join(first.to_string())).ok();
        }
    }

    fn list(&self) -> impl Iterator<Item = (u32, PathBuf)> {
        let entries = self.0.read_dir().into_iter().flatten().flatten();
        entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path().read_link().ok()?)))
    }
}

/// Parses `/etc/subuid` or `/etc/subgid` into owners and their IDs. Source: subuid(5).
pub fn subordinate_ranges(text: &str) -> impl Iterator<Item = (&str, Range<u64>)> {
    text.lines().filter_map(|line| {
        let [owner, first, count] = line.trim().split(':').collect::<Vec<_>>()[..] else { return None };
        let first = u64::from(first.parse::<u32>().ok()?);
        Some((owner, first..first + u64::from(count.parse::<u32>().ok()?)))
    })
}

fn free_ranges(foreign: &[Range<u64>]) -> impl Iterator<Item = u32> {
    let all = OF_PODS.into_iter().flat_map(|part| part.step_by(RANGE_LENGTH as usize));
    all.filter(|first| {
        foreign.iter().all(|other| other.end <= u64::from(*first) || other.start >= u64::from(first + RANGE_LENGTH))
    })
}

/// Returns the IDs that users own, and those that other user namespaces have now.
fn foreign_ranges() -> Result<Vec<Range<u64>>> {
    let mut ranges = Vec::new();
    for path in ["/etc/subuid", "/etc/subgid"] {
        let bytes = match std::fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            result => result.context(|| format!("read {path}"))?,
        };
        ranges.extend(ranges_of_users(&String::from_utf8_lossy(&bytes)));
    }

    // Other runtimes and nodes of older releases make no claims.
    let own = std::fs::read_to_string("/proc/self/uid_map").context(|| "read /proc/self/uid_map".to_owned())?;
    let processes = std::fs::read_dir("/proc").context(|| "list /proc".to_owned())?.flatten();
    let maps = processes.filter_map(|process| std::fs::read_to_string(process.path().join("uid_map")).ok());
    for map in std::collections::BTreeSet::from_iter(maps.filter(|map| *map != own)) {
        ranges.extend(map.lines().filter_map(shifted_range));
    }
    Ok(ranges)
}

/// The entries of the user `kubelet` are meant for pods. Source: KEP-127.
fn ranges_of_users(text: &str) -> Vec<Range<u64>> {
    subordinate_ranges(text).filter(|(owner, _)| *owner != "kubelet").map(|(_, range)| range).collect()
}

/// Returns the host IDs in a line of a `uid_map`. A line that maps IDs to themselves reserves none.
fn shifted_range(line: &str) -> Option<Range<u64>> {
    let numbers: Vec<u64> = line.split_whitespace().filter_map(|word| word.parse().ok()).collect();
    let [inside, outside, count] = numbers[..] else { return None };
    (inside != outside).then_some(outside..outside + count)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: u32 = 0x7000_0000;

    #[test]
    fn ranges_avoid_users_namespaces_and_the_engine() {
        let mut foreign = ranges_of_users(&format!("ada:{}:2\nkubelet:65536:4000000000\n", FIRST + RANGE_LENGTH - 1));
        foreign.extend(shifted_range(&format!("0 {} 65536", FIRST + 2 * RANGE_LENGTH)));
        foreign.extend(shifted_range("1 1 4294967294"));
        assert_eq!(free_ranges(&foreign).next(), Some(FIRST + 3 * RANGE_LENGTH));

        assert!(free_ranges(&[]).all(|first| first > 0 && !OF_ENGINE.contains(&first)));
        assert_eq!(free_ranges(&ranges_of_users("ada:1:4000000000")).next(), None);
    }

    #[test]
    fn nodes_share_the_claims() {
        let dir = tempfile::tempdir().unwrap();
        let claims = Claims(dir.path().join("claims"));
        let index =
            |pod: &str| (claims.allocate_outside(&dir.path().join(pod), &[]).unwrap().unwrap() - FIRST) / RANGE_LENGTH;
        std::fs::create_dir(dir.path().join("node")).unwrap();
        assert_eq!(["node/a", "gone/a", "node/a"].map(index), [0, 1, 0]);

        claims.release_abandoned();
        assert_eq!(index("node/b"), 1);
        claims.release(&dir.path().join("node/a"));
        assert_eq!(index("node/c"), 0);
    }
}
