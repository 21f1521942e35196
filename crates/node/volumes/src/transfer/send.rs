//! Reads a group of volumes: twice while they are in use, and once more while their users are frozen.

use std::io::{self, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::message::DONE;
use super::session::Session;
use super::spool::{Overflowing, Spool};
use super::{Freezer, Group};
use crate::tree::Source;
use crate::{Volumes, wire};

/// How often a volume is read while it is in use. The first pass may take hours. The second takes what changed meanwhile,
/// so that little is left for the last.
pub const EARLY_PASSES: usize = 2;
/// The last pass is repeated if a user of the volumes started during it.
const FREEZES_MAX: usize = 3;

pub(super) fn send(
    volumes: &Volumes,
    group: &Group,
    freezer: &dyn Freezer,
    session: &Session,
    out: &mut dyn Write,
) -> io::Result<()> {
    let mut sender = Sender::open(volumes, group, freezer, session, out)?;
    for _ in 0..EARLY_PASSES {
        sender.send_early(out)?;
    }

    let frozen = sender.send_last(out)?;
    put_end(out, frozen)
}

/// The open volumes of a group. One that cannot be read gets a pass that fails, and the others continue.
pub(super) struct Sender<'a> {
    /// With their indexes in the group.
    pub sources: Vec<(u32, Source)>,
    pub scratch_dir: PathBuf,
    pub group: &'a Group,
    pub freezer: &'a dyn Freezer,
    pub session: &'a Session,
}

impl<'a> Sender<'a> {
    pub fn open(
        volumes: &Volumes,
        group: &'a Group,
        freezer: &'a dyn Freezer,
        session: &'a Session,
        out: &mut dyn Write,
    ) -> io::Result<Self> {
        let mut sources = Vec::new();
        for (index, id) in (0..).zip(&group.volumes) {
            match volumes.path(id).and_then(|path| Source::open(&path, &volumes.parent(id))) {
                Ok(source) => sources.push((index, source)),
                Err(error) => _ = put_pass(out, index, |_| Err(error))?,
            }
        }

        if let Some(time_max) = group.frozen_time_max {
            let share = time_max / sources.len().max(1) as u32;
            sources.iter_mut().for_each(|(_, source)| source.limit_lease_wait(share));
        }

        let scratch_dir = group.volumes.first().map_or_else(|| volumes.claims_dir.clone(), |id| volumes.parent(id));
        Ok(Self { sources, scratch_dir, group, freezer, session })
    }

    pub fn send_early(&mut self, out: &mut dyn Write) -> io::Result<()> {
        for (index, mut source) in std::mem::take(&mut self.sources) {
            if put_pass(out, index, |pass| source.early_pass(pass, &|| self.session.progress()))? {
                self.sources.push((index, source));
            }
        }
        Ok(())
    }

    /// Returns how long the users were frozen.
    pub fn send_last(self, out: &mut dyn Write) -> io::Result<Duration> {
        let Self { mut sources, scratch_dir, group, freezer, session } = self;
        if sources.is_empty() {
            return Ok(Duration::ZERO);
        }

        let mut frozen = Duration::ZERO;
        let mut freezes = 0;
        loop {
            let mut writer = Overflowing { spool: Spool::new(&scratch_dir, 1).ok(), out };
            let began = Instant::now();
            session.set_urgent(true);
            let started = freezer.while_frozen(group, &mut || {
                sources.iter_mut().try_for_each(|(index, source)| {
                    put_pass(&mut writer, *index, |pass| source.last_pass(pass, &|| session.progress())).map(drop)
                })
            });
            session.set_urgent(false);
            frozen += began.elapsed();
            freezes += 1;

            match started? {
                None => return writer.flush().map(|()| frozen),
                Some(_) if writer.spool.is_some() && freezes < FREEZES_MAX => {}
                Some(user) => return Err(io::Error::other(format!("{user} started while the volume was copied"))),
            }
        }
    }
}

/// Ends a series of passes.
pub(super) fn put_end(out: &mut dyn Write, frozen: Duration) -> io::Result<()> {
    out.write_all(&DONE.to_le_bytes())?;
    out.write_all(&(frozen.as_micros() as u64).to_le_bytes())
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
