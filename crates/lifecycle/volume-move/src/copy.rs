//! Relays the passes of one attempt from the source's node to the target's.

use std::io::{self, Read};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use coracle_api_meta::ObjectExt as _;
use coracle_backup::remote;
use coracle_client::Client;
use coracle_volumes::{Handover, Placement, Sink as _, Unmet, Upload, VolumeId};

use crate::disks::{self, Disks, Refusal};
use crate::plan::{Options, Place, Record};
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
    options: Options,
    /// The target is the original of a move that has turned back, so it is only compared.
    is_original: bool,
    handover: Option<Handover>,
    upload: Option<Box<Upload>>,
}

impl Attempt {
    /// Checks both nodes and chooses a new name for the directory. Creates nothing yet.
    pub fn prepare(client: &Client, volume: &Volume, record: &Record) -> Result<Self> {
        let source = source_of(client, volume)?;
        let outline = disks::measure(client, &source)?;
        let (dir, path) = Disks::new(client, &record.to, record.options).place(volume, &outline)?;

        let attempt = Self::new(client, volume, record, Place { node: record.to.clone(), dir }, path);
        Ok(Self { source, ..attempt })
    }

    /// Prepares the way back to the original of a move that has switched. Fails if its node does not respond.
    pub fn back(client: &Client, volume: &Volume, record: &Record) -> Result<Self> {
        let original = record.spare.clone().context("no copy is recorded")?;
        let probe = remote(client, &original.node).probe(&VolumeId::Claim(original.dir.clone()));
        let path = probe.with_context(|| format!("go back to node {}", original.node))?.parent.join(&original.dir);
        Ok(Self { is_original: true, ..Self::new(client, volume, record, original, path) })
    }

    fn new(client: &Client, volume: &Volume, record: &Record, target: Place, path: PathBuf) -> Self {
        Self {
            client: client.clone(),
            name: volume.local.name.clone(),
            source: volume.clone(),
            target,
            path,
            options: record.options,
            is_original: false,
            handover: None,
            upload: None,
        }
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

    /// Like [`Self::complete`], but does not wait for a node or a disk that hangs. What is abandoned can change only the
    /// copy, whose removal ends it.
    pub fn complete_within(mut self, volume: Volume, time_max: Duration) -> Result<(Self, bool)> {
        let nodes = format!("from node {} to node {}", self.source.local.node, self.target.node);
        let runtime = tokio::runtime::Handle::current();
        let (sender, result) = std::sync::mpsc::sync_channel(1);
        coracle_tasks::spawn_request_thread("last pass", move || {
            let _context = runtime.enter();
            let completed = self.complete(&volume);
            // An attempt that has failed is dropped later, because closing its sessions can take long too.
            let _ = match completed {
                Ok(is_verified) => sender.send(Ok((self, is_verified))),
                Err(error) => sender.send(Err(error)),
            };
        })?;

        let late = format!("the last changes were not copied {nodes} within {time_max:?}: see --step-timeout");
        result.recv_timeout(time_max).map_err(|_| Refusal(late))?.with_context(|| format!("copy {nodes}"))
    }

    /// Copies the rest and verifies the result. Returns `false` if a pod still has a process.
    fn complete(&mut self, volume: &Volume) -> Result<bool> {
        let source = remote(&self.client, &self.source.local.node);
        if self.is_original {
            let is_unused = source.hand_over(&self.source.group())?.last_pass()?.is_some();
            ensure!(!is_unused || self.is_same()?, "the volume has changed, so all of it is copied back");
            return Ok(is_unused);
        }

        let mut upload = self.take_upload()?;
        if volume.clone_for.is_some() {
            source.download(&self.source.group())?.read(&mut |_, pass| upload.add(&mut self.while_wanted(pass)))?;
            return self.commit(upload, volume).map(|()| true);
        }

        let Some(mut pass) = self.handover.as_mut().context("nothing was copied")?.last_pass()? else {
            self.upload = Some(upload);
            return Ok(false);
        };
        upload.add(&mut pass)?;
        drop(pass);
        self.commit(upload, volume)?;

        let differs = "the copy differs: something else writes to the volume, or the target cannot store its metadata";
        if self.is_same()? { Ok(true) } else { Err(Refusal(differs.to_owned()).into()) }
    }

    fn commit(&self, upload: Box<Upload>, volume: &Volume) -> Result<()> {
        let xattrs = upload.commit(&Placement { capacity: volume.local.capacity, record: None })?.skipped_xattrs;
        Ok(disks::judge(volume, &self.target.node, &Unmet { xattrs, ..Unmet::default() }, self.options).map(drop)?)
    }

    fn is_same(&self) -> Result<bool> {
        // The pods are down, so both nodes walk their files at once.
        let target = remote(&self.client, &self.target.node);
        let id = VolumeId::Claim(self.target.dir.clone());
        let copy = coracle_tasks::spawn_request_thread("outline", move || target.digests(&id))?;
        let source = remote(&self.client, &self.source.local.node).digests(&self.source.id());
        let source = source.with_context(|| format!("read the volume of PVC {}", self.source.local.claim))?;
        let copy = copy.join().ok().context("reading the copy has panicked")??;

        let may_round = self.options.leaves_attributes;
        Ok(source.digest == copy.digest || (may_round && source.rounded_digest == copy.rounded_digest))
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
