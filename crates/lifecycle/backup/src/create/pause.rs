//! Pauses pods together. The volume layer has the protocol.

use std::sync::Barrier;
use std::time::Duration;

use coracle_volumes::{Participant, Pause};

/// Has each participant, given with its node, capture its last pass. Returns why those may be of different moments.
pub(super) fn pause(participants: Vec<(&str, &mut Participant)>, time_max: Duration) -> Option<String> {
    let nodes = Vec::from_iter(participants.iter().map(|(node, _)| *node));
    let all_frozen = Barrier::new(participants.len());
    let take_part = &|node: &str, participant: &mut Participant| {
        let groups_on_node = nodes.iter().filter(|other| **other == node).count() as u64;
        let frozen = participant.freeze(Pause { time_max, groups_on_node });
        all_frozen.wait();

        let was_frozen = frozen.is_ok();
        let error = frozen.and_then(|()| participant.release()).err()?;
        Some((was_frozen, format!("node {node}: {error}")))
    };

    std::thread::scope(|scope| {
        let threads =
            Vec::from_iter(participants.into_iter().map(|(node, it)| scope.spawn(move || take_part(node, it))));
        let failures = threads
            .into_iter()
            .filter_map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        // A node that has failed to freeze its pod is the reason why the others were late.
        failures.min().map(|(_, reason)| reason)
    })
}
