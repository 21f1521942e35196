//! The second half of `coracle-growth`: what a namespace's objects keep alive on a whole node with 1 GiB of memory.
//!
//! A limit on a process does not bound the kernel, so objects of this size are tried only in a guest. With `GROWTH_SHAPE`,
//! the slow test tries only the shapes whose names start with one of its comma-separated values.

mod node;
mod shapes;
mod usage;

use coracle_growth::{generate, largest};

use self::node::Node;
use super::GuestCluster;

type Fill = fn(&Node);

/// Each fills a limit with objects that multiply, or that are far larger in memory than as JSON.
const SHAPES: [(&str, Fill); 9] = [
    ("session affinity", shapes::session_affinity),
    ("ports times endpoints", shapes::ports_times_endpoints),
    ("watches of a pod", shapes::watches),
    ("files of volumes", shapes::volume_files),
    ("variables", shapes::variables),
    ("sets of a policy", shapes::policy_sets),
    ("history of watches", shapes::history),
    ("store with templates", shapes::empty_sources),
    ("store with addresses", shapes::addresses),
];

/// Runs in the guest of another test, because starting one takes as long as the sample.
pub(super) fn a_sample_leaves_room_for_another_namespace(cluster: &GuestCluster) {
    Node::new(cluster).check("the sample", |node| {
        shapes::session_affinity(node);
        shapes::too_many_watches(node);
    });
}

#[test]
#[ignore = "each shape takes minutes in a debug build"]
fn the_largest_objects_leave_room_for_another_namespace() {
    let chosen = std::env::var("GROWTH_SHAPE").unwrap_or_default();
    let is_chosen = |name: &str| chosen.split(',').any(|start| name.starts_with(start));
    let cluster = GuestCluster::start();
    let mut node = Node::new(&cluster);
    for (name, fill) in SHAPES.into_iter().filter(|(name, _)| is_chosen(name)) {
        node.check(name, fill);
    }

    for seed in generate::seeds().iter().filter(|seed| largest::collection(&seed.gvk).is_some()) {
        for part in &largest::lists(seed) {
            let name = format!("{} {}", seed.gvk.kind, part.name());
            if is_chosen(&name) {
                node.check(&name, |node| {
                    node.create_largest(largest::size(seed, part), |size| seed.build(&[part], size))
                });
                node.remove_finalizers(&seed.build(&[part], 1));
            }
        }
    }
}
