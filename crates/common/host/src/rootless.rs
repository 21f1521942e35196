//! Whether this process is root only in a user namespace, and which IDs exist there.
//!
//! Such a root owns its mounts and its network, but cannot create device nodes, set `trusted.*` attributes, load
//! AppArmor profiles or use IDs that are not mapped.

use std::sync::OnceLock;

use crate::userns::{IdMap, IdRange};

/// In a user's namespaces, a symlink to their cgroup in a read-only mount that also shows the cgroups above it.
pub const OUTER_CGROUP: &str = "/run/coracle-rootless/cgroup";
/// In a user's namespaces, a mount of their cgroup namespace.
pub const CGROUP_NAMESPACE: &str = "/run/coracle-rootless/cgroup-namespace";

/// The user namespace that this process runs in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rootless {
    map: IdMap,
    can_set_groups: bool,
}

/// A user or group that the user namespace does not have.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot use {kind} {id} without root: {}", cure(*.highest))]
pub struct UnmappedId {
    kind: &'static str,
    id: u32,
    highest: u32,
}

/// Returns `None` in the host's own user namespace.
///
/// The first call decides. It must come after the process has entered its namespace, and before it enters a container.
#[must_use]
pub fn current() -> Option<&'static Rootless> {
    static CURRENT: OnceLock<Option<Rootless>> = OnceLock::new();
    let read = |name: &str| std::fs::read_to_string(format!("/proc/self/{name}")).unwrap_or_default();
    CURRENT.get_or_init(|| Rootless::parse(&read("uid_map"), &read("gid_map"), &read("setgroups"))).as_ref()
}

/// Makes [`current`] decide now, before this process or its children enter a container.
pub fn detect() {
    let _ = current();
}

/// Returns whether [`current`] has found a user namespace.
#[must_use]
pub fn is_active() -> bool {
    current().is_some()
}

/// Enters the user's cgroup namespace, if there is one. A command that stays in the cgroup of its systemd unit is outside of
/// that namespace, so its children call this once they are in a cgroup of the namespace.
pub fn enter_cgroup_namespace() -> crate::Result<()> {
    if !is_active() {
        return Ok(());
    }
    let Ok(namespace) = std::fs::File::open(CGROUP_NAMESPACE) else { return Ok(()) };
    crate::process::enter(namespace, crate::process::Namespace::Cgroup)
}

/// Fails unless the users and groups exist for this process.
pub fn require_ids(uids: &[u32], gids: &[u32]) -> Result<(), UnmappedId> {
    current().map_or(Ok(()), |rootless| rootless.require_ids(uids, gids))
}

/// Returns the prefix of the extended attributes that control overlays of this process.
#[must_use]
pub fn overlay_xattr_prefix() -> &'static str {
    if is_active() { "user.overlay." } else { "trusted.overlay." }
}

impl Rootless {
    /// Interprets these files of `/proc/self`. Returns `None` if they are the host's. Source: user_namespaces(7).
    #[must_use]
    pub fn parse(uid_map: &str, gid_map: &str, setgroups: &str) -> Option<Self> {
        let map = IdMap { uids: parse_ranges(uid_map), gids: parse_ranges(gid_map) };
        // A kernel without user namespaces has no such files.
        let is_host = map.uids.iter().all(|range| range.length == u32::MAX);
        (!is_host).then(|| Self { map, can_set_groups: setgroups.trim() != "deny" })
    }

    /// Returns whether the user exists in the namespace.
    #[must_use]
    pub fn maps_uid(&self, uid: u32) -> bool {
        contains(&self.map.uids, uid)
    }

    /// Returns whether the group exists in the namespace.
    #[must_use]
    pub fn maps_gid(&self, gid: u32) -> bool {
        contains(&self.map.gids, gid)
    }

    /// Returns whether root is the only user, because there are no subordinate IDs.
    #[must_use]
    pub fn is_single_id(&self) -> bool {
        self.highest_uid() == 0
    }

