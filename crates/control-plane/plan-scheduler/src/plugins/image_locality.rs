//! ImageLocality: prefers nodes that already have the pod's images.
//! Source: `pkg/scheduler/framework/plugins/imagelocality`.

use super::IMAGE_LOCALITY;
use crate::cluster::{Cluster, Image, NodeId};
use crate::info::PodInfo;
use crate::plugin::{Plugin, SCORE_MAX};

const BYTES_MIN: i64 = 23 << 20;
const BYTES_PER_IMAGE_MAX: i64 = 1000 << 20;

/// The plugin that scores nodes by the size of the pod's images that they have.
#[derive(Debug)]
pub struct ImageLocality;

impl Plugin for ImageLocality {
    fn name(&self) -> &'static str {
        IMAGE_LOCALITY
    }

    /// Scores a node by the size of the images that it has, weighted by how many nodes have them.
    fn score(&self, cluster: &Cluster, pod: &PodInfo, nodes: &[NodeId]) -> Option<Vec<i64>> {
        let spec = pod.spec()?;
        let containers = || spec.containers.iter().chain(spec.init_containers.iter().flatten());
        let mounted = || pod.volumes().iter().filter_map(|volume| volume.image.as_ref()?.reference.as_deref());
        let names = containers().filter_map(|container| container.image.as_deref()).chain(mounted());
        let weigh = |image: &Image| {
            let spread = image.nodes.len() as f64 / cluster.node_count() as f64;
            (image.bytes as f64 * spread) as i64
        };
        let images: Vec<(&Image, i64)> =
            names.filter_map(|name| find(cluster, name)).map(|image| (image, weigh(image))).collect();
        let bytes_max = BYTES_PER_IMAGE_MAX * (containers().count() + mounted().count()).max(1) as i64;
        if images.iter().map(|(_, bytes)| *bytes).fold(0, i64::saturating_add) <= BYTES_MIN {
            return None;
        }
        let score = |id: &NodeId| {
            let present = images.iter().filter(|(image, _)| image.nodes.contains(id));
            let bytes = present.map(|(_, bytes)| *bytes).fold(0, i64::saturating_add);
            SCORE_MAX * (bytes.clamp(BYTES_MIN, bytes_max) - BYTES_MIN) / (bytes_max - BYTES_MIN)
        };
        Some(nodes.iter().map(score).collect())
    }
}

fn find<'a>(cluster: &'a Cluster, name: &str) -> Option<&'a Image> {
    match name.rfind(':') > name.rfind('/') {
        true => cluster.image(name),
        false => cluster.image(&format!("{name}:latest")),
    }
}
