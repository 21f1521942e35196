//! Finds out whether the nodes can hold the copies that a replacement sends, beside the volumes that it retains.

use std::collections::BTreeMap;

use coracle_client::Client;
use coracle_format::human_size;
use coracle_plan_restore::{Action, Plan, Transfer};
use coracle_volumes::{Probe, VolumeId};

use crate::restore::transfer::Source;
use crate::{Backup, remote};

/// A copy, and the place that it goes to.
struct Arrival<'a> {
    node: &'a str,
    bytes: u64,
    place: Probe,
}

impl Backup {
    /// Returns why the transfers of a plan would fail: one reason for each disk that is too full or out of reach.
    pub(super) fn lack_of_room(&self, client: &Client, plan: &Plan) -> Vec<String> {
        let mut reasons = Vec::new();
        let mut arrivals = Vec::new();
        for step in &plan.steps {
            let Action::Send(Transfer::Claim { from, to }) = &step.action else { continue };
            let bytes = self.usage(&Source::Claim(from.clone())).disk_bytes;
            match remote(client, &to.node).probe(&VolumeId::Claim(to.dir.clone())) {
                Ok(place) => arrivals.push(Arrival { node: &to.node, bytes, place }),
                Err(error) => reasons.push(format!("{}: {error}", step.action)),
            }
        }

        reasons.extend(overfull_disks(&arrivals));
        reasons
    }
}

fn overfull_disks(arrivals: &[Arrival<'_>]) -> Vec<String> {
    let mut disks = BTreeMap::new();
    for Arrival { node, bytes, place } in arrivals {
        let (needed, _) = disks.entry((node, &place.pool)).or_insert((0_u64, place));
        *needed = needed.saturating_add(*bytes);
    }

    let overfull = disks.into_iter().filter(|(_, (needed, place))| *needed > place.room_bytes);
    let describe = |node: &str, needed: u64, place: &Probe| {
        let [needed, room] = [needed, place.room_bytes].map(human_size);
        let remedy = if place.is_freeing { "wait until it has deleted a volume" } else { "free some space there" };
        let dir = place.parent.display();
        format!(
            "the backup's volumes need {needed} beside the present ones, and {dir} on node {node} has room for {room}: {remedy}"
        )
    };
    overfull.map(|((node, _), (needed, place))| describe(node, needed, place)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copies_on_one_disk_of_one_node_count_together() {
        let arrival = |node, pool: &str, bytes| {
            let place = Probe {
                exists: false,
                parent: format!("/{pool}").into(),
                room_bytes: 100,
                pool: pool.to_owned(),
                is_freeing: false,
                has_drafts: true,
            };
            Arrival { node, bytes, place }
        };
        let arrivals =
            [arrival("one", "a", 60), arrival("one", "b", 100), arrival("two", "a", 60), arrival("one", "a", 60)];

        assert!(overfull_disks(&arrivals[..3]).is_empty());
        assert_eq!(
            overfull_disks(&arrivals),
            [
                "the backup's volumes need 120B beside the present ones, and /a on node one has room for 100B: free some space there"
            ]
        );
    }
}
