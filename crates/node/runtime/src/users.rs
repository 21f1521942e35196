//! Resolves users and groups with an image's `/etc/passwd` and `/etc/group`.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use coracle_cri::ContainerSecurityContext;
use coracle_host::{fs as host_fs, mount, rootless};

/// Maximum bytes read from `/etc/passwd` or `/etc/group`.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// Maximum number of supplementary groups. Source: linux/limits.h `NGROUPS_MAX`.
const GROUPS_MAX: usize = 65_536;
/// The highest valid UID or GID. The kernel treats `u32::MAX` as "leave unchanged", which would mean root. Source:
/// containerd `pkg/oci` `maxUserID`.
const ID_MAX: u32 = i32::MAX.cast_unsigned();

/// The resolved user of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct User {
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
    pub home: String,
}

/// The content of `/etc/passwd` and `/etc/group`; empty if missing.
#[derive(Debug, Default)]
pub(crate) struct Tables {
    passwd: String,
    group: String,
}

impl Tables {
    /// Reads both files from the merged layers of an image.
    pub fn read(layers: &[PathBuf]) -> coracle_host::Result<Self> {
        Self::read_in(&open_root(layers)?)
    }

    /// Reads both files below a root directory.
    pub fn read_in(root: &OwnedFd) -> coracle_host::Result<Self> {
        let text = |path: &str| -> coracle_host::Result<String> {
            let bytes = host_fs::read_in_root(root, Path::new(path), FILE_BYTES_MAX)?.unwrap_or_default();
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        };
        Ok(Self { passwd: text("/etc/passwd")?, group: text("/etc/group")? })
    }

    /// Resolves the user and groups from the security context and the image's `User`. Source: CRI
    /// `LinuxContainerSecurityContext`, KEP-3619.
    pub(crate) fn resolve(&self, context: &ContainerSecurityContext, image_user: &str) -> Result<User, String> {
        let (image_name, image_group) = match image_user.split_once(':') {
            Some((user, group)) => (user, Some(group).filter(|group| !group.is_empty())),
            None => (image_user, None),
        };
        let name = match (context.run_as_user, &context.run_as_username) {
            (Some(uid), _) => id(uid)?.to_string(),
            (None, Some(name)) if !name.is_empty() => name.clone(),
            _ => image_name.to_owned(),
        };
        let mut user = self.user(&name)?;
        if let Some(gid) = context.run_as_group {
            user.gid = id(gid)?;
        } else if let (Some(group), None) = (image_group, context.run_as_user) {
            user.gid = self.group(group)?;
        }
        // With a single ID, root runs without the groups that many images list it in.
        if !context.supplemental_groups_strict && rootless::current().is_none_or(rootless::Rootless::can_set_groups) {
            user.groups = self.groups_of(&name, user.uid);
        }
        for group in &context.supplemental_groups {
            user.groups.push(id(*group)?);
        }
        // The primary group is also a supplementary group.
        user.groups.push(user.gid);
        user.groups.sort();
        user.groups.dedup();
        user.groups.truncate(GROUPS_MAX);
        Ok(user)
    }

    /// Looks up a user name, or a UID that need not be listed.
    fn user(&self, name: &str) -> Result<User, String> {
        let name = if name.is_empty() { "0" } else { name };
        let number = parse_id(name);
        if number.is_none() && name.parse::<i64>().is_ok() {
            // Rejected even if a user has this name, because the `runAsNonRoot` check treated it as a number.
            return Err(format!("unable to find user {name}: no matching entries in passwd file"));
        }
        let matches = |fields: &&Vec<&str>| match number {
            Some(number) => fields.get(2).and_then(|uid| parse_id(uid)) == Some(number),
            None => fields.first() == Some(&name),
        };
        let lines = fields(&self.passwd);
        match (lines.iter().find(matches), number) {
            (Some(found), _) => {
                let number = |index: usize| found.get(index).and_then(|text| parse_id(text));
                let gid = if found.get(3).is_none_or(|gid| gid.is_empty()) { Some(0) } else { number(3) };
                let (Some(uid), Some(gid)) = (number(2), gid) else {
                    return Err(format!("unable to find user {name}: no matching entries in passwd file"));
                };
                let home = found.get(5).filter(|home| home.starts_with('/')).unwrap_or(&"/");
                Ok(User { uid, gid, groups: Vec::new(), home: (*home).to_owned() })
            }
            (None, Some(uid)) => Ok(User { uid, gid: 0, groups: Vec::new(), home: "/".to_owned() }),
            (None, None) => Err(format!("unable to find user {name}: no matching entries in passwd file")),
        }
    }

