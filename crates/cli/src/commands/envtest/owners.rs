//! Checks that no other user can replace the programs that a suite runs.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, bail};

const STICKY: u32 = 0o1000;

/// Who is trusted, and the contents of the files that say who is in a group.
struct Users {
    trusted: Vec<u32>,
    passwd: String,
    group: String,
}

/// Fails if another user can change `dir`, a directory above it, or a symlink on the way to it.
pub(super) fn check(dir: &Path) -> Result<()> {
    let mut trusted = vec![0, std::fs::metadata("/proc/self")?.uid()];
    // Under sudo, the directory is often in that user's home.
    trusted.extend(std::env::var("SUDO_UID").ok().and_then(|uid| uid.parse::<u32>().ok()));
    // Without these files, no group is known to be private.
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let users = Users { trusted, passwd: read("/etc/passwd"), group: read("/etc/group") };

    users.check_path(dir, &dir.canonicalize()?)
}

impl Users {
    /// `target` is the real path of the directory with the programs.
    fn check_path(&self, path: &Path, target: &Path) -> Result<()> {
        for step in path.ancestors() {
            let metadata = step.symlink_metadata().with_context(|| step.display().to_string())?;
            // The owner of the root directory controls the machine. In a user namespace, that may be an unknown user.
            if !self.trusted.contains(&metadata.uid()) && step.parent().is_some() {
                bail!("{} belongs to another user: pass another --dir", step.display());
            }
            if metadata.is_symlink() {
                self.check_path(&step.with_file_name(step.read_link()?), target)?;
                continue;
            }

            // Others can add files to a sticky directory, but not replace one.
            let is_sticky_parent = metadata.mode() & STICKY != 0 && step.canonicalize()? != target;
            if !is_sticky_parent && self.others_can_write(metadata.mode(), metadata.gid()) {
                bail!("other users can write to {}: run `chmod go-w` on it, or pass another --dir", step.display());
            }
        }
        Ok(())
    }

    fn others_can_write(&self, mode: u32, gid: u32) -> bool {
        mode & 0o002 != 0 || (mode & 0o020 != 0 && !self.is_private(gid))
    }

    /// Many distributions give each user a group, and a umask that lets it write.
    fn is_private(&self, gid: u32) -> bool {
        let gid = gid.to_string();
        let Some(group) = rows(&self.group).find(|row| row[2] == gid) else { return false };
        let is_trusted = |user: &Vec<&str>| user[2].parse().is_ok_and(|uid| self.trusted.contains(&uid));

        let mut members = group[3].split(',').filter(|name| !name.is_empty());
        members.all(|name| rows(&self.passwd).any(|user| user[0] == name && is_trusted(&user)))
            && rows(&self.passwd).filter(|user| user[3] == gid).all(|user| is_trusted(&user))
    }
}

/// Returns the lines of `/etc/passwd` or `/etc/group` that have at least four fields.
fn rows(text: &str) -> impl Iterator<Item = Vec<&str>> {
    text.lines().map(|line| Vec::from_iter(line.split(':'))).filter(|row| row.len() >= 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_private_group_may_write() {
        let users = Users {
            trusted: vec![0, 1000],
            passwd: "me:x:1000:1000::/:\nother:x:1001:100::/:\n".to_owned(),
            group: "me:x:1000:\nusers:x:100:\nteam:x:200:me,other\nsolo:x:300:me\n".to_owned(),
        };
        let writable = [1000, 100, 200, 300, 400].map(|gid| users.others_can_write(0o775, gid));
        assert_eq!(writable, [false, true, true, false, true]);
        assert_eq!([0o755, 0o757].map(|mode| users.others_can_write(mode, 1000)), [false, true]);
    }
}
