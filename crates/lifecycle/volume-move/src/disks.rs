//! Asks nodes whether a volume can be read, and whether a disk can hold its copy.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use coracle_backup::remote;
use coracle_client::Client;
use coracle_format::human_size;
use coracle_volumes::tree::Outline;
use coracle_volumes::{Unmet, VolumeId};
use coracle_well_known::volume_dirs;

use crate::plan::Options;
use crate::volume::Volume;

/// An error that another attempt would meet again.
#[derive(Debug)]
pub(crate) struct Refusal(pub String);

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Refusal {}

/// Fails if the volume cannot be copied whole.
pub(crate) fn measure(client: &Client, volume: &Volume) -> Result<Outline> {
    let node = &volume.local.node;
    let outline = remote(client, node).outline(&volume.id());
    outline.with_context(|| format!("read the volume of PVC {} on node {node}", volume.local.claim))
}

/// The disks of the node that gets some copies.
pub(crate) struct Disks<'a> {
    client: &'a Client,
    node: &'a str,
    options: Options,
    /// The bytes of those so far, for each set of disks that share their free space.
    needed: BTreeMap<String, u64>,
    pub warnings: Vec<String>,
}

impl<'a> Disks<'a> {
    pub fn new(client: &'a Client, node: &'a str, options: Options) -> Self {
        Self { client, node, options, needed: BTreeMap::new(), warnings: Vec::new() }
    }

    /// Returns a new name and its path, for the directory in which `volume` gets the files of `outline`.
    pub fn place(&mut self, volume: &Volume, outline: &Outline) -> Result<(String, PathBuf)> {
        let node = self.node;
        let copy = format!("{:.12}", uuid::Uuid::new_v4().simple().to_string());
        let dir = volume_dirs::name(&volume.local.dir, Some(&copy), volume_dirs::disk_of(&volume.local.dir));
        let id = VolumeId::Claim(dir.clone());
        let probe = remote(self.client, node).probe(&id).with_context(|| format!("node {node}"))?;

        let needed = self.needed.entry(probe.pool.clone()).or_default();
        *needed = needed.saturating_add(outline.bytes);
        if *needed > probe.room_bytes {
            let [room, needed] = [probe.room_bytes, *needed].map(human_size);
            let message = format!("node {node} has room for {room}, and {needed} are needed");
            ensure!(!probe.is_freeing, "{message}, but it is still deleting a volume");
            return Err(Refusal(message).into());
        }

        if let Some(needs) = &outline.needs {
            let mut unmet = match remote(self.client, node).try_disk(&id, needs) {
                Err(error) if error.kind() != std::io::ErrorKind::NotConnected => {
                    return Err(Refusal(format!("node {node} cannot write to {:?}: {error}", probe.parent)).into());
                }
                tried => tried.with_context(|| format!("node {node}"))?,
            };
            // The source of a clone stays, and the two are not compared.
            if volume.clone_for.is_some() {
                unmet = Unmet { xattrs: unmet.xattrs, ..Unmet::default() };
            }
            self.warnings.extend(judge(volume, node, &unmet, self.options)?);
        }

        let path = probe.parent.join(&dir);
        Ok((dir, path))
    }
}

/// Returns a warning that names what a copy loses, or fails if it may not.
pub(crate) fn judge(volume: &Volume, node: &str, unmet: &Unmet, options: Options) -> Result<Option<String>, Refusal> {
    let mut lost = unmet.essentials.clone();
    lost.extend(unmet.xattrs.iter().map(|name| format!("the extended attribute {name}")));
    lost.extend(unmet.rounds_times.then(|| "the fractions of modification times".to_owned()));
    if lost.is_empty() {
        return Ok(None);
    }

    let message =
        coracle_volumes::wire::printable(&format!("the disk of node {node} does not keep {}", lost.join(", ")));
    match options.leaves_attributes {
        _ if !unmet.essentials.is_empty() || volume.clone_for.is_some() => Err(Refusal(message)),
        false => Err(Refusal(format!("{message}: see --leave-behind attributes"))),
        true => Ok(Some(message)),
    }
}
