//! The list of a directory's files, and the checks after which none of its paths can lead outside.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use anyhow::{Result, ensure};
use coracle_image::Kind;
use prost::Message as _;

use super::{CONTEXT_BYTES_MAX, ENTRIES_MAX, Peer, STAT};
use crate::messages::session::Stat;

const LIST_BYTES_MAX: usize = 512 << 20;
/// The bits of Go's `FileMode` for each type. The first match counts.
const TYPES: [(u32, Kind); 5] = [
    (1 << 31, Kind::Directory),
    (1 << 27, Kind::Symlink),
    (1 << 25, Kind::Fifo),
    ((1 << 26) | (1 << 21), Kind::CharDevice),
    (1 << 26, Kind::BlockDevice),
];
/// Go's and Linux's bits for setuid, setgid and sticky.
const SPECIAL_BITS: [(u32, u32); 3] = [(1 << 23, 0o4000), (1 << 22, 0o2000), (1 << 20, 0o1000)];

impl Stat {
    pub fn name(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.path))
    }

    pub fn target(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.link))
    }

    pub fn kind(&self) -> Kind {
        let regular = if self.link.is_empty() { Kind::File } else { Kind::HardLink };
        TYPES.into_iter().find(|(bits, _)| self.mode & bits == *bits).map_or(regular, |(_, kind)| kind)
    }

    pub fn permissions(&self) -> u32 {
        SPECIAL_BITS.iter().filter(|(go, _)| self.mode & go != 0).fold(self.mode & 0o777, |mode, (_, bit)| mode | bit)
    }

    pub fn mode_of(kind: Kind, permissions: u32) -> u32 {
        let mode = TYPES.into_iter().find(|(_, own)| *own == kind).map_or(0, |(bits, _)| bits) | (permissions & 0o777);
        SPECIAL_BITS.iter().filter(|(_, bit)| permissions & bit != 0).fold(mode, |mode, (go, _)| mode | go)
    }
}

/// Reads the list with which a transfer begins.
pub(super) fn read(peer: &mut dyn Peer) -> Result<Vec<Stat>> {
    let mut entries = Vec::new();
    let mut bytes = 0;
    loop {
        let packet = peer.receive()?;
        ensure!(packet.kind == STAT, "the client sent data that was not requested");
        let Some(stat) = packet.stat else { return check(&entries).map(|()| entries) };

        bytes += stat.encoded_len();
        entries.push(stat);
        ensure!(
            entries.len() <= ENTRIES_MAX && bytes <= LIST_BYTES_MAX,
            "the context has too many files: use a .dockerignore"
        );
    }
}

pub(super) fn by_path(entries: &[Stat]) -> BTreeMap<&[u8], &Stat> {
    entries.iter().map(|stat| (stat.path.as_slice(), stat)).collect()
}

/// Each entry must be new and directly in an earlier directory, so no symlink is ever part of a path.
fn check(entries: &[Stat]) -> Result<()> {
    let mut kinds = BTreeMap::from([(&b""[..], Kind::Directory)]);
    let mut bytes = 0_u64;
    for stat in entries {
        let name = stat.name();
        let is_clean = stat.path.split(|byte| *byte == b'/').all(|part| !matches!(part, b"" | b"." | b".."));
        let parent = name.parent().and_then(|parent| kinds.get(parent.as_os_str().as_bytes()));
        ensure!(is_clean && parent == Some(&Kind::Directory), "{name:?} is outside the build context");

        let has_file = stat.kind() != Kind::HardLink || kinds.get(stat.link.as_slice()) == Some(&Kind::File);
        ensure!(has_file, "{name:?} is a hard link to a file outside the build context");
        ensure!(kinds.insert(stat.path.as_slice(), stat.kind()).is_none(), "the context has {name:?} twice");

        bytes = bytes.saturating_add(stat.size.cast_unsigned());
        ensure!(bytes <= CONTEXT_BYTES_MAX, "the context is larger than {CONTEXT_BYTES_MAX} bytes");
    }
    Ok(())
}
