//! What a volume's files need of a disk, so that another disk can be tried before anything is copied or stopped.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use coracle_files::disk::Trial;
use serde::{Deserialize, Serialize};

/// The sample must fit in a request. An attribute beyond it is found only by the copy itself.
const XATTRS_MAX: usize = 64;
const XATTR_BYTES_MAX: usize = 80 << 10;

/// A sample of a volume's metadata.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Needs {
    /// Each name with its longest value.
    xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// The highest IDs.
    uid: u32,
    gid: u32,
    has_nanoseconds: bool,
    has_hard_links: bool,
    has_symlinks: bool,
}

/// What a disk would not keep of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Unmet {
    /// The quoted names of extended attributes.
    pub xattrs: Vec<String>,
    /// Whether modification times would be rounded.
    pub rounds_times: bool,
    /// What no copy can do without, such as `symlinks`.
    pub essentials: Vec<String>,
}

impl Needs {
    pub(crate) fn add(&mut self, metadata: &Metadata, xattrs: Vec<(Vec<u8>, Vec<u8>)>) {
        self.uid = self.uid.max(metadata.uid());
        self.gid = self.gid.max(metadata.gid());
        self.has_nanoseconds |= metadata.mtime_nsec() != 0;
        self.has_hard_links |= !metadata.is_dir() && metadata.nlink() > 1;
        self.has_symlinks |= metadata.is_symlink();

        for (name, value) in xattrs {
            let others = self.xattrs.iter().filter(|(known, _)| *known != name);
            let fits = others.map(|(_, value)| value.len()).sum::<usize>() + value.len() <= XATTR_BYTES_MAX;
            match self.xattrs.iter().position(|(known, _)| *known == name) {
                Some(index) if fits && value.len() > self.xattrs[index].1.len() => self.xattrs[index].1 = value,
                None if fits && self.xattrs.len() < XATTRS_MAX => self.xattrs.push((name, value)),
                _ => {}
            }
        }
    }

    /// `dir` is empty, and only this user may enter its parent.
    pub(crate) fn try_in(&self, dir: &Path) -> io::Result<Unmet> {
        let trial = Trial::begin(dir)?;
        let refused = self.xattrs.iter().take(XATTRS_MAX).filter(|(name, value)| !trial.keeps_xattr(name, value));
        let xattrs = refused.map(|(name, _)| crate::tree::quoted(name)).collect();
        let rounds_times = self.has_nanoseconds && !trial.keeps_nanoseconds();

        let essentials = [
            (self.has_hard_links && !trial.keeps_hard_links()).then_some("hard links"),
            (self.has_symlinks && !trial.keeps_symlinks()).then_some("symlinks"),
            (!trial.keeps_owner(self.uid, self.gid)).then_some("owners and modes"),
        ];
        Ok(Unmet { xattrs, rounds_times, essentials: essentials.into_iter().flatten().map(str::to_owned).collect() })
    }
}
