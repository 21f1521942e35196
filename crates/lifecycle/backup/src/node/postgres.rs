//! Reads from a volume of CloudNativePG whether its instance is a primary.

use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Result, ensure};
use coracle_host::fs::{open_dir, open_without_links};
use coracle_plan_restore::products::Role;
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};

/// The offset of `checkPointCopy.ThisTimeLineID` in `pg_control`.
/// Source: `src/include/catalog/pg_control.h` of PostgreSQL.
const TIMELINE_AT: u64 = 48;
const VERSION_AT: u64 = 8;
/// The values of `pg_control_version` from PostgreSQL 12 to 18. Another version may have another layout.
const KNOWN_VERSIONS: std::ops::RangeInclusive<u32> = 1201..=1800;

/// The state of a data directory.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Instance {
    is_replica: bool,
    timeline: u32,
}

impl Instance {
    /// Reads the directory of a volume, whose pod may have put anything there.
    pub fn read(volume: &Path) -> Result<Self> {
        let root = open_dir(volume)?;
        let is_replica = match open_without_links(&root, Path::new("pgdata/standby.signal")) {
            Err(error) if error.is_not_found() => false,
            opened => opened.map(|_| true)?,
        };

        // Opening a FIFO or a device for reading could block.
        let handle = File::from(open_without_links(&root, Path::new("pgdata/global/pg_control"))?);
        ensure!(handle.metadata()?.is_file(), "pg_control is not a regular file");
        // So could a lease on the file.
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let control =
            File::from(rustix::fs::open(format!("/proc/self/fd/{}", handle.as_raw_fd()), flags, Mode::empty())?);
        let number_at = |offset| {
            let mut bytes = [0; 4];
            control.read_exact_at(&mut bytes, offset).map(|()| u32::from_ne_bytes(bytes))
        };

        let version = number_at(VERSION_AT)?;
        ensure!(KNOWN_VERSIONS.contains(&version), "pg_control has the unknown version {version}");
        Ok(Self { is_replica, timeline: number_at(TIMELINE_AT)? })
    }

    pub fn role(&self) -> Role {
        if self.is_replica { Role::Replica(self.timeline) } else { Role::Primary(self.timeline) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_role_comes_from_a_known_control_file_inside_the_volume() -> Result<()> {
        let volume = tempfile::tempdir()?;
        let path = |name: &str| volume.path().join("pgdata").join(name);
        let role = || Instance::read(volume.path()).ok().map(|instance| instance.role());
        let control = |version: u32| [&[0; 8][..], &version.to_ne_bytes(), &[0; 36], &7_u32.to_ne_bytes()].concat();
        std::fs::create_dir_all(path("global"))?;

        for (content, expected) in [(vec![], None), (control(9900), None), (control(1800), Some(Role::Primary(7)))] {
            std::fs::write(path("global/pg_control"), content)?;
            assert_eq!(role(), expected);
        }

        std::fs::write(path("standby.signal"), "")?;
        assert_eq!(role(), Some(Role::Replica(7)));

        std::fs::rename(path("global"), path("elsewhere"))?;
        std::os::unix::fs::symlink(path("elsewhere"), path("global"))?;
        assert_eq!(role(), None);
        Ok(())
    }
}
