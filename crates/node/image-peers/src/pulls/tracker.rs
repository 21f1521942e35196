//! Decides which nodes a node asks for an image. The nodes of an image form a tree, in the order in which they came.
//!
//! This is a cache in memory: what it forgets costs one more download from the registry.

use std::collections::{BTreeMap, VecDeque};

use coracle_image::Digest;

/// How many nodes ask one node first. A node that is gone is forgotten after as many.
const CHILDREN_MAX: u8 = 3;
/// How many nodes a node may ask.
const PEERS_MAX: usize = 3;
const NODES_PER_IMAGE_MAX: usize = 256;
const IMAGES_MAX: usize = 2048;
/// The limit for all images together.
const NODES_MAX: usize = 32_768;

#[derive(Default)]
pub(super) struct Tracker {
    images: BTreeMap<Digest, Image>,
    nodes: usize,
    last_ticket: u64,
}

#[derive(Default)]
struct Image {
    /// The nodes that can take more children, the earliest first, with the number that each has.
    nodes: VecDeque<(Box<str>, u8)>,
    last_ticket: u64,
}

impl Tracker {
    /// Adds a node to an image. Returns its ticket, and the nodes to ask: none for the first.
    pub fn join(&mut self, key: &Digest, node: &str) -> (u64, Vec<String>) {
        self.forget(key, node);
        self.last_ticket += 1;
        let Image { nodes, last_ticket } = self.images.entry(key.clone()).or_default();
        *last_ticket = self.last_ticket;
        self.nodes -= nodes.len();
        let peers = nodes.iter().take(PEERS_MAX).map(|(name, _)| name.to_string()).collect();
        if let Some((_, children)) = nodes.front_mut() {
            *children += 1;
            if *children == CHILDREN_MAX {
                nodes.pop_front();
            }
        }
        if nodes.len() < NODES_PER_IMAGE_MAX {
            nodes.push_back((node.into(), 0));
        }
        self.nodes += nodes.len();
        while self.images.len() > IMAGES_MAX || self.nodes > NODES_MAX {
            let oldest = self.images.iter().min_by_key(|(_, image)| image.last_ticket).map(|(key, _)| key.clone());
            let Some(image) = oldest.and_then(|key| self.images.remove(&key)) else { break };
            self.nodes -= image.nodes.len();
        }
        (self.last_ticket, peers)
    }

    /// Stops naming a node for an image.
    pub fn forget(&mut self, key: &Digest, node: &str) {
        let Some(Image { nodes, .. }) = self.images.get_mut(key) else { return };
        self.nodes -= nodes.len();
        nodes.retain(|(name, _)| **name != *node);
        self.nodes += nodes.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> Digest {
        Digest::of(&number.to_be_bytes())
    }

    #[test]
    fn five_thousand_nodes_form_one_shallow_tree() {
        let mut tracker = Tracker::default();
        let mut depths = vec![0];
        let mut children = [0; 5000];
        assert_eq!(tracker.join(&key(0), "0"), (1, Vec::new()));
        for node in 1..5000 {
            let (_, peers) = tracker.join(&key(0), &node.to_string());
            let peers: Vec<usize> = peers.iter().map(|name| name.parse().unwrap()).collect();
            assert!(peers.iter().all(|peer| *peer < node) && peers.len() == node.min(PEERS_MAX), "{node}: {peers:?}");
            children[peers[0]] += 1;
            depths.push(depths[peers[0]] + 1);
        }
        assert_eq!(children.iter().max(), Some(&CHILDREN_MAX));
        assert!(depths.iter().all(|depth| *depth <= 12), "{:?}", depths.iter().max());
        assert_eq!(tracker.nodes, NODES_PER_IMAGE_MAX);
    }

    #[test]
    fn a_node_that_comes_again_is_last_and_images_are_apart() {
        let mut tracker = Tracker::default();
        let joins = [(0, "a"), (0, "a"), (0, "b"), (1, "c"), (0, "a"), (0, "c")];
        let peers = joins.map(|(image, node)| tracker.join(&key(image), node).1.join(" "));
        assert_eq!(peers, ["", "", "a", "", "b", "b a"]);
    }

    #[test]
    fn the_image_that_was_asked_for_least_recently_is_forgotten() {
        let mut tracker = Tracker::default();
        for image in (0..IMAGES_MAX).chain([0, IMAGES_MAX]) {
            tracker.join(&key(image), "a");
        }
        assert_eq!((tracker.images.len(), tracker.nodes), (IMAGES_MAX, IMAGES_MAX));
        assert_eq!([0, 1].map(|image| tracker.images.contains_key(&key(image))), [true, false]);
    }
}
