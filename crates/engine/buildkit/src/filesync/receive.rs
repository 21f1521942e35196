//! Brings the copy of a client's files up to date.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};

use super::mirror::Mirror;
use super::{CONTEXT_BYTES_MAX, DATA, Peer, REQUEST, REQUESTS_MAX, listing};
use crate::messages::session::{Packet, Stat};

/// The result of a transfer.
pub(crate) struct Received {
    /// The directory with the files.
    pub files: PathBuf,
    /// A file that has changed meanwhile and not grown, as a log would. It may be a mix of two versions.
    pub rewritten: Option<PathBuf>,
}

/// Updates the copy in `dir`. `open` begins a transfer, and `count` is told the
/// bytes that arrive. A failure leaves no copy.
pub(crate) fn receive<P: Peer>(
    open: &dyn Fn() -> Result<P>,
    dir: &Path,
    count: &mut dyn FnMut(usize),
) -> Result<Received> {
    // The first error is the one to report.
    update(open, dir, count).inspect_err(|_| drop(coracle_host::fs::remove_all(dir)))
}

fn update<P: Peer>(open: &dyn Fn() -> Result<P>, dir: &Path, count: &mut dyn FnMut(usize)) -> Result<Received> {
    let mut peer = open()?;
    let mut entries = listing::read(&mut peer)?;
    let (mirror, missing) = Mirror::prepare(dir, &entries).context("store the context")?;
    let sizes = fetch(&mut peer, &mirror, &entries, &missing, count)?;
    peer.finish()?;

    // A client does not notice that a file changes while it reads it, so it is asked for the list again.
    let mut rewritten = None;
    if !sizes.is_empty() {
        let mut peer = open()?;
        let after = listing::read(&mut peer)?;
        peer.finish()?;

        let after = listing::by_path(&after);
        for (at, size) in sizes {
            let stat = &mut entries[at];
            let now = after.get(stat.path.as_slice()).copied();
            if now == Some(&*stat) {
                // That is all that a client says of a file that it cannot open.
                ensure!(size > 0, "{:?} is unreadable", stat.name());
                ensure!(size == stat.size, "{:?} changed while it was sent: list it in .dockerignore", stat.name());
                continue;
            }

            if size < stat.size || now.is_none_or(|now| now.size <= stat.size) {
                rewritten = Some(stat.name().to_owned());
            }
            // No listing has this size, so the next build fetches the file again.
            stat.size = -1;
        }
    }
    Ok(Received { files: mirror.commit(entries, &missing)?, rewritten })
}

/// Returns the position of each file that was requested, and the bytes that have arrived of it.
fn fetch(
    peer: &mut dyn Peer,
    mirror: &Mirror,
    entries: &[Stat],
    missing: &[usize],
    count: &mut dyn FnMut(usize),
) -> Result<Vec<(usize, i64)>> {
    let mut sizes = Vec::new();
    let mut total = 0;
    let mut missing = missing.iter().map(|at| (*at as u32, &entries[*at]));
    let mut requested = BTreeMap::new();
    loop {
        while requested.len() < REQUESTS_MAX
            && let Some((id, stat)) = missing.next()
        {
            if let Some(file) = mirror.create(stat).with_context(|| format!("store {:?}", stat.name()))? {
                requested.insert(id, (stat, file, 0));
                peer.send(Packet { kind: REQUEST, id, ..Packet::default() })?;
            }
        }
        if requested.is_empty() {
            return Ok(sizes);
        }

        let Packet { kind, id, data, .. } = peer.receive()?;
        let found = requested.get_mut(&id).filter(|_| kind == DATA);
        let (stat, file, size) = found.context("the client sent data that was not requested")?;
        *size += data.len() as i64;
        total += data.len() as u64;
        ensure!(total <= CONTEXT_BYTES_MAX, "the context is larger than {CONTEXT_BYTES_MAX} bytes");

        file.write_all(&data).with_context(|| format!("store {:?}", stat.name()))?;
        count(data.len());
        if data.is_empty() {
            sizes.push((id as usize, *size));
            requested.remove(&id);
        }
    }
}
