//! A file system with the arguments of mount(8), as the options `type`, `device` and `o` of a volume give them.

use std::net::IpAddr;
use std::path::Path;

use coracle_host::Context as _;
use coracle_host::mount::{self, Flags};

use crate::{Error, Result};

/// The options that set and that clear each flag. All others go to the file system.
const FLAGS: [(&str, &str, Flags); 13] = [
    ("ro", "rw", Flags::RDONLY),
    ("nosuid", "suid", Flags::NOSUID),
    ("nodev", "dev", Flags::NODEV),
    ("noexec", "exec", Flags::NOEXEC),
    ("sync", "async", Flags::SYNCHRONOUS),
    ("dirsync", "", Flags::DIRSYNC),
    ("noatime", "atime", Flags::NOATIME),
    ("nodiratime", "diratime", Flags::NODIRATIME),
    ("relatime", "norelatime", Flags::RELATIME),
    ("strictatime", "nostrictatime", Flags::STRICTATIME),
    ("bind", "", Flags::BIND),
    ("rbind", "", Flags::BIND.union(Flags::REC)),
    ("defaults", "", Flags::empty()),
];

/// Its options may hold a password, so no message has them.
pub(crate) struct FileSystem {
    kind: String,
    device: String,
    flags: Flags,
    options: Vec<String>,
}

impl FileSystem {
    pub fn new(kind: &str, device: &str, options: &str) -> Self {
        let mut parsed =
            Self { kind: kind.to_owned(), device: device.to_owned(), flags: Flags::empty(), options: Vec::new() };
        for option in options.split(',') {
            // Two commas stand for one in a password of CIFS.
            match FLAGS.iter().find(|(set, clear, _)| !option.is_empty() && [*set, *clear].contains(&option)) {
                Some((set, _, flag)) => parsed.flags.set(*flag, option == *set),
                None => parsed.options.push(option.to_owned()),
            }
        }
        parsed
    }

    pub fn is_tmpfs(&self) -> bool {
        self.kind == "tmpfs"
    }

    pub fn is_bind(&self) -> bool {
        self.flags.contains(Flags::BIND)
    }

    /// Returns whether it is a directory of the host as that is.
    pub fn is_plain_bind(&self) -> bool {
        self.flags.difference(Flags::REC) == Flags::BIND
    }

    pub(super) fn mount(&self, target: &Path) -> Result<()> {
        let failed = |errno| {
            Error::Failed(format!(
                "failed to mount {} of type {}: {}",
                self.device,
                self.kind,
                coracle_host::describe(errno)
            ))
        };
        if self.is_bind() {
            return self.bind(target).map_err(|error| failed(error.errno()));
        }

        let data = self.data(self.server().map(resolve).transpose()?);
        mount::mount(&self.device, target, &self.kind, self.flags, &data).map_err(|error| failed(error.errno()))
    }

    fn bind(&self, target: &Path) -> coracle_host::Result<()> {
        // Otherwise unmounting the copy would unmount what the host has below the original.
        let tree = mount::clone_tree(Path::new(&self.device), self.flags.contains(Flags::REC))?;
        let readonly = self.flags.contains(Flags::RDONLY);
        let propagation = Some(mount::Propagation::Private);
        mount::set_attributes(&tree, mount::Attributes { readonly, recursive: true, propagation })?;
        mount::attach_at(&tree, target)?;

        let remounted = rustix::mount::mount_remount(target, self.flags.difference(Flags::REC), "");
        remounted.inspect_err(|_| drop(mount::umount_detach(target))).context(|| "set the mount's flags".to_owned())
    }

    /// Returns the name or address of a network file system's server.
    fn server(&self) -> Option<&str> {
        let given = self.options.iter().find_map(|option| option.strip_prefix("addr="));
        let of_device = match self.kind.as_str() {
            "nfs" | "nfs4" => self.device.split_once(":/"),
            "cifs" | "smb3" if !self.options.iter().any(|option| option.starts_with("ip=")) => {
                self.device.trim_start_matches('/').split_once('/')
            }
            _ => return None,
        };
        given.or(of_device.map(|(host, _)| host)).filter(|host| !host.is_empty())
    }

    /// The kernel resolves no names.
    fn data(&self, server: Option<IpAddr>) -> String {
        let others = self.options.iter().filter(|option| server.is_none() || !option.starts_with("addr="));
        server.map(|ip| format!("addr={ip}")).into_iter().chain(others.cloned()).collect::<Vec<_>>().join(",")
    }
}

fn resolve(host: &str) -> Result<IpAddr> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let found = runtime.context(|| "start an async runtime".to_owned())?.block_on(coracle_resolve::lookup(host));
    let addresses = found.map_err(|error| Error::Failed(format!("find the volume's server: {error}")))?;
    addresses.into_iter().min_by_key(IpAddr::is_ipv6).ok_or_else(|| Error::Failed(format!("{host} has no address")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_gets_flags_and_the_servers_address() {
        for (kind, device, options, flags, data) in [
            ("nfs", ":/export", "ro,addr=nas,soft,noatime", Flags::RDONLY | Flags::NOATIME, "addr=192.0.2.1,soft"),
            ("nfs4", "nas:/export", "ro,rw,vers=4", Flags::empty(), "addr=192.0.2.1,vers=4"),
            ("cifs", "//nas/share", "password=a,,b", Flags::empty(), "addr=192.0.2.1,password=a,,b"),
            ("tmpfs", "tmpfs", "size=1m,noexec,defaults", Flags::NOEXEC, "size=1m"),
        ] {
            let parsed = FileSystem::new(kind, device, options);
            let server = parsed.server().filter(|name| *name == "nas").map(|_| IpAddr::from([192, 0, 2, 1]));
            assert_eq!((parsed.flags, parsed.data(server).as_str()), (flags, data));
        }
    }

    /// The others concern locks and propagation, and take no right from a container.
    #[test]
    fn each_of_upstreams_options_that_restricts_access_is_a_flag() {
        let mut others = coracle_api_keys::upstream_names("docker-mount").expect("a list");
        others.retain(|option| !FileSystem::new("ext4", "/dev/a", option).options.is_empty());
        assert_eq!(
            Vec::from_iter(others).join(" "),
            "mand nomand private remount rprivate rshared rslave runbindable shared slave unbindable"
        );
    }
}
