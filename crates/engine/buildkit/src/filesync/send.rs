//! Sends the files of an image to a client.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use coracle_image::{Tree, TreeNode};

use super::{CHUNK_BYTES, DATA, ENTRIES_MAX, FINISH, Peer, REQUEST, STAT};
use crate::messages::session::{Packet, Stat};

/// Each level of directories takes a stack frame and open files.
const DEPTH_MAX: usize = 200;

/// `count` is told the bytes that are sent.
pub(crate) fn send(peer: &mut dyn Peer, tree: &Tree, count: &mut dyn FnMut(usize)) -> Result<()> {
    let mut paths = Vec::new();
    if let Some(root) = tree.get(Path::new(""))? {
        list(peer, &root, Path::new(""), &mut paths)?;
    }
    peer.send(Packet { kind: STAT, ..Packet::default() })?;

    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let Packet { kind, id, .. } = peer.receive()?;
        if kind == FINISH {
            return peer.finish();
        }

        let node = paths.get(id as usize).filter(|_| kind == REQUEST).map(|path| tree.get(path)).transpose()?;
        let mut file = node.flatten().context("the client asked for a file that was not listed")?.open()?;
        loop {
            let length = file.read(&mut buffer)?;
            peer.send(Packet { kind: DATA, id, data: buffer[..length].to_vec().into(), stat: None })?;
            count(length);
            if length == 0 {
                break;
            }
        }
    }
}

fn list(peer: &mut dyn Peer, dir: &TreeNode, path: &Path, paths: &mut Vec<PathBuf>) -> Result<()> {
    ensure!(path.iter().count() <= DEPTH_MAX, "directories are nested more than {DEPTH_MAX} levels deep");
    ensure!(paths.len() <= ENTRIES_MAX, "the result has more than {ENTRIES_MAX} files: use type=tar");
    for name in dir.names()? {
        let Some(node) = dir.child(&name)?.filter(|node| node.kind().is_some()) else { continue };
        let path = path.join(name);
        let entry = node.entry(&path)?;
        let time = entry.metadata.mtime;
        let stat = Stat {
            path: path.clone().into_os_string().into_encoded_bytes(),
            mode: Stat::mode_of(entry.kind, entry.metadata.mode),
            size: node.size().cast_signed(),
            modified_nanos: time.tv_sec.saturating_mul(1_000_000_000).saturating_add(time.tv_nsec),
            link: entry.link_target,
            major: entry.device.0,
            minor: entry.device.1,
            xattrs: entry
                .metadata
                .xattrs
                .into_iter()
                .filter_map(|(name, it)| Some((String::from_utf8(name).ok()?, it)))
                .collect(),
        };

        peer.send(Packet { kind: STAT, stat: Some(stat), ..Packet::default() })?;
        paths.push(path.clone());
        list(peer, &node, &path, paths)?;
    }
    Ok(())
}
