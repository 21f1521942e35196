//! Limits of a process, as `ulimit` sets them.

use coracle_host::{Context as _, Error, Result};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};

/// Source: Docker's `go-units` `ulimitNameMapping`.
const RESOURCES: [(&str, Resource); 15] = [
    ("core", Resource::Core),
    ("cpu", Resource::Cpu),
    ("data", Resource::Data),
    ("fsize", Resource::Fsize),
    ("locks", Resource::Locks),
    ("memlock", Resource::Memlock),
    ("msgqueue", Resource::Msgqueue),
    ("nice", Resource::Nice),
    ("nofile", Resource::Nofile),
    ("nproc", Resource::Nproc),
    ("rss", Resource::Rss),
    ("rtprio", Resource::Rtprio),
    ("rttime", Resource::Rttime),
    ("sigpending", Resource::Sigpending),
    ("stack", Resource::Stack),
];

/// One limit of each process of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ulimit {
    /// Such as `nofile`.
    pub name: String,
    /// What the kernel enforces; -1 for no limit.
    pub soft: i64,
    /// How far a process may raise the soft limit; -1 for no limit.
    pub hard: i64,
}

impl Ulimit {
    /// Returns the known names.
    pub fn names() -> impl Iterator<Item = &'static str> {
        RESOURCES.iter().map(|(name, _)| *name)
    }

    /// Raises the hard limit if [`Self::apply`] needs that. Only a process with the host's `CAP_SYS_RESOURCE` can.
    pub(crate) fn allow(&self) -> Result<()> {
        let now = getrlimit(self.resource()?);
        let maximum = u64::try_from(self.hard).ok();
        let is_higher = maximum.unwrap_or(u64::MAX) > now.maximum.unwrap_or(u64::MAX);
        if is_higher { self.set(Rlimit { maximum, ..now }) } else { Ok(()) }
    }

    pub(crate) fn apply(&self) -> Result<()> {
        self.set(Rlimit { current: self.soft.try_into().ok(), maximum: self.hard.try_into().ok() })
    }

    fn set(&self, limit: Rlimit) -> Result<()> {
        setrlimit(self.resource()?, limit).context(|| format!("set the ulimit {} to {}", self.name, self.hard))
    }

    fn resource(&self) -> Result<Resource> {
        let found = RESOURCES.iter().find(|(name, _)| *name == self.name).map(|(_, resource)| *resource);
        found.ok_or_else(|| Error::new(format!("set the ulimit {}", self.name), libc::EINVAL))
    }
}
