//! Copies what a plan lists from the nodes into a file. Only a failure to write ends it.

use std::collections::BTreeMap;
use std::io::{self, BufReader, ErrorKind, Read};
use std::time::{Duration, Instant};

use coracle_client::Client;
use coracle_volumes::{Download, EARLY_PASSES, FROZEN_TIME_MAX, Group, Participant};
use indicatif::ProgressBar;

use super::holds::Holds;
use super::pause::pause;
use super::plan::{Batch, Item, Plan};
use super::rounds::{Round, capture_of_application, capture_of_namespace, rounds};
use crate::archive::{self, Gaps, Section};
use crate::moments::Capture;
use crate::node::{self, Request};
use crate::stream::Tee;
use crate::tree::Scan;
use crate::wire;

/// The whole namespace waits meanwhile. This is half of the time for which a leader of client-go keeps its Lease unrenewed.
const PAUSE_TIME_MAX: Duration = Duration::from_secs(5);
/// It leaves the other namespaces most of a night.
const NAMESPACE_TIME_MAX: Duration = Duration::from_secs(6 * 3600);
const MISSING: &str = "its directory is missing: mount its disk, restore it, or name it in --exclude-volumes";
pub(super) const OUT_OF_TIME: &str = "its namespace has used up its time: see --namespace-timeout";

