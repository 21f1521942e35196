//! Copies what a plan lists from the nodes into a file. Only a failure to write ends it.

use std::collections::BTreeMap;
use std::io::{self, BufReader, ErrorKind, Read};
use std::time::Duration;

use coracle_client::Client;
use coracle_volumes::{Download, EARLY_PASSES, FROZEN_TIME_MAX, Group, VolumeId};
use indicatif::ProgressBar;

use super::pause::pause;
use super::plan::{Batch, Item, Plan, Protocol};
use super::rounds::{Round, rounds};
use crate::archive::{self, Section};
use crate::node::{self, Request};
use crate::stream::Tee;
use crate::tree::Scan;
use crate::wire;

/// The whole application waits meanwhile. This is half of the time for which a leader of client-go keeps its Lease unrenewed.
const PAUSE_TIME_MAX: Duration = Duration::from_secs(5);

/// Adds what could not be copied to the plan's gaps. Returns the longest freeze that a node has reported.
pub(super) fn copy(client: &Client, plan: &mut Plan, out: &mut archive::Writer<'_>) -> io::Result<Duration> {
    let bar = crate::stream::progress("", plan.bytes);
    let frozen_time_max = plan.frozen_time_max.unwrap_or(FROZEN_TIME_MAX);
    let pause_time_max = plan.pause_time_max.unwrap_or(PAUSE_TIME_MAX).min(frozen_time_max);
    let mut copier = Copier {
        client,
        frozen_time_max,
        bar: &bar,
        out: &mut *out,
        write_error: None,
        lost: BTreeMap::new(),
        failed: &mut plan.gaps.failed,
        longest_freeze: Duration::ZERO,
    };

    let captures = plan.gaps.captures.insert(Vec::new());
    for Round { batches, mut capture } in rounds(&plan.batches, pause_time_max) {
        match capture.as_mut().filter(|capture| capture.apart_because.is_none()) {
            Some(capture) => capture.apart_because = copier.copy_together(&batches, pause_time_max)?,
            None => batches.iter().try_for_each(|batch| copier.copy_alone(batch))?,
        }
        captures.extend(capture);
    }
    let longest = copier.longest_freeze;

    // A restore loads them in this order, so no worker's archive can take a name from this node's.
    for (node, tags) in plan.images.iter().rev() {
        bar.set_message(format!("images of {node}"));
        let copied = out.try_add(&Section::Images { node: node.clone(), tags: tags.clone() }, &mut |body| {
            let response = node::call(client, node, &Request::Images { tags: tags.clone() })?;
            io::copy(&mut bar.wrap_read(response), body).map(drop)
        })?;
        plan.gaps.failed.extend(copied.err().map(|error| format!("the images of node {node}: {error}")));
    }
    Ok(longest)
}

/// Copies batches into the file.
struct Copier<'a, 'w> {
    client: &'a Client,
    frozen_time_max: Duration,
    bar: &'a ProgressBar,
    out: &'a mut archive::Writer<'w>,
    write_error: Option<io::Error>,
    /// Why each of these nodes is out of reach. Waiting for it again for each of its volumes would take hours.
    lost: BTreeMap<String, String>,
    /// A sentence for each volume that could not be copied.
    failed: &'a mut Vec<String>,
    longest_freeze: Duration,
}

/// A batch that is being copied.
struct Transfer<'a> {
    batch: &'a Batch,
    /// For each item, what has arrived or why it has failed.
    scans: Vec<Result<Scan, String>>,
    /// Why the whole batch has failed.
    failure: Option<String>,
}

impl<'a> Transfer<'a> {
    fn new(batch: &'a Batch) -> Self {
        Self { batch, scans: vec![Ok(Scan::default()); batch.items.len()], failure: None }
    }
}

impl Copier<'_, '_> {
    fn copy_alone(&mut self, batch: &Batch) -> io::Result<()> {
        let mut transfer = Transfer::new(batch);
        self.step(&mut transfer, |this, transfer| match batch.protocol {
            Protocol::OnePass => this.copy_frozen(transfer),
            _ => this.read(transfer, &mut node::remote(this.client, &batch.node).download(&this.group(batch))?),
        })?;
        self.finish(transfer)
    }

