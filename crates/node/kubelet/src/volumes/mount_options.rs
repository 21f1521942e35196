//! Translates a PersistentVolume's `mountOptions` to the arguments of `mount(2)`. Source: mount(8).

use coracle_host::mount::Flags;

/// Each generic option, its opposite and its flag.
const GENERIC: [(&str, &str, Flags); 13] = [
    ("ro", "rw", Flags::RDONLY),
    ("nosuid", "suid", Flags::NOSUID),
    ("nodev", "dev", Flags::NODEV),
    ("noexec", "exec", Flags::NOEXEC),
    ("sync", "async", Flags::SYNCHRONOUS),
    ("dirsync", "nodirsync", Flags::DIRSYNC),
    ("noatime", "atime", Flags::NOATIME),
    ("nodiratime", "diratime", Flags::NODIRATIME),
    ("relatime", "norelatime", Flags::RELATIME),
    ("strictatime", "nostrictatime", Flags::STRICTATIME),
    ("lazytime", "nolazytime", Flags::LAZYTIME),
    ("nosymfollow", "symfollow", Flags::NOSYMFOLLOW),
    ("silent", "loud", Flags::SILENT),
];

/// Options that only concern `fstab` and that mount(8) does not pass to the kernel either.
const USERSPACE: [&str; 8] = ["", "defaults", "auto", "noauto", "nofail", "nouser", "_netdev", "bind"];

/// A PV's `mountOptions`, split as mount(2) takes them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountOptions {
    pub(super) flags: Flags,
    /// The options that the file system interprets, joined by commas.
    pub(super) data: String,
}

impl MountOptions {
    /// Later options override earlier ones; `read_only` overrides them all.
    pub fn parse(options: &[String], read_only: bool) -> Self {
        let mut flags = Flags::empty();
        let mut data = Vec::new();
        for option in options.iter().flat_map(|option| option.split(',')) {
            if let Some((name, _, flag)) =
                GENERIC.iter().find(|(name, opposite, _)| [*name, *opposite].contains(&option))
            {
                flags.set(*flag, *name == option);
            } else if matches!(option, "user" | "users") {
                flags |= Flags::NOSUID | Flags::NODEV | Flags::NOEXEC;
            } else if matches!(option, "owner" | "group") {
                flags |= Flags::NOSUID | Flags::NODEV;
            } else if !USERSPACE.contains(&option) && !option.starts_with("x-") && !option.starts_with("comment=") {
                data.push(option);
            }
        }
        if read_only {
            flags |= Flags::RDONLY;
        }
        Self { flags, data: data.join(",") }
    }

    /// Returns whether a directory's mount needs flags. Each container's own mount makes it read-only.
    pub(super) fn changes_directory(&self) -> bool {
        !(self.flags - Flags::RDONLY).is_empty()
    }

    pub(super) fn is_read_only(&self) -> bool {
        self.flags.contains(Flags::RDONLY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separates_flags_from_file_system_options() {
        let options = ["defaults,noatime", "ro", "rw", "x-systemd.automount", "discard", "commit=30"].map(String::from);
        let expected = MountOptions { flags: Flags::NOATIME, data: "discard,commit=30".to_owned() };
        assert_eq!(MountOptions::parse(&options, false), expected);
        assert!(MountOptions::parse(&options, true).is_read_only());
    }

    #[test]
    fn options_for_ordinary_users_imply_restrictions() {
        let flags = |options: &str| MountOptions::parse(&[options.to_owned()], false).flags;
        assert_eq!(flags("users"), flags("nosuid,nodev,noexec"));
        assert_eq!([flags("owner"), flags("user,exec")], [flags("nosuid,nodev"); 2]);
    }
}
