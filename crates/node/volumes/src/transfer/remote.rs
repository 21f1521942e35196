//! Lists, reads, creates and removes the volumes of any node.

use std::io::{self, Read, Write as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::channel::Channel;
use super::message::{self, COMMIT, DONE, HEADER_BYTES_MAX, Job, PASS, SYNC};
use super::{Group, Handover, Inventory, Participant, Probe, Transport};
use crate::tree::Outline;
use crate::wire::{self, Chunks, invalid};
use crate::{Needs, Placement, Received, Sink, Unmet, VolumeId};

const INVENTORY_BYTES_MAX: usize = 16 << 20;

/// The volumes of a node. Calls fail with `Unsupported` if its release is too old, and with `NotConnected` if it is down.
#[derive(Clone)]
pub struct Remote(Arc<dyn Transport>);

impl Remote {
    /// Sends nothing yet.
    #[must_use]
    pub fn new(transport: Arc<dyn Transport>) -> Self {
        Self(transport)
    }

    /// Lists the volumes.
    pub fn inventory(&self) -> io::Result<Inventory> {
        message::get_json(&mut Channel::open(self.0.clone(), Job::Inventory)?, INVENTORY_BYTES_MAX)
    }

    /// Looks at the place of a volume. Fails if its disk is not mounted.
    pub fn probe(&self, id: &VolumeId) -> io::Result<Probe> {
        self.ask(Job::Probe(id.clone()))
    }

    /// Describes a volume's files. Fails if it has something that a copy would lack.
    pub fn outline(&self, id: &VolumeId) -> io::Result<Outline> {
        self.ask(Job::Outline(id.clone()))
    }

    /// Like [`Self::outline`] without the needs, which is faster.
    pub fn digests(&self, id: &VolumeId) -> io::Result<Outline> {
        self.ask(Job::Digests(id.clone()))
    }

    /// Tries the disk that the new volume `id` would be on.
    pub fn try_disk(&self, id: &VolumeId, needs: &Needs) -> io::Result<Unmet> {
        self.ask(Job::Try(id.clone(), needs.clone()))
    }

    /// Removes a volume, or what has arrived of it. Succeeds if there is neither, and fails while it is being downloaded.
    pub fn remove(&self, id: &VolumeId) -> io::Result<()> {
        self.ask(Job::Remove(id.clone()))
    }

    /// Begins to read the one volume of `group`, whose users the caller stops before the last pass.
    pub fn hand_over(&self, group: &Group) -> io::Result<Handover> {
        Channel::open(self.0.clone(), Job::HandOver(group.clone())).map(Handover)
    }

    fn ask<T: serde::de::DeserializeOwned>(&self, job: Job) -> io::Result<T> {
        message::get_json(&mut Channel::open(self.0.clone(), job)?, HEADER_BYTES_MAX)
    }

    /// Begins to read some volumes.
    pub fn download(&self, group: &Group) -> io::Result<Download> {
        Ok(Download { channel: Channel::open(self.0.clone(), Job::Send(group.clone()))?, count: group.volumes.len() })
    }

    /// Begins to read some volumes as of the same moment as others.
    pub fn participate(&self, group: &Group) -> io::Result<Participant> {
        let channel = Channel::open(self.0.clone(), Job::Participate(group.clone()))?;
        Ok(Participant(Download { channel, count: group.volumes.len() }))
    }

    /// Begins a new volume. Fails with `AlreadyExists` if anything has its name.
    pub fn upload(&self, id: &VolumeId) -> io::Result<Upload> {
        let mut channel = Channel::open(self.0.clone(), Job::Receive(id.clone()))?;
        wire::get::<1>(&mut channel)?;
        Ok(Upload(channel))
    }
}

/// The passes of a [`Group`], as its node sends them.
pub struct Download {
    pub(super) channel: Channel,
    count: usize,
}

impl Download {
    /// Makes the transfer fail with `TimedOut` at a deadline, even while the node makes progress.
    #[must_use]
    pub fn until(mut self, deadline: Option<Instant>) -> Self {
        self.channel.set_deadline(deadline);
        self
    }

    /// Calls `visit` with each pass and the index of its volume in the group. Reading a pass fails if the node cannot read
    /// that volume, and `visit` may continue with the others. Returns how long the volumes' users were frozen.
    ///
    /// If this fails, no volume of the group may be used, even one whose last pass has arrived.
    pub fn read(&mut self, visit: &mut dyn FnMut(usize, &mut dyn Read) -> io::Result<()>) -> io::Result<Duration> {
        loop {
            let index = match wire::get_u32(&mut self.channel)? {
                DONE => return wire::get_u64(&mut self.channel).map(Duration::from_micros),
                index if (index as usize) < self.count => index as usize,
                _ => return Err(invalid("the node sent a volume that was not requested")),
            };

            let mut pass = Chunks::new(&mut self.channel);
            visit(index, &mut pass)?;
            wire::skip(&mut pass)?;
        }
    }
}

/// A [`Sink`] on any node. A pass that the node rejects may fail only a later call.
pub struct Upload(Channel);

impl Upload {
    /// Returns when the passes so far are on the node's disk.
    pub fn sync(&mut self) -> io::Result<()> {
        self.0.write_all(&[SYNC])?;
        self.0.flush()?;
        wire::get::<1>(&mut self.0).map(drop)
    }
}

impl Sink for Upload {
    fn add(&mut self, pass: &mut dyn Read) -> io::Result<()> {
        self.0.write_all(&[PASS])?;
        wire::copy_as_chunks(pass, &mut self.0)?;
        self.0.flush()
    }

    fn commit(mut self: Box<Self>, placement: &Placement) -> io::Result<Received> {
        self.0.write_all(&[COMMIT])?;
        message::put_json(&mut self.0, placement)?;
        self.0.flush()?;
        message::get_json(&mut self.0, HEADER_BYTES_MAX)
    }
}