    /// Returns why the batches may be of different moments. A batch that fails is left out, and the others continue.
    fn copy_together(&mut self, batches: &[&Batch], pause_time_max: Duration) -> io::Result<Option<String>> {
        let mut open = Vec::new();
        for batch in batches {
            let mut transfer = Transfer::new(batch);
            let remote = node::remote(self.client, &batch.node);
            match self.step(&mut transfer, |this, _| remote.participate(&this.group(batch)))? {
                Some(participant) => open.push((transfer, participant)),
                None => self.finish(transfer)?,
            }
        }

        // All long passes come before all short ones, so that every batch has few changes left for the pause.
        for _ in 0..EARLY_PASSES {
            for (transfer, participant) in &mut open {
                self.step(transfer, |this, transfer| this.read(transfer, participant.early_passes()?))?;
            }
        }

        let healthy = open.iter_mut().filter(|(transfer, _)| self.failure_of(transfer).is_none());
        let participants = healthy.map(|(transfer, participant)| (transfer.batch.node.as_str(), participant));
        let apart_because = pause(participants.collect(), pause_time_max);

        for (mut transfer, participant) in open {
            self.step(&mut transfer, |this, transfer| this.read(transfer, &mut participant.last_passes()?))?;
            self.finish(transfer)?;
        }
        Ok(apart_because)
    }

    /// Runs a step of a transfer that has not failed, and records its failure. Fails only if the file cannot be written.
    fn step<T>(
        &mut self,
        transfer: &mut Transfer<'_>,
        step: impl FnOnce(&mut Self, &mut Transfer<'_>) -> io::Result<T>,
    ) -> io::Result<Option<T>> {
        transfer.failure = self.failure_of(transfer);
        if transfer.failure.is_some() {
            return Ok(None);
        }

        let result = step(self, transfer);
        if let Err(error) = &result {
            transfer.failure = Some(error.to_string());
            if error.kind() == ErrorKind::NotConnected {
                self.lost.insert(transfer.batch.node.clone(), error.to_string());
            }
        }
        self.write_error.take().map_or(Ok(result.ok()), Err)
    }

    fn failure_of(&self, transfer: &Transfer<'_>) -> Option<String> {
        transfer.failure.as_ref().or(self.lost.get(&transfer.batch.node)).cloned()
    }

    fn group(&self, batch: &Batch) -> Group {
        let claims = batch.items.iter().filter_map(|item| item.claim.clone()).collect();
        let volumes = batch.items.iter().map(|item| item.id.clone()).collect();
        Group { frozen_time_max: Some(self.frozen_time_max), ..Group::new(volumes, claims) }
    }

    fn read(&mut self, transfer: &mut Transfer<'_>, download: &mut Download) -> io::Result<()> {
        let frozen = download.read(&mut |index, pass| {
            self.add(transfer, index, &mut BufReader::with_capacity(wire::BUFFER_BYTES, self.bar.wrap_read(pass)))
        })?;
        self.longest_freeze = self.longest_freeze.max(frozen);
        Ok(())
    }

    /// A node of release 0.3.0 sends each volume in one pass, and stops at the first failure.
    fn copy_frozen(&mut self, transfer: &mut Transfer<'_>) -> io::Result<()> {
        let Group { volumes, claims, .. } = self.group(transfer.batch);
        let dirs = volumes.into_iter().map(|(VolumeId::Claim(dir) | VolumeId::Container(dir))| dir).collect();
        let response = node::call(self.client, &transfer.batch.node, &Request::Volumes { dirs, claims })?;
        let mut input = BufReader::with_capacity(wire::BUFFER_BYTES, self.bar.wrap_read(response));

        for index in 0..transfer.scans.len() {
            self.add(transfer, index, &mut input)?;
            if transfer.scans[index].is_err() {
                return Err(io::Error::other("another volume of its pod cannot be copied"));
            }
        }
        wire::expect_end(&mut input)
    }

    /// Checks one pass while it copies it. Fails only if the file cannot be written.
    fn add(&mut self, transfer: &mut Transfer<'_>, index: usize, input: &mut dyn Read) -> io::Result<()> {
        let Ok(scan) = &mut transfer.scans[index] else { return Ok(()) };
        let item = &transfer.batch.items[index];
        self.bar.set_message(wire::printable(&item.label));

        match self.out.try_add(&item.section, &mut |out| scan.add(&mut Tee::new(&mut *input, out))) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => transfer.scans[index] = Err(error.to_string()),
            Err(error) => return Err(self.write_error.insert(error).kind().into()),
        }
        Ok(())
    }

    /// Withdraws from the file each volume that is not whole, and lists it as failed.
    fn finish(&mut self, transfer: Transfer<'_>) -> io::Result<()> {
        for (Item { section, label, .. }, scan) in transfer.batch.items.iter().zip(transfer.scans) {
            let reason = match (scan, &transfer.failure) {
                (Err(reason), _) => reason,
                (_, Some(failure)) => failure.clone(),
                (Ok(scan), None) if scan.usage().is_none() => wire::truncated().to_string(),
                _ => continue,
            };
            self.out.withdraw(section)?;
            self.failed.push(format!("{label}: {reason}"));
        }
        Ok(())
    }
}
