//! Tells other processes which images the containers of pods use.

use std::io::ErrorKind;
use std::path::Path;

use coracle_host::{Context, Result};
use coracle_image::Digest;

use crate::records::{ContainerRecord, Directories, RECORD_FILE, SandboxRecord, load};

/// A container of a pod.
#[derive(Debug, Clone)]
pub struct PodContainer {
    /// `namespace/name`.
    pub pod: String,
    /// The IDs of its image and of its image volumes.
    pub image_ids: Vec<String>,
    /// Those of its image and of its image volumes.
    pub layers: Vec<Digest>,
    /// Whether it has not exited.
    pub is_live: bool,
}

/// Reads the containers of the runtime whose state is in `data_dir`, whether that runs or not. Changes nothing.
pub fn pod_containers(data_dir: &Path) -> Result<Vec<PodContainer>> {
    let dirs = Directories { data: data_dir.to_owned(), run: Default::default() };
    let entries = match std::fs::read_dir(dirs.containers()) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        result => result.context(|| format!("list {}", dirs.containers().display()))?,
    };
    let describe = |record: ContainerRecord| {
        let sandbox = load::<SandboxRecord>(&dirs.sandbox(&record.sandbox_id).join(RECORD_FILE));
        let mounted = record.config.mounts.iter().filter_map(|mount| mount.image.clone());
        PodContainer {
            pod: sandbox.map(|sandbox| sandbox.pod_name()).unwrap_or_default(),
            is_live: dirs.run_state(&record.id).finished_at == 0,
            image_ids: std::iter::once(record.image_id).chain(mounted).collect(),
            layers: record.layers,
        }
    };
    Ok(entries.flatten().filter_map(|entry| load(&entry.path().join(RECORD_FILE))).map(describe).collect())
}
