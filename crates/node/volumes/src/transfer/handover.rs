//! Reads a volume that is leaving its node. The client asks for each pass, and the last waits until no pod has a process.

use std::io::{self, Read, Write as _};
use std::time::{Duration, Instant};

use super::channel::Channel;
use super::session::{JobStream, Session};
use super::{Freezer, Group};
use crate::Volumes;
use crate::tree::Source;
use crate::wire::{self, Chunks, invalid};

/// What the client asks for. The response to `LAST` begins with a byte that says whether a pass follows.
/// Release 0.8.0 asks for this in place of a draft, after a probe has failed.
const EARLY: u8 = 1;
const LAST: u8 = 2;
const DRAFT: u8 = 3;
/// How long one request for the last pass waits for the pods.
const WAIT_TIME_MAX: Duration = Duration::from_secs(1);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The client's end. Each pass must be read to its end.
pub struct Handover(pub(super) Channel);

impl Handover {
    /// Returns what has changed since the pass before. The volume may be in use.
    pub fn early_pass(&mut self) -> io::Result<impl Read> {
        self.ask(DRAFT)?;
        Ok(Chunks::new(&mut self.0))
    }

    /// Returns the rest, or `None` while a pod still runs. One that was deleted by force does so after it has left the API.
    pub fn last_pass(&mut self) -> io::Result<Option<impl Read>> {
        self.ask(LAST)?;
        let [is_unused] = wire::get(&mut self.0)?;
        Ok((is_unused == 1).then_some(Chunks::new(&mut self.0)))
    }

    fn ask(&mut self, pass: u8) -> io::Result<()> {
        self.0.write_all(&[pass])?;
        self.0.flush()
    }
}

pub(super) fn serve(
    volumes: &Volumes,
    group: &Group,
    users: &dyn Freezer,
    session: &Session,
    stream: &mut JobStream<'_>,
) -> io::Result<()> {
    let [id] = group.volumes.as_slice() else { return Err(invalid("a handover is of one volume")) };
    let mut source = Source::open(&volumes.path(id)?, &volumes.parent(id))?;
    loop {
        match wire::get(stream)? {
            [EARLY] => wire::put_chunks(stream, |pass| source.early_pass(pass, &|| session.progress()))?,
            [DRAFT] => wire::put_chunks(stream, |pass| source.draft(pass, &|| session.progress()))?,
            [LAST] if becomes_unused(group, users)? => {
                stream.write_all(&[1])?;
                return wire::put_chunks(stream, |pass| source.last_pass(pass, &|| session.progress()));
            }
            [LAST] => stream.write_all(&[0])?,
            _ => return Err(invalid("it asks for no known pass")),
        }
        stream.flush()?;
    }
}

fn becomes_unused(group: &Group, users: &dyn Freezer) -> io::Result<bool> {
    let began = Instant::now();
    while !users.is_unused(group)? {
        if began.elapsed() > WAIT_TIME_MAX {
            return Ok(false);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(true)
}