/// Adds what could not be copied to the plan's gaps. Returns the longest freeze that a node has reported.
pub(super) fn copy(client: &Client, plan: &mut Plan, out: &mut archive::Writer<'_>) -> io::Result<Duration> {
    let bar = crate::stream::progress("", plan.bytes);
    let frozen_time_max = plan.frozen_time_max.unwrap_or(FROZEN_TIME_MAX);
    let pause_time_max = plan.pause_time_max.unwrap_or(PAUSE_TIME_MAX).min(frozen_time_max);
    let (rounds, captures) = rounds(&plan.batches, &plan.hooked_pods, pause_time_max);
    let mut copier = Copier {
        client,
        frozen_time_max,
        bar: &bar,
        out: &mut *out,
        write_error: None,
        lost: BTreeMap::new(),
        pause_time_max,
        deadline: None,
        failed: plan.missing.iter().map(|item| (item, MISSING.to_owned())).collect(),
        captures,
        longest_freeze: Duration::ZERO,
    };

    let namespace_time_max = plan.namespace_time_max.unwrap_or(NAMESPACE_TIME_MAX);
    for rounds in rounds.chunk_by(|one, next| one.namespace == next.namespace) {
        copier.deadline = rounds[0].namespace.and(Instant::now().checked_add(namespace_time_max));
        rounds.iter().try_for_each(|round| copier.copy_round(round, &mut plan.gaps))?;
    }

    let longest = copier.longest_freeze;
    plan.gaps.captures = Some(copier.captures);
    super::deleted::record(client, copier.failed, &mut plan.gaps);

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
    pause_time_max: Duration,
    /// When the time of the present namespace is over.
    deadline: Option<Instant>,
    bar: &'a ProgressBar,
    out: &'a mut archive::Writer<'w>,
    write_error: Option<io::Error>,
    /// Why each of these nodes is out of reach. Waiting for it again for each of its volumes would take hours.
    lost: BTreeMap<String, String>,
    /// The volumes that could not be copied, each with the reason.
    failed: Vec<(&'a Item, String)>,
    captures: Vec<Capture>,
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

impl<'a> Copier<'a, '_> {
    /// A batch that fails is left out, and the others continue. `gaps` gets the failures of hooks.
    fn copy_round(&mut self, round: &Round<'a>, gaps: &mut Gaps) -> io::Result<()> {
        let mut holds = Holds::new(self.client, self.frozen_time_max, self.deadline);
        let copied = match round.batches[..] {
            [batch] if round.hooked_pods.is_empty() => self.copy_alone(batch),
            _ => self.copy_together(round, &mut holds, gaps),
        };
        holds.end(gaps);
        copied
    }

    fn copy_alone(&mut self, batch: &'a Batch) -> io::Result<()> {
        let mut transfer = Transfer::new(batch);
        self.step(&mut transfer, |this, transfer| {
            let download = node::remote(this.client, &batch.node).download(&this.group(batch))?;
            this.read(transfer, &mut download.until(this.deadline))
        })?;
        self.finish(transfer)
    }

    fn copy_together(&mut self, round: &Round<'a>, holds: &mut Holds<'a>, gaps: &mut Gaps) -> io::Result<()> {
        let mut open = Vec::new();
        for &batch in &round.batches {
            let mut transfer = Transfer::new(batch);
            let remote = node::remote(self.client, &batch.node);
            match self.step(&mut transfer, |this, _| remote.participate(&this.group(batch)))? {
                Some(participant) => open.push((transfer, participant.until(self.deadline))),
                None => self.finish(transfer)?,
            }
        }

        // All long passes come before all short ones, so that every batch has few changes left for the pause.
        for _ in 0..EARLY_PASSES {
            self.read_early_passes(&mut open)?;
        }
        if !round.hooked_pods.is_empty() {
            holds.begin(&round.hooked_pods, gaps)?;
            // A hook may have written a whole dump.
            self.read_early_passes(&mut open)?;
        }
        if open.len() > 1 && self.capture(&mut open) {
            holds.end(gaps);
        }

        for (mut transfer, participant) in open {
            self.step(&mut transfer, |this, transfer| this.read(transfer, &mut participant.last_passes()?))?;
            self.finish(transfer)?;
        }
        Ok(())
    }

    fn read_early_passes(&mut self, open: &mut [(Transfer<'a>, Participant)]) -> io::Result<()> {
        for (transfer, participant) in open {
            self.step(transfer, |this, transfer| this.read(transfer, participant.early_passes()?))?;
        }
        Ok(())
    }

    /// Pauses all batches together, or else each application. Returns whether the first has succeeded. A batch that
    /// misses both is frozen alone when its last passes are read.
    fn capture(&mut self, open: &mut [(Transfer<'a>, Participant)]) -> bool {
        let batches_of = |open: &[(Transfer<'a>, Participant)]| Vec::from_iter(open.iter().map(|(it, _)| it.batch));
        let began = Instant::now();
        let failure = self.pause(open);

        let of_namespace = capture_of_namespace(&batches_of(open), failure.clone());
        let falls_back = failure.is_some() && of_namespace.is_some();
        self.captures.extend(of_namespace);
        if failure.is_some() {
            // Leaders must renew their locks before they are frozen again.
            std::thread::sleep(began.elapsed().min(PAUSE_TIME_MAX));
        }

        for application in open.chunk_by_mut(|(one, _), (next, _)| one.batch.application == next.batch.application) {
            let failure = if falls_back && application.len() > 1 { self.pause(application) } else { failure.clone() };
            self.captures.extend(capture_of_application(&batches_of(application), failure));
        }
        failure.is_none()
    }

    /// Returns why the batches may be of different moments.
    fn pause(&self, open: &mut [(Transfer<'a>, Participant)]) -> Option<String> {
        let healthy = open.iter_mut().filter(|(transfer, _)| self.failure_of(transfer).is_none());
        let participants = Vec::from_iter(healthy.map(|(transfer, it)| (transfer.batch.node.as_str(), it)));
        if participants.is_empty() {
            return Some("none of its volumes could be copied".to_owned());
        }
        pause(participants, self.pause_time_max)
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
            transfer.failure = Some(self.lateness().unwrap_or(error.to_string()));
            if error.kind() == ErrorKind::NotConnected {
                self.lost.insert(transfer.batch.node.clone(), error.to_string());
            }
        }
        self.write_error.take().map_or(Ok(result.ok()), Err)
    }

    fn failure_of(&self, transfer: &Transfer<'_>) -> Option<String> {
        transfer.failure.as_ref().or(self.lost.get(&transfer.batch.node)).cloned().or_else(|| self.lateness())
    }

    fn lateness(&self) -> Option<String> {
        (Instant::now() >= self.deadline?).then(|| OUT_OF_TIME.to_owned())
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

    /// Checks one pass while it copies it. Fails only if the file cannot be written.
    fn add(&mut self, transfer: &mut Transfer<'_>, index: usize, input: &mut dyn Read) -> io::Result<()> {
        let Ok(scan) = &mut transfer.scans[index] else { return Ok(()) };
        let item = &transfer.batch.items[index];
        self.bar.set_message(wire::printable(&item.label));

        match self.out.try_add(&item.section, &mut |out| scan.add(&mut Tee::new(&mut *input, out))) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => transfer.scans[index] = Err(self.lateness().unwrap_or(error.to_string())),
            Err(error) => return Err(self.write_error.insert(error).kind().into()),
        }
        Ok(())
    }

    /// Withdraws from the file each volume that is not whole, and lists it as failed.
    fn finish(&mut self, transfer: Transfer<'a>) -> io::Result<()> {
        for (item, scan) in transfer.batch.items.iter().zip(transfer.scans) {
            let reason = match (scan, &transfer.failure) {
                (Err(reason), _) => reason,
                (_, Some(failure)) => failure.clone(),
                (Ok(scan), None) if scan.usage().is_none() => wire::truncated().to_string(),
                _ => continue,
            };
            self.out.withdraw(&item.section)?;
            self.failed.push((item, reason));
        }
        Ok(())
    }
}
