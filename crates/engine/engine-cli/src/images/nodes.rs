//! The images that the user's named clusters and local nodes keep in stores of their own. `df` and `prune` treat them as the
//! engine's.

use anyhow::Result;
use coracle_engine::images::{Cluster, ImageFilter, LocalImages, Node, Removed, needed_by};
use coracle_location::ClusterLocation;

/// Returns the clusters whose stores a command covers. A flag selects only the first, which is the engine's own.
pub(crate) fn selected<'a>(location: &ClusterLocation, clusters: &'a [Cluster]) -> impl Iterator<Item = &'a Cluster> {
    clusters.iter().take(if location.is_explicit() { 1 } else { clusters.len() })
}

/// Returns `None` after a warning, because one damaged cluster must not keep the disk full.
pub(crate) fn images_of(node: &Node) -> Option<&LocalImages> {
    let warn = |error: &&_| complain!("coracle: warning: skipping the images of {}: {error}", node.name);
    node.images.as_ref().inspect_err(warn).ok()
}

/// Prunes the engine's `images` and those of its nodes. Returns the bytes freed too.
pub(crate) fn prune(
    location: &ClusterLocation,
    images: &LocalImages,
    filters: &[ImageFilter],
) -> Result<(Vec<Removed>, u64)> {
    let clusters = images.clusters()?;
    for name in clusters.iter().filter_map(|cluster| cluster.unreachable.as_ref()) {
        complain!(
            "coracle: the images of the cluster {name} stay, because only a running cluster shows which it needs"
        );
    }

    let (mut removed, mut bytes) = images.prune(filters, &needed_by(&clusters))?;
    for cluster in selected(location, &clusters) {
        for images in cluster.nodes.iter().filter_map(images_of) {
            let (effects, freed) = images.prune(filters, &cluster.needed)?;
            bytes += freed;
            for effect in effects {
                if !removed.contains(&effect) {
                    removed.push(effect);
                }
            }
        }
    }
    Ok((removed, bytes))
}
