//! Local users, and file access with their permissions.

use std::io;
use std::path::PathBuf;
use std::process::Command;

use rustix::process::{Gid, Uid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use serde::{Deserialize, Serialize};

/// The user and group that own a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The numeric user ID.
    pub uid: u32,
    /// The numeric group ID.
    pub gid: u32,
}

impl Owner {
    /// Runs `work` with this user's permissions instead of root's, so that the user's symlinks lead nowhere that the user
    /// could not go. Other threads keep their permissions. Fails unless called by root or by the user.
    pub fn impersonate<T: Send>(self, work: impl FnOnce() -> T + Send) -> io::Result<T> {
        if rustix::process::geteuid().as_raw() == self.uid {
            return Ok(work());
        }
        let (uid, gid) = (Uid::from_raw(self.uid), Gid::from_raw(self.gid));
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, || -> io::Result<T> {
                // Only the effective IDs change, so the user cannot signal the thread.
                set_thread_groups(&[gid])?;
                set_thread_res_gid(None, gid, None)?;
                set_thread_res_uid(None, uid, None)?;
                Ok(work())
            })?;
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }
}

/// An entry of the user database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// The login name.
    pub name: String,
    /// The user's ID and primary group.
    pub owner: Owner,
    /// The home directory.
    pub home: PathBuf,
}

impl User {
    /// Looks a user up by name or numeric ID.
    #[must_use]
    pub fn find(key: &str) -> Option<Self> {
        let local = std::fs::read("/etc/passwd").unwrap_or_default();
        Self::find_in(&String::from_utf8_lossy(&local), key).or_else(|| {
            // A static binary cannot load the NSS modules of LDAP or SSSD.
            let output = Command::new("getent").args(["passwd", "--", key]).output().ok()?;
            Self::find_in(&String::from_utf8_lossy(&output.stdout), key)
        })
    }

    fn find_in(passwd: &str, key: &str) -> Option<Self> {
        passwd.lines().filter_map(Self::parse).find(|user| user.name == key || key.parse() == Ok(user.owner.uid))
    }

    /// Source: passwd(5).
    fn parse(line: &str) -> Option<Self> {
        let [name, _, uid, gid, _, home, _] = line.split(':').collect::<Vec<_>>()[..] else { return None };
        // To the kernel, the highest ID means "unchanged".
        let id = |text: &str| text.parse().ok().filter(|id| *id != u32::MAX);
        Some(Self { name: name.to_owned(), owner: Owner { uid: id(uid)?, gid: id(gid)? }, home: home.into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_users_by_name_and_id() {
        let passwd = "broken\n+::::::\nroot:x:0:0::/root:/bin/sh\nada:x:1000:100:Ada,,,:/home/ada:/bin/sh\n";
        let ada = User { name: "ada".to_owned(), owner: Owner { uid: 1000, gid: 100 }, home: "/home/ada".into() };
        assert_eq!(User::find_in(passwd, "ada").as_ref(), Some(&ada));
        assert_eq!(User::find_in(passwd, "1000"), Some(ada));
        assert_eq!(User::find_in(passwd, "100"), None);
    }
}
