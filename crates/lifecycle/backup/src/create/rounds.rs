//! Decides which batches are captured in one pause.

use std::collections::BTreeMap;
use std::time::Duration;

use super::plan::{Batch, Protocol};
use crate::moments::Capture;

/// Each batch of a pause has a session, with a thread and buffers at both ends.
const BATCHES_MAX: usize = 64;
/// The passes of a pause alternate in the file, so a restore has all its volumes open at once. A node allows 64 transfers.
const VOLUMES_PER_NODE_MAX: usize = 32;

/// The batches of one application, or a batch that belongs to none.
pub(super) struct Round<'a> {
    pub batches: Vec<&'a Batch>,
    /// `None` for a single batch. If it has no reason against it, the batches are paused together.
    pub capture: Option<Capture>,
}

pub(super) fn rounds(batches: &[Batch], pause_time_max: Duration) -> Vec<Round<'_>> {
    let mut rounds = Vec::new();
    let mut owned = BTreeMap::<_, Vec<&Batch>>::new();
    for batch in batches {
        match batch.application.clone().and_then(|it| Some((it.namespace, it.owner?))) {
            Some(key) => owned.entry(key).or_default().push(batch),
            None => rounds.push(Round { batches: vec![batch], capture: None }),
        }
    }

    for ((namespace, owner), batches) in owned {
        let apart_because = obstacle(&batches, pause_time_max);
        let capture = (batches.len() > 1).then_some(Capture { namespace, owner, apart_because });
        rounds.push(Round { batches, capture });
    }
    rounds
}

fn obstacle(batches: &[&Batch], pause_time_max: Duration) -> Option<String> {
    if pause_time_max.is_zero() {
        return Some("--pause-timeout is 0s".to_owned());
    }
    if batches.len() > BATCHES_MAX {
        return Some(format!("it has more than {BATCHES_MAX} pods"));
    }
    if let Some(batch) = batches.iter().find(|batch| batch.protocol != Protocol::Pauses) {
        return Some(format!("node {} runs an older Coracle", batch.node));
    }

    let volumes_on = |node: &str| batches.iter().filter(|it| it.node == node).map(|it| it.items.len()).sum::<usize>();
    let crowded = batches.iter().find(|batch| volumes_on(&batch.node) > VOLUMES_PER_NODE_MAX)?;
    Some(format!("it has more than {VOLUMES_PER_NODE_MAX} volumes on node {}", crowded.node))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Application;

    /// Each batch is an owner and a node.
    fn check(batches: &[(Option<&str>, &str)], seconds_max: u64, expected: &str) {
        let batches = Vec::from_iter(batches.iter().map(|(owner, node)| Batch {
            node: (*node).to_owned(),
            protocol: if *node == "old" { Protocol::Passes } else { Protocol::Pauses },
            application: Some(Application { namespace: "shop".to_owned(), owner: owner.map(str::to_owned) }),
            items: Vec::new(),
        }));
        let describe = |round: &Round<'_>| {
            let how = round.capture.as_ref().map_or("alone", |it| it.apart_because.as_deref().unwrap_or("together"));
            format!("{} {how}", round.batches.len())
        };
        let rounds = rounds(&batches, Duration::from_secs(seconds_max));
        assert_eq!(Vec::from_iter(rounds.iter().map(describe)).join(", "), expected);
    }

    #[test]
    fn the_pods_of_an_application_are_paused_together_if_they_can_be() {
        let db = Some("db");
        check(&[(db, "a"), (Some("web"), "old"), (db, "b")], 5, "2 together, 1 alone");
        check(&[(None, "a"), (None, "b")], 5, "1 alone, 1 alone");
        check(&[(db, "a"), (db, "old")], 5, "2 node old runs an older Coracle");
        check(&[(db, "a"), (db, "a")], 0, "2 --pause-timeout is 0s");
        check(&[(db, "a"); 65], 5, "65 it has more than 64 pods");
    }
}
