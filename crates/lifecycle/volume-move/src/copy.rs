//! Relays the passes of one attempt from the source's node to the target's.

use std::io::{self, Read};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use coracle_api_meta::ObjectExt as _;
use coracle_backup::remote;
use coracle_client::Client;
use coracle_format::human_size;
use coracle_volumes::{Handover, Placement, Sink as _, Upload, VolumeId};
use coracle_well_known::volume_dirs;

use crate::plan::Place;
use crate::volume::Volume;

/// How often a long pass looks whether it is still wanted.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct Attempt {
    client: Client,
    /// The PV that gets the copy.
    name: String,
    source: Volume,
    pub target: Place,
    pub path: PathBuf,
    handover: Option<Handover>,
    upload: Option<Box<Upload>>,
}

impl Attempt {
    /// Checks both nodes and chooses a new name for the directory. Creates nothing yet.
    pub fn prepare(client: &Client, volume: &Volume, node: &str) -> Result<Self> {
        let source = source_of(client, volume)?;
        let copy = format!("{:.12}", uuid::Uuid::new_v4().simple().to_string());
        let dir = volume_dirs::name(&volume.local.dir, Some(&copy), volume_dirs::disk_of(&volume.local.dir));
        let path = find_room(client, node, &dir, measure(client, &source)?)?;

        let target = Place { node: node.to_owned(), dir };
        Ok(Self {
            client: client.clone(),
            name: volume.local.name.clone(),
            source,
            target,
            path,
            handover: None,
            upload: None,
        })
    }

    /// Copies what has changed, while the volume may be in use.
    pub fn copy_changes(&mut self) -> Result<()> {
        let mut upload = self.take_upload()?;
        let open = || remote(&self.client, &self.source.local.node).hand_over(&self.source.group());
        let mut handover = self.handover.take().map_or_else(open, Ok)?;

        upload.add(&mut self.while_wanted(&mut handover.early_pass()?))?;
        upload.sync()?;

        self.handover = Some(handover);
        self.upload = Some(upload);
        Ok(())
    }

    /// Copies the rest and verifies the result. Returns `false` if a pod still has a process.
    pub fn complete(&mut self, volume: &Volume) -> Result<bool> {
        let source = remote(&self.client, &self.source.local.node);
        let mut upload = self.take_upload()?;
        if volume.clone_for.is_some() {
            source.download(&self.source.group())?.read(&mut |_, pass| upload.add(&mut self.while_wanted(pass)))?;
            ensure!(source_of(&self.client, volume)?.place() == self.source.place(), "the source has moved meanwhile");
            return commit(upload, volume).map(|()| true);
        }

        let Some(mut pass) = self.handover.as_mut().context("nothing was copied")?.last_pass()? else {
            self.upload = Some(upload);
            return Ok(false);
        };
        upload.add(&mut pass)?;
        commit(upload, volume)?;

        let copied = remote(&self.client, &self.target.node).outline(&VolumeId::Claim(self.target.dir.clone()))?;
        let is_same = source.outline(&self.source.id())?.digest == copied.digest;
        ensure!(
            is_same,
            "the copy differs: something else writes to the volume, or the target cannot store its metadata"
        );
        Ok(true)
    }

    fn take_upload(&mut self) -> io::Result<Box<Upload>> {
        let Place { node, dir } = &self.target;
        self.upload
            .take()
            .map_or_else(|| remote(&self.client, node).upload(&VolumeId::Claim(dir.clone())).map(Box::new), Ok)
    }

    fn while_wanted<'a>(&'a self, pass: &'a mut dyn Read) -> WhileWanted<'a> {
        WhileWanted { attempt: self, pass, checked_at: Instant::now() }
    }
}

/// Returns the bytes of a volume. Fails if it cannot be copied whole.
pub(crate) fn measure(client: &Client, volume: &Volume) -> Result<u64> {
    let node = &volume.local.node;
    let outline = remote(client, node).outline(&volume.id());
    Ok(outline.with_context(|| format!("read the volume of PVC {} on node {node}", volume.local.claim))?.bytes)
}

/// Returns the path that the directory `dir` would have on a node. Fails unless its disk has room for `bytes`.
pub(crate) fn find_room(client: &Client, node: &str, dir: &str, bytes: u64) -> Result<PathBuf> {
    let probe = remote(client, node).probe(&VolumeId::Claim(dir.to_owned())).with_context(|| format!("node {node}"))?;
    if bytes > probe.room_bytes {
        let [room, needed] = [probe.room_bytes, bytes].map(human_size);
        let message = format!("node {node} has room for {room}, and {needed} are needed");
        return Err(io::Error::new(io::ErrorKind::StorageFull, message).into());
    }
    Ok(probe.parent.join(dir))
}

/// Returns the volume whose files are copied.
fn source_of(client: &Client, volume: &Volume) -> Result<Volume> {
    if volume.clone_for.is_none() {
        return Ok(volume.clone());
    }

    let claim = volume.claim(client)?.context("the PVC was deleted")?;
    let source = Volume::of_claim(client, claim.namespace(), claim.str_at(&["spec", "dataSource", "name"]))?;
    ensure!(
        source.local.capacity <= volume.local.capacity,
        "a clone must request at least the size of PVC {}",
        source.local.claim
    );
    Ok(source)
}

fn commit(upload: Box<Upload>, volume: &Volume) -> Result<()> {
    let skipped = upload.commit(&Placement { capacity: volume.local.capacity, record: None })?.skipped_xattrs;
    ensure!(skipped.is_empty(), "the target's file system refused the extended attributes {}", skipped.join(", "));
    Ok(())
}

/// A pass that fails once its move is canceled.
struct WhileWanted<'a> {
    attempt: &'a Attempt,
    pass: &'a mut dyn Read,
    checked_at: Instant,
}

impl Read for WhileWanted<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.checked_at.elapsed() > CHECK_INTERVAL {
            // A read that fails is no reason to give up hours of copying.
            let found = Volume::read(&self.attempt.client, &self.attempt.name);
            if found.is_ok_and(|volume| volume.and_then(|it| it.record).is_none_or(|record| record.is_canceled)) {
                return Err(io::Error::other("it was canceled"));
            }
            self.checked_at = Instant::now();
        }
        self.pass.read(buffer)
    }
}
