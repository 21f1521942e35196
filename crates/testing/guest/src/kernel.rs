//! The guest's kernel, as `scripts/setup` unpacked it, and the initramfs that mounts the disks.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};

use crate::System;
use crate::cpio::Archive;

const INIT: &str = include_str!("files/initramfs-init.sh");

/// A kernel and its modules on the test host.
#[derive(Debug, Clone)]
pub(crate) struct Kernel {
    dir: PathBuf,
    busybox: PathBuf,
}

impl Kernel {
    /// Returns the kernel of `system`; fails if `scripts/setup` has not fetched it.
    pub fn find(system: System) -> Result<Self> {
        let kernel = Self { dir: system.cache_dir(), busybox: system.busybox() };
        let flag = if system == System::Busybox { "" } else { " --slow" };
        ensure!(kernel.image().exists(), "{} is missing: run scripts/setup{flag}", kernel.image().display());
        Ok(kernel)
    }

    pub fn image(&self) -> PathBuf {
        self.dir.join("vmlinuz")
    }

    /// Returns the disk image with all modules.
    pub fn modules(&self) -> PathBuf {
        self.dir.join("modules.img")
    }

    /// Builds an initramfs with busybox, the disk drivers and a script that switches to the root disk.
    pub fn initramfs(&self) -> Result<Vec<u8>> {
        let mut archive = Archive::default();
        for dir in ["bin", "dev", "proc", "sys", "root", "modules"] {
            archive.directory(dir);
        }
        archive.character_device("dev/console", 5, 1);
        let busybox = std::fs::read(&self.busybox);
        let busybox = busybox.with_context(|| format!("{}: run scripts/setup", self.busybox.display()))?;
        archive.file("bin/busybox", 0o755, &busybox);
        archive.file("init", 0o755, INIT.as_bytes());
        let dir = self.dir.join("boot");
        for entry in std::fs::read_dir(&dir).with_context(|| format!("{}: run scripts/setup", dir.display()))? {
            let entry = entry?;
            let name = format!("modules/{}", entry.file_name().to_string_lossy());
            archive.file(&name, 0o644, &std::fs::read(entry.path())?);
        }
        Ok(archive.finish())
    }
}
