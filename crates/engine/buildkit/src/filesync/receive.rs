//! Brings the copy of a client's files up to date.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use coracle_image::Kind;

use super::mirror::Mirror;
use super::{DATA, Peer, REQUEST, REQUESTS_MAX, listing};
use crate::messages::session::{Packet, Stat};

/// Updates the copy in `dir`, and returns the directory with its files. `open` begins a transfer, and `count` is told the
/// bytes that arrive. A failure leaves no copy.
pub(crate) fn receive<P: Peer>(
    open: &dyn Fn() -> Result<P>,
    dir: &Path,
    count: &mut dyn FnMut(usize),
) -> Result<PathBuf> {
    // The first error is the one to report.
    update(open, dir, count).inspect_err(|_| drop(coracle_host::fs::remove_all(dir)))
}

fn update<P: Peer>(open: &dyn Fn() -> Result<P>, dir: &Path, count: &mut dyn FnMut(usize)) -> Result<PathBuf> {
    let mut peer = open()?;
    let entries = listing::read(&mut peer)?;
    let (mirror, missing) = Mirror::prepare(dir, &entries).context("store the context")?;
    fetch(&mut peer, &mirror, &entries, &missing, count)?;
    peer.finish()?;

    // A client does not notice that a file changes while it reads it, so it is asked for the list again.
    let fetched: Vec<&Stat> = missing.iter().map(|at| &entries[*at]).filter(|stat| stat.kind() == Kind::File).collect();
    if !fetched.is_empty() {
        let mut peer = open()?;
        let after = listing::read(&mut peer)?;
        peer.finish()?;

        let after = listing::by_path(&after);
        if let Some(stat) = fetched.into_iter().find(|stat| after.get(stat.path.as_slice()) != Some(stat)) {
            return Err(changed(stat));
        }
    }
    mirror.commit(entries, &missing)
}

fn fetch(
    peer: &mut dyn Peer,
    mirror: &Mirror,
    entries: &[Stat],
    missing: &[usize],
    count: &mut dyn FnMut(usize),
) -> Result<()> {
    let mut missing = missing.iter().map(|at| (*at as u32, &entries[*at]));
    let mut requested = BTreeMap::new();
    loop {
        while requested.len() < REQUESTS_MAX
            && let Some((id, stat)) = missing.next()
        {
            if let Some(file) = mirror.create(stat).with_context(|| format!("store {:?}", stat.name()))? {
                requested.insert(id, (stat, file, stat.size));
                peer.send(Packet { kind: REQUEST, id, ..Packet::default() })?;
            }
        }
        if requested.is_empty() {
            return Ok(());
        }

        let Packet { kind, id, data, .. } = peer.receive()?;
        let found = requested.get_mut(&id).filter(|_| kind == DATA);
        let (stat, file, left) = found.context("the client sent data that was not requested")?;
        // That is all that a client says of a file that it cannot open.
        ensure!(!data.is_empty() || *left < stat.size, "{:?} is unreadable, or changed while it was sent", stat.name());
        *left -= data.len() as i64;
        if *left < 0 || (data.is_empty() && *left > 0) {
            return Err(changed(stat));
        }

        file.write_all(&data).with_context(|| format!("store {:?}", stat.name()))?;
        count(data.len());
        if data.is_empty() {
            requested.remove(&id);
        }
    }
}

fn changed(stat: &Stat) -> anyhow::Error {
    anyhow!("{:?} changed while it was sent: build again, or list it in .dockerignore", stat.name())
}
