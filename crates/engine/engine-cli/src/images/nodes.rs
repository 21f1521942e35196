//! The images that the user's named clusters and local nodes keep in stores of their own. `df` and `prune` treat them as the
//! engine's.

use anyhow::Result;
use coracle_bootstrap::{DataDir, named};
use coracle_engine::images::{ImageFilter, LocalImages, Removed};
use coracle_location::ClusterLocation;

/// A node of one of the clusters that go with an engine.
pub(crate) struct Node {
    /// The name of the cluster, and for a local node `CLUSTER/NODE`. Empty for the engine's own directory.
    pub name: String,
    pub data_dir: DataDir,
    /// Otherwise it is unknown which images its pods use.
    pub is_running: bool,
}

impl Node {
    /// Returns the nodes that have images, apart from the one that shares the engine's store. A flag selects one cluster.
    pub fn all(location: &ClusterLocation) -> Result<Vec<Self>> {
        let engine = location.engine_dir(true)?;
        let mut clusters = vec![(String::new(), engine.clone())];
        if !location.is_explicit() && engine.root() == coracle_location::default_data_dir(true) {
            let home = named::home(!coracle_rootless::is_inside());
            clusters.extend(named::names(&home).into_iter().map(|name| (name.clone(), named::data_dir(&home, &name))));
        }

        let mut nodes = Vec::new();
        for (name, data_dir) in clusters {
            for entry in data_dir.local_nodes().read_dir().into_iter().flatten().flatten() {
                let name = format!("{name}/{}", entry.file_name().display()).trim_start_matches('/').to_owned();
                let data_dir = DataDir::new(&entry.path());
                nodes.push(Self { name, is_running: data_dir.lock_holder().is_some(), data_dir });
            }
            nodes.push(Self { name, is_running: data_dir.lock_holder().is_some(), data_dir });
        }
        nodes.retain(|node| node.data_dir != engine && node.data_dir.node().join("images").is_dir());
        Ok(nodes)
    }

    /// Returns `None` after a warning, because one damaged cluster must not keep the disk full.
    pub fn images(&self) -> Option<LocalImages> {
        let store = super::open_store(&self.data_dir);
        let store =
            store.inspect_err(|error| complain!("coracle: warning: skipping the images of {}: {error:#}", self.name));
        Some(LocalImages::new(store.ok()?, self.data_dir.root()))
    }
}

/// Prunes the engine's `images` and those of its nodes. A stopped node keeps the images that have a tag. Returns the bytes
/// freed too.
pub(crate) fn prune(
    location: &ClusterLocation,
    images: &LocalImages,
    filters: &[ImageFilter],
) -> Result<(Vec<Removed>, u64)> {
    let (mut removed, mut bytes) = images.prune(filters)?;
    for node in Node::all(location)? {
        let Some(images) = node.images() else { continue };
        let mut filters = filters.to_vec();
        filters.extend((!node.is_running).then_some(ImageFilter::Dangling(true)));

        let (effects, freed) = images.prune(&filters)?;
        bytes += freed;
        for effect in effects {
            if !removed.contains(&effect) {
                removed.push(effect);
            }
        }
    }
    Ok((removed, bytes))
}