    /// Returns the UID that root has outside.
    #[must_use]
    pub fn host_uid(&self) -> u32 {
        self.map.uid(0)
    }

    /// Returns the highest UID that exists in the namespace.
    #[must_use]
    pub fn highest_uid(&self) -> u32 {
        highest(&self.map.uids)
    }

    /// Returns the highest GID that exists in the namespace.
    #[must_use]
    pub fn highest_gid(&self) -> u32 {
        highest(&self.map.gids)
    }

    /// Returns whether processes can change their supplementary groups.
    #[must_use]
    pub fn can_set_groups(&self) -> bool {
        self.can_set_groups
    }

    /// Fails with the first user or group that does not exist in the namespace.
    pub fn require_ids(&self, uids: &[u32], gids: &[u32]) -> Result<(), UnmappedId> {
        for (kind, ids, ranges) in [("UID", uids, &self.map.uids), ("GID", gids, &self.map.gids)] {
            if let Some(id) = ids.iter().find(|id| !contains(ranges, **id)) {
                return Err(UnmappedId { kind, id: *id, highest: highest(ranges) });
            }
        }
        Ok(())
    }
}

impl From<UnmappedId> for crate::Error {
    fn from(error: UnmappedId) -> Self {
        Self::new(error.to_string(), libc::EINVAL)
    }
}

impl From<UnmappedId> for std::io::Error {
    fn from(error: UnmappedId) -> Self {
        Self::new(std::io::ErrorKind::InvalidInput, error)
    }
}

fn cure(highest: u32) -> String {
    match highest {
        0 => "this user has no subordinate IDs, so only ID 0 exists (`coracle doctor` says how to add them)".into(),
        _ => format!("this user's subordinate IDs (/etc/subuid, /etc/subgid) reach only to ID {highest}"),
    }
}

fn parse_ranges(text: &str) -> Vec<IdRange> {
    let parse = |line: &str| {
        let mut numbers = line.split_whitespace().map(|number| number.parse().ok());
        Some(IdRange { inside: numbers.next()??, outside: numbers.next()??, length: numbers.next()?? })
    };
    text.lines().filter_map(parse).collect()
}

fn contains(ranges: &[IdRange], id: u32) -> bool {
    ranges.iter().any(|range| id.checked_sub(range.inside).is_some_and(|offset| offset < range.length))
}

fn highest(ranges: &[IdRange]) -> u32 {
    ranges.iter().map(|range| range.inside.saturating_add(range.length.saturating_sub(1))).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_is_not_rootless() {
        let all = "         0          0 4294967295\n";
        assert_eq!(Rootless::parse(all, all, "allow\n"), None);
        assert_eq!(Rootless::parse("", "", ""), None);
    }

    #[test]
    fn subordinate_ids_end_somewhere() {
        let map = "0 1000 1\n1 100000 65536\n";
        let rootless = Rootless::parse(map, map, "allow\n").unwrap();
        assert!(!rootless.is_single_id() && rootless.can_set_groups());
        assert_eq!((rootless.host_uid(), rootless.highest_gid()), (1000, 65536));
        assert_eq!(rootless.require_ids(&[0, 65536], &[5]), Ok(()));
        assert_eq!(
            rootless.require_ids(&[0], &[5, 65537]).unwrap_err().to_string(),
            "cannot use GID 65537 without root: this user's subordinate IDs (/etc/subuid, /etc/subgid) reach only to ID 65536"
        );
    }

    #[test]
    fn a_single_id_is_root() {
        let rootless = Rootless::parse("0 1000 1\n", "0 1000 1\n", "deny\n").unwrap();
        assert!(rootless.is_single_id() && !rootless.can_set_groups());
        assert!(rootless.maps_uid(0) && !rootless.maps_gid(5));
        assert_eq!(
            rootless.require_ids(&[101], &[101]).unwrap_err().to_string(),
            "cannot use UID 101 without root: this user has no subordinate IDs, so only ID 0 exists (`coracle doctor` says how to add them)"
        );
    }
}
