//! Sets the labels of the calling thread.

use std::fs::File;
use std::io::Write as _;

use coracle_host::{Context as _, Result};

/// A label that is not set yet. It holds a file of the host's `/proc`, so it can be applied inside a container's root, but only
/// by the thread that has prepared it.
#[derive(Debug)]
pub struct Pending<'a> {
    file: File,
    label: &'a str,
}

impl<'a> Pending<'a> {
    /// Prepares the label of the next program that this thread, or a process forked from it, executes.
    pub fn on_exec(label: &'a str) -> Result<Self> {
        Self::open("exec", label)
    }

    /// Prepares the label of this process itself, which must have one thread.
    pub fn current(label: &'a str) -> Result<Self> {
        Self::open("current", label)
    }

    /// Prepares the label of the keyrings that this thread creates.
    pub fn of_keys(label: &'a str) -> Result<Self> {
        Self::open("keycreate", label)
    }

    /// Sets the label.
    pub fn apply(mut self) -> Result<()> {
        self.file.write_all(self.label.as_bytes()).context(|| format!("apply the SELinux label {:?}", self.label))
    }

    fn open(attribute: &str, label: &'a str) -> Result<Self> {
        let path = format!("/proc/thread-self/attr/{attribute}");
        let file = coracle_host::procfs::open(path.as_ref()).context(|| format!("open {path}"))?;
        Ok(Self { file, label })
    }
}
