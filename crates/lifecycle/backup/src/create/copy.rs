//! Copies what a plan lists from the nodes into a file. Only a failure to write ends it.

use std::collections::BTreeMap;
use std::io::{self, BufReader, ErrorKind, Read};
use std::time::Duration;

use coracle_client::Client;
use coracle_volumes::{FROZEN_TIME_MAX, Group, VolumeId};
use indicatif::ProgressBar;

use super::plan::{Batch, Item, Plan};
use crate::archive::{self, Section};
use crate::node::{self, Request};
use crate::stream::Tee;
use crate::tree::Scan;
use crate::wire;

/// Adds what could not be copied to the plan's gaps. Returns the longest freeze that a node has reported.
pub(super) fn copy(client: &Client, plan: &mut Plan, out: &mut archive::Writer<'_>) -> io::Result<Duration> {
    let bar = crate::stream::progress("", plan.bytes);
    let frozen_time_max = plan.frozen_time_max.unwrap_or(FROZEN_TIME_MAX);
    let mut longest = Duration::ZERO;
    // Waiting for a dead node again for each of its volumes would take hours.
    let mut lost = BTreeMap::<&str, String>::new();

    for batch in &plan.batches {
        let scans = vec![Ok(Scan::default()); batch.items.len()];
        let mut copier = Copier { batch, frozen_time_max, scans, bar: &bar, out: &mut *out, write_error: None };
        let result = match lost.get(batch.node.as_str()) {
            Some(reason) => Err(io::Error::other(reason.clone())),
            None if batch.has_passes => copier.copy_in_passes(client).map(|frozen| longest = longest.max(frozen)),
            None => copier.copy_frozen(client),
        };
        if let Some(error) = result.as_ref().err().filter(|error| error.kind() == ErrorKind::NotConnected) {
            lost.insert(&batch.node, error.to_string());
        }
        plan.gaps.failed.extend(copier.finish(result.err())?);
    }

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

/// Copies one batch.
struct Copier<'a, 'w> {
    batch: &'a Batch,
    frozen_time_max: Duration,
    /// For each item, what has arrived or why it has failed.
    scans: Vec<Result<Scan, String>>,
    bar: &'a ProgressBar,
    out: &'a mut archive::Writer<'w>,
    write_error: Option<io::Error>,
}

impl Copier<'_, '_> {
    fn group(&self) -> Group {
        let items = &self.batch.items;
        let claims = items.iter().filter_map(|item| item.claim.clone()).collect();
        let volumes = items.iter().map(|item| item.id.clone()).collect();
        Group { volumes, claims, frozen_time_max: Some(self.frozen_time_max) }
    }

    fn copy_in_passes(&mut self, client: &Client) -> io::Result<Duration> {
        let download = node::remote(client, &self.batch.node).download(&self.group())?;
        download.read(&mut |index, pass| {
            self.add(index, &mut BufReader::with_capacity(wire::BUFFER_BYTES, self.bar.wrap_read(pass)))
        })
    }

    /// A node of release 0.3.0 sends each volume in one pass, and stops at the first failure.
    fn copy_frozen(&mut self, client: &Client) -> io::Result<()> {
        let Group { volumes, claims, .. } = self.group();
        let dirs = volumes.into_iter().map(|(VolumeId::Claim(dir) | VolumeId::Container(dir))| dir).collect();
        let response = node::call(client, &self.batch.node, &Request::Volumes { dirs, claims })?;
        let mut input = BufReader::with_capacity(wire::BUFFER_BYTES, self.bar.wrap_read(response));

        for index in 0..self.scans.len() {
            self.add(index, &mut input)?;
            if self.scans[index].is_err() {
                return Err(io::Error::other("another volume of its pod cannot be copied"));
            }
        }
        wire::expect_end(&mut input)
    }

    /// Checks one pass while it copies it. Fails only if the file cannot be written.
    fn add(&mut self, index: usize, input: &mut dyn Read) -> io::Result<()> {
        let Ok(scan) = &mut self.scans[index] else { return Ok(()) };
        let item = &self.batch.items[index];
        self.bar.set_message(wire::printable(&item.label));

        match self.out.try_add(&item.section, &mut |out| scan.add(&mut Tee::new(&mut *input, out))) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => self.scans[index] = Err(error.to_string()),
            Err(error) => return Err(self.write_error.insert(error).kind().into()),
        }
        Ok(())
    }

    /// Withdraws from the file each volume that is not whole, and returns a sentence for it.
    fn finish(self, error: Option<io::Error>) -> io::Result<Vec<String>> {
        if let Some(error) = self.write_error {
            return Err(error);
        }

        let mut failed = Vec::new();
        for (Item { section, label, .. }, scan) in self.batch.items.iter().zip(self.scans) {
            let reason = match (scan, &error) {
                (Err(reason), _) => reason,
                (_, Some(error)) => error.to_string(),
                (Ok(scan), None) if scan.usage().is_none() => wire::truncated().to_string(),
                _ => continue,
            };
            self.out.withdraw(section)?;
            failed.push(format!("{label}: {reason}"));
        }
        Ok(failed)
    }
}
