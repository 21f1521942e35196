//! Decides which batches are captured in one pause: those of a namespace, or else of an application, or else of a pod.

use std::collections::BTreeMap;
use std::time::Duration;

use super::plan::{Batch, HookedPod};
use crate::moments::Capture;

/// Each batch of a pause has a session, with a thread and buffers at both ends.
const BATCHES_MAX: usize = 64;
/// The passes of a pause alternate in the file, so a restore has all its volumes open at once. A node allows 64 transfers.
const VOLUMES_PER_NODE_MAX: usize = 32;

/// Batches that are paused together, and the pods whose hooks run before and after that.
pub(super) struct Round<'a> {
    /// `None` for the volumes of containers.
    pub namespace: Option<&'a str>,
    /// Those of one application are next to each other.
    pub batches: Vec<&'a Batch>,
    pub hooked_pods: Vec<&'a HookedPod>,
}

impl<'a> Round<'a> {
    fn of(batches: &[&'a Batch]) -> Self {
        Self { namespace: namespace_of(batches[0]), batches: batches.to_vec(), hooked_pods: Vec::new() }
    }
}

/// Returns the rounds in the order of their namespaces, and what is known already not to be of one moment.
pub(super) fn rounds<'a>(
    batches: &'a [Batch],
    hooked_pods: &'a [HookedPod],
    pause_time_max: Duration,
) -> (Vec<Round<'a>>, Vec<Capture>) {
    let is_owned = |batch: &&Batch| batch.application.as_ref().is_some_and(|it| it.owner.is_some());
    let (mut owned, alone): (Vec<_>, Vec<_>) = batches.iter().partition(is_owned);
    owned.sort_by(|one, other| one.application.cmp(&other.application));

    let mut rounds = Vec::new();
    let mut captures = Vec::new();
    for namespace in owned.chunk_by(|one, next| namespace_of(one) == namespace_of(next)) {
        let Some(reason) = obstacle(namespace, pause_time_max) else {
            rounds.push(Round::of(namespace));
            continue;
        };

        captures.extend(capture_of_namespace(namespace, Some(reason)));
        for application in namespace.chunk_by(|one, next| one.application == next.application) {
            if let Some(reason) = obstacle(application, pause_time_max) {
                captures.extend(capture_of_application(application, Some(reason)));
                rounds.extend(application.chunks(1).map(Round::of));
            } else {
                rounds.push(Round::of(application));
            }
        }
    }

    rounds.extend(alone.chunks(1).map(Round::of));
    add_hooks(&mut rounds, hooked_pods);
    rounds.sort_by_key(|round| round.namespace);
    (rounds, captures)
}

/// Returns the record for the batches of a namespace, if they are of several applications.
pub(super) fn capture_of_namespace(batches: &[&Batch], apart_because: Option<String>) -> Option<Capture> {
    let has_several = batches.first()?.application != batches.last()?.application;
    has_several.then_some(Capture::of_namespace(namespace_of(batches[0])?, apart_because))
}

/// Returns the record for the batches of an application, if there are several.
pub(super) fn capture_of_application(batches: &[&Batch], apart_because: Option<String>) -> Option<Capture> {
    let application = batches.get(1)?.application.clone()?;
    Some(Capture { namespace: application.namespace, owner: application.owner?, apart_because })
}

/// Gives each pod to the round of its volumes, or else to the first of its application or of its namespace.
fn add_hooks<'a>(rounds: &mut Vec<Round<'a>>, pods: &'a [HookedPod]) {
    let mut by_claim = BTreeMap::new();
    let mut by_application = BTreeMap::new();
    let mut by_namespace = BTreeMap::new();
    for (index, round) in rounds.iter().enumerate().rev() {
        by_namespace.insert(round.namespace, index);
        for &batch in &round.batches {
            by_claim.extend(batch.items.iter().filter_map(|item| Some((item.claim.as_ref()?, index))));
            by_application.extend(batch.application.iter().filter(|it| it.owner.is_some()).map(|it| (it, index)));
        }
    }

    for pod in pods {
        let namespace = Some(pod.application.namespace.as_str());
        let first = by_namespace.entry(namespace).or_insert_with(|| {
            rounds.push(Round { namespace, batches: Vec::new(), hooked_pods: Vec::new() });
            rounds.len() - 1
        });
        let own = pod.claims.iter().find_map(|claim| by_claim.get(claim)).or(by_application.get(&pod.application));
        rounds[*own.unwrap_or(first)].hooked_pods.push(pod);
    }
}

fn namespace_of(batch: &Batch) -> Option<&str> {
    batch.application.as_ref().map(|application| application.namespace.as_str())
}

fn obstacle(batches: &[&Batch], pause_time_max: Duration) -> Option<String> {
    if pause_time_max.is_zero() {
        return Some("--pause-timeout is 0s".to_owned());
    }
    if batches.len() > BATCHES_MAX {
        return Some(format!("it has more than {BATCHES_MAX} pods"));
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
            application: Some(Application { namespace: "shop".to_owned(), owner: owner.map(str::to_owned) }),
            items: Vec::new(),
        }));
        let (rounds, captures) = rounds(&batches, &[], Duration::from_secs(seconds_max));

        let sizes = Vec::from_iter(rounds.iter().map(|round| round.batches.len()));
        let reasons = captures.into_iter().map(|it| format!(", {}: {}", it.owner, it.apart_because.expect("a reason")));
        assert_eq!(format!("{sizes:?}{}", String::from_iter(reasons)), expected);
    }

    #[test]
    fn a_namespace_is_paused_together_or_else_each_application_or_else_each_pod() {
        let db = Some("db");
        let web = Some("web");
        check(&[(db, "a"), (web, "a"), (db, "b")], 5, "[3]");
        check(&[(None, "a"), (None, "b")], 5, "[1, 1]");
        check(&[(db, "a"), (db, "a")], 0, "[1, 1], db: --pause-timeout is 0s");
        check(&[[(db, "a"); 40], [(web, "a"); 40]].concat(), 5, "[40, 40], namespace shop: it has more than 64 pods");
    }
}
