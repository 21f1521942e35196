//! Reads several groups of volumes, on any nodes, as of one moment.
//!
//! Each group has a session. After the early passes, the client has the users of all groups frozen. When every node has
//! confirmed that, the client releases them all. A group that is still frozen when its release arrives was therefore frozen
//! at the same moment as all others, which needs no common clock.
//!
//! A node confirms only when it has written the last pass to its own disk. So all pods continue together, and no replica
//! runs while its leader is still frozen. No pod waits for the network's speed, and a deadline ends the wait for a dead client.

use std::io::{self, Write as _};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::message::{HEADER_BYTES_MAX, get_json, put_json};
use super::send::{Sender, put_end};
use super::session::{JobStream, Session};
use super::spool::Spool;
use super::{Download, Freezer, Group};
use crate::Volumes;
use crate::wire::{self, invalid, printable};

/// The terms on which a group is frozen together with others.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Pause {
    /// After this time the node thaws the group's users, and the group has missed the pause.
    pub time_max: Duration,
    /// How many groups share the disks of its node.
    pub groups_on_node: u64,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Command {
    EarlyPasses,
    /// The node responds with [`Reply::Frozen`] and then [`Reply::Thawed`]. [`Reply::Missed`] ends that at any point.
    Freeze(Pause),
    Release,
    LastPasses,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Reply {
    Frozen,
    Thawed,
    Missed(String),
}

/// The client's end for one group.
pub struct Participant(pub(super) Download);

impl Participant {
    /// See [`Download::until`].
    #[must_use]
    pub fn until(self, deadline: Option<Instant>) -> Self {
        Self(self.0.until(deadline))
    }

    /// Asks for what has changed in each volume, which the caller must then read. The volumes may be in use.
    pub fn early_passes(&mut self) -> io::Result<&mut Download> {
        self.send(&Command::EarlyPasses)?;
        Ok(&mut self.0)
    }

    /// Returns once the group's users are frozen. If it succeeds, [`Self::release`] must follow. Both can be repeated.
    pub fn freeze(&mut self, pause: Pause) -> io::Result<()> {
        self.call(&Command::Freeze(pause))
    }

    /// Returns once the users run again. Succeeds only if they have stayed frozen until now, and the node has their last pass.
    pub fn release(&mut self) -> io::Result<()> {
        self.call(&Command::Release)
    }

    /// Asks for the last passes. If the group has missed the pause, the node now freezes its users alone.
    pub fn last_passes(mut self) -> io::Result<Download> {
        self.send(&Command::LastPasses)?;
        Ok(self.0)
    }

    fn call(&mut self, command: &Command) -> io::Result<()> {
        self.send(command)?;
        match get_json(&mut self.0.channel, HEADER_BYTES_MAX)? {
            Reply::Frozen | Reply::Thawed => Ok(()),
            Reply::Missed(reason) => Err(io::Error::other(printable(&reason))),
        }
    }

    fn send(&mut self, command: &Command) -> io::Result<()> {
        put_json(&mut self.0.channel, command)?;
        self.0.channel.flush()
    }
}

pub(super) fn serve(
    volumes: &Volumes,
    group: &Group,
    freezer: &dyn Freezer,
    session: &Session,
    stream: &mut JobStream<'_>,
) -> io::Result<()> {
    let mut sender = Sender::open(volumes, group, freezer, session, stream)?;
    let mut captured = None;
    let mut frozen = Duration::ZERO;
    loop {
        match get_json(stream, HEADER_BYTES_MAX)? {
            Command::EarlyPasses if captured.is_some() => return Err(invalid("an early pass follows the last")),
            Command::EarlyPasses => {
                sender.send_early(stream)?;
                put_end(stream, Duration::ZERO)?;
            }
            Command::Freeze(pause) => {
                // The passes of an earlier pause would take the room of the new ones.
                drop(captured.take());
                let began = Instant::now();
                let result = capture(&mut sender, pause, stream);
                frozen = frozen.max(began.elapsed());

                put_json(
                    stream,
                    &result.as_ref().map_or_else(|error| Reply::Missed(error.to_string()), |_| Reply::Thawed),
                )?;
                captured = result.ok();
            }
            // It has come too late, and has its reply already.
            Command::Release => {}
            Command::LastPasses => break,
        }
        stream.flush()?;
    }

    match captured {
        Some(spool) => spool.send(stream)?,
        None => frozen = frozen.max(sender.send_last(stream)?),
    }
    put_end(stream, frozen)
}

/// Returns the last passes, if the group's users have stayed frozen from before [`Reply::Frozen`] until after the release.
fn capture(sender: &mut Sender<'_>, pause: Pause, stream: &mut JobStream<'_>) -> io::Result<Spool> {
    let Sender { sources, scratch_dir, group, freezer, session } = sender;
    let mut spool = Spool::new(scratch_dir, pause.groups_on_node)?;
    let group = Group { frozen_time_max: Some(pause.time_max), is_in_pause: true, ..(*group).clone() };

    let began = Instant::now();
    let time_left = || {
        let too_long =
            || io::Error::other(format!("the pause took longer than {:?}: see --pause-timeout", pause.time_max));
        pause.time_max.checked_sub(began.elapsed()).ok_or_else(too_long)
    };
    let progress = || time_left().and_then(|_| session.progress());

    let started = freezer.while_frozen(&group, &mut || {
        for (index, source) in sources.iter_mut() {
            spool.write_all(&index.to_le_bytes())?;
            wire::put_chunks(&mut spool, |pass| source.last_pass(pass, &progress))?;
        }

        put_json(stream, &Reply::Frozen)?;
        stream.flush()?;
        wait_for_release(stream, time_left()?)
    });

    match started {
        Ok(None) => Ok(spool),
        Ok(Some(user)) => Err(io::Error::other(format!("{user} started or stopped during the pause"))),
        Err(error) => time_left().and(Err(error)),
    }
}

fn wait_for_release(stream: &mut JobStream<'_>, time_max: Duration) -> io::Result<()> {
    if !stream.has_input_within(time_max) {
        return Err(io::Error::other("the other pods were not frozen in time"));
    }

    match get_json(stream, HEADER_BYTES_MAX)? {
        Command::Release => Ok(()),
        _ => Err(invalid("a freeze is not followed by a release")),
    }
}