    pub(crate) fn group(&self, name: &str) -> Result<u32, String> {
        if let Some(gid) = parse_id(name) {
            return Ok(gid);
        }
        let lines = fields(&self.group);
        let found = lines.iter().find(|fields| fields.first() == Some(&name));
        found
            .and_then(|fields| parse_id(fields.get(2)?))
            .ok_or_else(|| format!("unable to find group {name}: no matching entries in group file"))
    }

    /// Returns the groups that list the user as a member.
    fn groups_of(&self, name: &str, uid: u32) -> Vec<u32> {
        let users = fields(&self.passwd);
        let by_id = users.iter().find(|fields| fields.get(2).and_then(|text| parse_id(text)) == Some(uid));
        let name = match by_id.and_then(|fields| fields.first()) {
            // Several names may share one id.
            Some(listed) if parse_id(name).is_some() || name.is_empty() => *listed,
            _ => name,
        };
        let lines = fields(&self.group);
        let members = |fields: &&Vec<&str>| fields.get(3).is_some_and(|list| list.split(',').any(|one| one == name));
        lines.iter().filter(members).filter_map(|fields| parse_id(fields.get(2)?)).collect()
    }
}

/// Opens the root of an image as a detached, read-only mount.
pub(crate) fn open_root(layers: &[PathBuf]) -> coracle_host::Result<OwnedFd> {
    match layers {
        [only] => host_fs::open_dir(only),
        layers => mount::overlay(layers, None),
    }
}

fn fields(text: &str) -> Vec<Vec<&str>> {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| line.split(':').collect()).collect()
}

fn id(number: i64) -> Result<u32, String> {
    let id = u32::try_from(number).ok().filter(|id| *id <= ID_MAX);
    id.ok_or_else(|| format!("user or group id {number} is out of range"))
}

fn parse_id(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id <= ID_MAX)
}

#[cfg(test)]
mod tests {
    use expect_test::{Expect, expect};

    use super::*;

    fn check(context: &ContainerSecurityContext, image_user: &str, expected: Expect) {
        let tables = Tables {
            passwd: "root:x:0:0:root:/root:/bin/sh\n# note\nweb:x:33:33::/var/www:/bin/false\n\
                     last:x:4294967295:0::/:/bin/sh\n4294967296:x:0:0::/:/bin/sh\nother:x:33:33::/other:\r\nshort:x:7\n"
                .into(),
            group: "root:x:0:\nwww:x:33:\nextra:x:44:web,other\nalias:x:45:other".into(),
        };
        let user = tables.resolve(context, image_user);
        expected.assert_eq(&match user {
            Ok(User { uid, gid, groups, home }) => format!("{uid}:{gid} {groups:?} {home}"),
            Err(reason) => reason,
        });
    }

    #[test]
    fn users_come_from_pod_and_image() {
        let run_as = |user: Option<i64>, group: Option<i64>| ContainerSecurityContext {
            run_as_user: user,
            run_as_group: group,
            supplemental_groups: vec![2000],
            ..ContainerSecurityContext::default()
        };
        let unset = ContainerSecurityContext::default();
        check(&unset, "", expect!["0:0 [0] /root"]);
        check(&unset, "web", expect!["33:33 [33, 44] /var/www"]);
        check(&unset, "web:extra", expect!["33:44 [44] /var/www"]);
        check(&unset, "web:", expect!["33:33 [33, 44] /var/www"]);
        check(&unset, ":extra", expect!["0:44 [44] /root"]);
        check(&unset, "other", expect!["33:33 [33, 44, 45] /other"]);
        check(&unset, "short", expect!["7:0 [0] /"]);
        check(&unset, "1234:5678", expect!["1234:5678 [5678] /"]);
        check(&unset, "nobody", expect!["unable to find user nobody: no matching entries in passwd file"]);
        let unknown = expect!["unable to find user 4294967295: no matching entries in passwd file"];
        check(&unset, "4294967295", unknown);
        let unknown = expect!["unable to find user 4294967296: no matching entries in passwd file"];
        check(&unset, "4294967296", unknown);
        check(&run_as(Some(4_294_967_296), None), "", expect!["user or group id 4294967296 is out of range"]);
        check(&unset, "1:4294967295", expect!["unable to find group 4294967295: no matching entries in group file"]);
        check(&unset, "last", expect!["unable to find user last: no matching entries in passwd file"]);
        check(&run_as(Some(1000), None), "web", expect!["1000:0 [0, 2000] /"]);
        check(&run_as(Some(33), Some(7)), "", expect!["33:7 [7, 44, 2000] /var/www"]);
        let strict = ContainerSecurityContext { supplemental_groups_strict: true, ..run_as(Some(33), None) };
        check(&strict, "", expect!["33:33 [33, 2000] /var/www"]);
    }
}
