//! `system df`.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use coracle_bootstrap::DataDir;
use coracle_engine::Engine;
use coracle_engine::images::{LocalImages, Node, familiar, needed_by};
use coracle_format::human_size;
use coracle_host::fs::disk_usage;
use coracle_image::Digest;
use coracle_json::{Value, json};
use coracle_location::ClusterLocation;

use crate::images::nodes;
use crate::{open, print, short_id};

const TABLE: &str = r"table {{.Type}}\t{{.TotalCount}}\t{{.Active}}\t{{.Size}}\t{{.Reclaimable}}";
const DETAILS: &str = r"table {{.Type}}\t{{.Name}}\t{{.Active}}\t{{.Size}}";
const HEADERS: [(&str, &str); 6] = [
    ("Type", "TYPE"),
    ("Name", "NAME"),
    ("TotalCount", "TOTAL"),
    ("Active", "ACTIVE"),
    ("Size", "SIZE"),
    ("Reclaimable", "RECLAIMABLE"),
];

#[derive(Debug, Args)]
pub struct Df {
    #[command(flatten)]
    location: ClusterLocation,
    /// Lists each object. Layers that images share count for each of them.
    #[arg(long, short)]
    verbose: bool,
    /// `json`, a Go template, or `table` followed by a template.
    #[arg(long, value_name = "TEMPLATE")]
    format: Option<String>,
}

struct Object {
    name: String,
    is_active: bool,
    /// The bytes of each part, by a name under which other objects may share it.
    parts: Vec<(String, u64)>,
}

impl Object {
    fn whole(name: String, is_active: bool, bytes: u64) -> Self {
        Self { parts: vec![(name.clone(), bytes)], name, is_active }
    }

    /// Marks an object of another store, with which it shares nothing.
    fn on(self, node: &Node) -> Self {
        let qualify = |name: String| format!("{name} ({})", node.name);
        let parts = self.parts.into_iter().map(|(name, bytes)| (qualify(name), bytes)).collect();
        Self { name: qualify(self.name), parts, ..self }
    }
}

impl Df {
    pub(super) fn run(&self) -> Result<ExitCode> {
        let engine = open(&self.location)?;
        let local = super::local_images(&self.location)?;
        let containers = crate::all_containers(&engine)?.into_iter().map(|container| {
            let bytes = disk_usage(&container.upper_dir()).0;
            Object::whole(container.record.config.name, container.status.phase.is_active(), bytes)
        });
        let cache = local.store.build_cache_usage()?.into_iter().map(|(name, bytes)| Object::whole(name, false, bytes));
        let clusters = local.clusters()?;
        let mut all_images = images(&local, &needed_by(&clusters))?;
        let mut claimed = persistent_volumes(&self.location.engine_dir(true)?);
        for cluster in nodes::selected(&self.location, &clusters) {
            for node in &cluster.nodes {
                let copies = nodes::images_of(node).map(|local| images(local, &cluster.needed)).transpose()?;
                all_images.extend(copies.into_iter().flatten().map(|image| image.on(node)));
                claimed.extend(persistent_volumes(&node.data_dir).into_iter().map(|volume| volume.on(node)));
            }
        }

        let mut kinds = vec![
            ("Images", all_images),
            ("Containers", containers.collect()),
            ("Local Volumes", volumes(&engine)?),
            ("Build Cache", cache.collect()),
        ];
        if !claimed.is_empty() {
            kinds.push(("Cluster Volumes", claimed));
        }
        let mut rows = Vec::new();
        for (kind, objects) in &kinds {
            if self.verbose {
                let row = |it: &Object| json!({"Type": kind, "Name": it.name, "Active": it.is_active, "Size": human_size(bytes([it]))});
                rows.extend(objects.iter().map(row));
            } else {
                rows.push(summary(kind, objects));
            }
        }
        let format = self.format.as_deref().filter(|format| *format != "table");
        let format = format.unwrap_or(if self.verbose { DETAILS } else { TABLE });
        print(&coracle_format::list(format, &HEADERS, &rows)?).map(|()| ExitCode::SUCCESS)
    }
}

fn images(local: &LocalImages, needed: &BTreeSet<Digest>) -> Result<Vec<Object>> {
    let used = BTreeSet::from_iter(local.users()?.into_iter().map(|(id, _)| id));
    let images = local.store.list().into_iter().map(|image| Object {
        name: image.tags.first().map_or_else(|| short_id(image.id.hex()).to_owned(), |tag| familiar(tag)),
        is_active: needed.contains(&image.id) || used.contains(image.id.as_str()),
        parts: image.layers.iter().map(ToString::to_string).zip(local.store.layer_sizes(&image)).collect(),
    });
    Ok(images.collect())
}

fn volumes(engine: &Engine) -> Result<Vec<Object>> {
    let users = engine.volume_users()?;
    let volumes = engine.volumes()?.into_iter().map(|volume| {
        let is_active = users.contains_key(&volume.name);
        let bytes = disk_usage(&engine.volume_path(&volume.name)).0;
        Object::whole(volume.name, is_active, bytes)
    });
    Ok(volumes.collect())
}

/// No prune removes them, so all count as active.
fn persistent_volumes(data_dir: &DataDir) -> Vec<Object> {
    let entries = data_dir.volumes().read_dir().into_iter().flatten().flatten();
    let dirs = entries.filter(|entry| entry.path().is_dir() && !entry.file_name().as_encoded_bytes().starts_with(b"."));
    dirs.map(|dir| Object::whole(dir.file_name().display().to_string(), true, disk_usage(&dir.path()).0)).collect()
}

/// Counts shared parts once.
fn bytes<'a>(objects: impl IntoIterator<Item = &'a Object>) -> u64 {
    let parts: BTreeMap<_, _> = objects.into_iter().flat_map(|object| object.parts.iter().cloned()).collect();
    parts.values().sum()
}

fn summary(kind: &str, objects: &[Object]) -> Value {
    let active = || objects.iter().filter(|object| object.is_active);
    let total = bytes(objects);
    let unused = bytes(objects) - bytes(active());
    let share = (unused * 100).checked_div(total).map(|percent| format!(" ({percent}%)")).unwrap_or_default();
    json!({
        "Type": kind,
        "TotalCount": objects.len().to_string(),
        "Active": active().count().to_string(),
        "Size": human_size(total),
        "Reclaimable": human_size(unused) + &share,
    })
}
