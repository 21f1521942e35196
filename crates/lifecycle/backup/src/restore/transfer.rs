//! Streams the volumes of a backup to their nodes, usually in one pass over the file.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufReader, Read};

use anyhow::{Result, anyhow, ensure};
use coracle_json::{Value, json};
use coracle_volumes::{Placement, Received, Sink, VolumeId};

use crate::Backup;
use crate::archive::Section;
use crate::tree::Usage;
use crate::volumes::LocalVolume;
use crate::wire::BUFFER_BYTES;

/// The passes of the volumes of one pod alternate in the file, and a node allows 64 transfers at once.
const OPEN_PER_NODE_MAX: usize = 32;

/// A volume in the backup.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    /// By the name of its PV.
    Claim(String),
    Container {
        node: String,
        name: String,
    },
}

/// A volume, and where it goes.
#[derive(Debug)]
pub(super) struct Delivery {
    pub source: Source,
    pub node: String,
    pub id: VolumeId,
    capacity: u64,
    /// What messages call it.
    pub label: String,
}

type Open<'a> = dyn FnMut(&Delivery) -> Result<Box<dyn Sink>> + 'a;
type Done<'a> = dyn FnMut(&Delivery, Result<Received>) -> Result<()> + 'a;

impl Delivery {
    pub fn of_claim(saved_name: &str, to: &LocalVolume) -> Self {
        Self {
            source: Source::Claim(saved_name.to_owned()),
            node: to.node.clone(),
            id: VolumeId::Claim(to.dir.clone()),
            capacity: to.capacity,
            label: format!("the volume of PVC {}", to.claim),
        }
    }

    pub fn of_container(saved_node: &str, saved_name: &str, node: &str, name: &str) -> Self {
        Self {
            source: Source::Container { node: saved_node.to_owned(), name: saved_name.to_owned() },
            node: node.to_owned(),
            id: VolumeId::Container(name.to_owned()),
            capacity: 0,
            label: format!("the container volume {saved_name} of node {saved_node}"),
        }
    }

    /// Describes what the node's file system could not store.
    pub fn losses(&self, received: &Received) -> Option<String> {
        let names = received.skipped_xattrs.join(", ");
        (!names.is_empty()).then(|| format!("{}: the file system refused the extended attributes {names}", self.label))
    }

    /// Returns the `volume.json` of a container's volume in its new place.
    fn adapt_record(&self, saved: String, is_trusted: bool) -> Result<String> {
        let (Source::Container { node, name }, VolumeId::Container(new_name)) = (&self.source, &self.id) else {
            return Ok(saved);
        };
        if (is_trusted || *node == self.node) && name == new_name {
            return Ok(saved);
        }

        let mut record: Value = coracle_json::from_str(&saved)?;
        ensure!(record.is_object(), "its record is damaged");
        // Otherwise a worker could choose a directory of the machine that takes over.
        ensure!(record["options"]["device"].is_null(), "it only names a directory of node {node}");
        record["name"] = json!(new_name);
        Ok(record.to_string())
    }
}

/// A volume that has not arrived yet.
struct Pending<'a> {
    delivery: &'a Delivery,
    sink: Option<Box<dyn Sink>>,
    passes_left: u32,
}

impl Pending<'_> {
    /// Adds a pass, and commits the volume after its last.
    fn add(&mut self, pass: &mut dyn Read, record: Option<String>, open: &mut Open<'_>) -> Result<Option<Received>> {
        let mut sink = self.sink.take().map_or_else(|| open(self.delivery), Ok)?;
        sink.add(pass)?;
        self.passes_left = self.passes_left.saturating_sub(1);
        if self.passes_left > 0 {
            self.sink = Some(sink);
            return Ok(None);
        }
        Ok(Some(sink.commit(&Placement { capacity: self.delivery.capacity, record })?))
    }
}

impl Backup {
    pub(super) fn usage(&self, source: &Source) -> Usage {
        let usage = match source {
            Source::Claim(name) => self.summary.volumes.get(name),
            Source::Container { node, name } => self.summary.container_volumes.get(&(node.clone(), name.clone())),
        };
        usage.copied().unwrap_or_default()
    }

    /// Calls `done` once for each delivery. One that fails does not stop the others, unless `done` returns an error.
    pub(super) fn deliver(&self, deliveries: &[Delivery], open: &mut Open<'_>, done: &mut Done<'_>) -> Result<()> {
        let mut left = Vec::from_iter(deliveries);
        while !left.is_empty() {
            left = self.deliver_some(left, open, done)?;
        }
        Ok(())
    }

    /// Reads the file once. Returns the deliveries whose nodes were busy with too many others.
    fn deliver_some<'a>(
        &self,
        deliveries: Vec<&'a Delivery>,
        open: &mut Open<'_>,
        done: &mut Done<'_>,
    ) -> Result<Vec<&'a Delivery>> {
        let mut postponed = Vec::new();
        let mut begun = BTreeMap::<&str, BTreeSet<&Source>>::new();
        let mut pending = BTreeMap::new();
        let mut bytes = 0_u64;
        for delivery in deliveries {
            let usage = self.usage(&delivery.source);
            bytes = bytes.saturating_add(usage.bytes);
            pending.insert(delivery.source.clone(), Pending { delivery, sink: None, passes_left: usage.passes });
        }

        let bar = crate::stream::progress("restoring", bytes);
        self.read_again(&mut |section, body| {
            let (source, record) = match section {
                Section::Volume { name } => (Source::Claim(name), None),
                Section::ContainerVolume { node, name, record } => (Source::Container { node, name }, Some(record)),
                _ => return Ok(()),
            };
            let Some(volume) = pending.get_mut(&source) else { return Ok(()) };
            let delivery = volume.delivery;
            let on_node = begun.entry(&delivery.node).or_default();
            if on_node.len() == OPEN_PER_NODE_MAX && !on_node.contains(&source) {
                pending.remove(&source);
                postponed.push(delivery);
                return Ok(());
            }
            on_node.insert(&delivery.source);
            bar.set_message(delivery.label.clone());

            let is_own = matches!(&source, Source::Container { node, .. } if *node == self.settings().node_name);
            let record = record.map(|record| delivery.adapt_record(record, is_own)).transpose();
            let mut pass = BufReader::with_capacity(BUFFER_BYTES, bar.wrap_read(body));
            let Some(outcome) = record.and_then(|record| volume.add(&mut pass, record, open)).transpose() else {
                return Ok(());
            };
            pending.remove(&source);
            on_node.remove(&source);
            done(delivery, outcome)
        })?;
        pending
            .into_values()
            .try_for_each(|volume| done(volume.delivery, Err(anyhow!("the backup lacks a part of it"))))?;
        Ok(postponed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_names_no_directory_of_another_machine() {
        let adapt = |node, record: &str| {
            Delivery::of_container("worker", "a", node, "a").adapt_record(record.to_owned(), false).ok()
        };
        let bind = r#"{"name":"a","options":{"device":"/srv"}}"#;
        assert_eq!(adapt("worker", bind).as_deref(), Some(bind));
        assert_eq!(adapt("new", bind), None);
        assert_eq!(adapt("new", r#"{"name":"../b"}"#).as_deref(), Some(r#"{"name":"a"}"#));
    }
}
