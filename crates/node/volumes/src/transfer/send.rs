//! Reads a group of volumes: twice while they are in use, and once more while their users are frozen.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use super::message::DONE;
use super::session::Session;
use super::{Freezer, Group};
use crate::tree::Source;
use crate::{Space, Volumes, wire};

/// The first may take hours. The second takes what changed meanwhile, so that little is left for the last.
const EARLY_PASSES: usize = 2;
/// The last pass is repeated if a user of the volumes started during it.
const FREEZES_MAX: usize = 3;

/// A volume that cannot be read gets a pass that fails, and the others continue.
pub(super) fn send(
    volumes: &Volumes,
    group: &Group,
    freezer: &dyn Freezer,
    session: &Session,
    out: &mut dyn Write,
) -> io::Result<()> {
    let mut sources = Vec::new();
    for (index, id) in (0..).zip(&group.volumes) {
        match volumes.path(id).and_then(|path| Source::open(&path, &volumes.parent(id))) {
            Ok(source) => sources.push((index, source)),
            Err(error) => _ = put_pass(out, index, |_| Err(error))?,
        }
    }

    for _ in 0..EARLY_PASSES {
        for (index, mut source) in std::mem::take(&mut sources) {
            if put_pass(out, index, |pass| source.early_pass(pass, &|| session.progress()))? {
                sources.push((index, source));
            }
        }
    }

    let frozen = match group.volumes.first().filter(|_| !sources.is_empty()) {
        Some(first) => send_last(&mut sources, &volumes.parent(first), group, freezer, session, out)?,
        None => Duration::ZERO,
    };
    out.write_all(&DONE.to_le_bytes())?;
    out.write_all(&(frozen.as_micros() as u64).to_le_bytes())
}

/// Returns how long the users were frozen.
fn send_last(
    sources: &mut [(u32, Source)],
    scratch_dir: &Path,
    group: &Group,
    freezer: &dyn Freezer,
    session: &Session,
    out: &mut dyn Write,
) -> io::Result<Duration> {
    let mut frozen = Duration::ZERO;
    let mut freezes = 0;
    loop {
        let mut spool = Spool::new(scratch_dir, out);
        let began = Instant::now();
        session.set_urgent(true);
        let started = freezer.while_frozen(group, &mut || {
            sources.iter_mut().try_for_each(|(index, source)| {
                put_pass(&mut spool, *index, |pass| source.last_pass(pass, &|| session.progress())).map(drop)
            })
        });
        session.set_urgent(false);
        frozen += began.elapsed();
        freezes += 1;

        match started? {
            None => return spool.flush().map(|()| frozen),
            Some(_) if spool.file.is_some() && freezes < FREEZES_MAX => {}
            Some(user) => return Err(io::Error::other(format!("{user} started while the volume was copied"))),
        }
    }
}

/// Returns whether `content` has succeeded. Otherwise the receiver gets its error.
fn put_pass(
    out: &mut dyn Write,
    index: u32,
    content: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<bool> {
    out.write_all(&index.to_le_bytes())?;
    Ok(wire::put_chunks_or_failure(out, content)?.is_ok())
}

/// Holds the last pass on the node's disk until it is flushed, so that a slow client does not lengthen the freeze. When
/// the disk has no more room, it passes everything on.
struct Spool<'a> {
    file: Option<File>,
    bytes: u64,
    bytes_max: u64,
    out: &'a mut dyn Write,
}

impl<'a> Spool<'a> {
    fn new(dir: &Path, out: &'a mut dyn Write) -> Self {
        let file = tempfile::tempfile_in(dir).ok();
        let space = file.as_ref().and_then(|file| Space::of(file).ok());
        let bytes_max = space.map_or(0, |space| space.free.saturating_sub(space.node_reserve()) / 2);
        Self { file, bytes: 0, bytes_max, out }
    }
}

impl Write for Spool<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let end = self.bytes + bytes.len() as u64;
        if end <= self.bytes_max && self.file.as_mut().is_some_and(|file| file.write_all(bytes).is_ok()) {
            self.bytes = end;
            return Ok(bytes.len());
        }

        self.flush()?;
        self.out.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        let Some(mut file) = self.file.take() else { return Ok(()) };
        file.rewind()?;
        io::copy(&mut file.take(self.bytes), self.out).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spool_holds_back_what_fits_and_keeps_the_order() -> io::Result<()> {
        for (bytes_max, passed_on) in [(9, ""), (5, "onethree!"), (0, "onethree!")] {
            let mut out = Vec::new();
            let mut spool = Spool { file: Some(tempfile::tempfile()?), bytes: 0, bytes_max, out: &mut out };
            ["one", "three", "!"].iter().try_for_each(|text| spool.write_all(text.as_bytes()))?;
            assert_eq!(out, passed_on.as_bytes());
        }
        Ok(())
    }
}
