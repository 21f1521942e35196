//! Decides which actions of a plan run next, given those that have failed.

use std::collections::BTreeSet;
use std::mem::{Discriminant, discriminant};

use coracle_api_meta::Gvr;

use crate::{Action, Plan};

/// The most calls that are in flight at once.
const BATCH_MAX: usize = 64;
/// After this many failed creations of one resource, the others wait for the next plan. A quota would refuse them all.
const FAILED_CREATIONS_MAX: usize = 4;
/// The same limit for other calls. Each may wait for the timeout of a webhook.
const FAILED_CALLS_MAX: usize = BATCH_MAX;

/// How far the execution of one plan has come.
///
/// An action is skipped if one that it depends on has failed or was skipped. Consecutive calls with the same verb and
/// resource form a batch, unless they depend on each other. Batches of creations start with one call, and double while
/// all succeed. Source: `slowStartBatch` of `pkg/controller/replicaset`.
#[derive(Debug, Clone, Default)]
pub struct Progress {
    next: usize,
    failed: Vec<usize>,
    /// The actions that have failed or were skipped.
    undone: BTreeSet<usize>,
    /// The size of the last batch of creations, or zero after a failure.
    creations: usize,
}

impl Progress {
    /// Returns the positions of the actions to run now, concurrently. The plan is over when there are none.
    pub fn next_batch(&mut self, plan: &Plan) -> Vec<usize> {
        let actions = plan.actions();
        while self.next < actions.len() && self.is_blocked(plan, self.next) {
            self.undone.insert(self.next);
            self.next += 1;
        }
        let start = self.next;
        let Some(first) = actions.get(start) else { return Vec::new() };

        let size = match first {
            Action::Create { .. } => (self.creations * 2).clamp(1, BATCH_MAX),
            Action::Delete { .. } | Action::Patch { .. } => BATCH_MAX,
            _ => 1,
        };
        let joins = |&position: &usize| {
            call_of(&actions[position]) == call_of(first)
                && plan.dependencies(position).end <= start
                && !self.is_blocked(plan, position)
        };
        let batch: Vec<usize> = (start..actions.len()).take(size).take_while(joins).collect();

        if matches!(first, Action::Create { .. }) {
            self.creations = batch.len();
        }
        self.next += batch.len();
        batch
    }

    /// Records that an action of the last batch has failed.
    pub fn fail(&mut self, position: usize) {
        self.failed.push(position);
        self.undone.insert(position);
        self.creations = 0;
    }

    fn is_blocked(&self, plan: &Plan, position: usize) -> bool {
        let action = &plan.actions()[position];
        let failed = self.failed.iter().map(|&failed| &plan.actions()[failed]);
        let alike: Vec<&Action> = failed.filter(|failed| call_of(failed) == call_of(action)).collect();
        let is_hopeless = match action {
            Action::Create { .. } => alike.len() >= FAILED_CREATIONS_MAX || alike.contains(&action),
            _ => alike.len() >= FAILED_CALLS_MAX,
        };
        is_hopeless || self.undone.range(plan.dependencies(position)).next().is_some()
    }
}

/// Returns the verb and the resource.
fn call_of(action: &Action) -> (Discriminant<Action>, Option<&Gvr>) {
    let gvr = match action {
        Action::Create { gvr, .. } | Action::Update { gvr, .. } => Some(gvr),
        Action::Patch { target, .. } | Action::Delete { target, .. } | Action::Post { target, .. } => Some(&target.gvr),
        Action::Event(_) => None,
    };
    (discriminant(action), gvr)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;

    use super::*;

    fn pod(name: char) -> Pod {
        let mut pod = Pod::default();
        pod.metadata.name = Some(name.to_string());
        pod
    }

    fn deletions(names: &str) -> Vec<Action> {
        names.chars().map(|name| Action::delete(&pod(name))).collect()
    }

    /// Returns the names in each batch.
    fn run(plan: &Plan, refused: &str) -> String {
        let mut progress = Progress::default();
        let mut log = String::new();
        loop {
            let batch = progress.next_batch(plan);
            if batch.is_empty() {
                return log.trim_end().to_owned();
            }
            for position in batch {
                let name = plan.actions()[position].to_string().pop().expect("a name");
                log.push(name);
                if refused.contains(name) {
                    progress.fail(position);
                }
            }
            log.push(' ');
        }
    }

    #[test]
    fn a_failure_stops_only_what_depends_on_it() {
        let mut branch = Plan::from(deletions("b"));
        branch.then(Plan::independent(deletions("cd")));
        branch.push(Action::delete(&pod('e')));
        let mut plan = Plan::from(deletions("a"));
        plan.join(branch);
        plan.join(Plan::from(deletions("fg")));

        for (refused, expected) in [("", "ab cd ef g"), ("a", "ab cd ef g"), ("b", "ab f g"), ("cf", "ab cd f")] {
            assert_eq!(run(&plan, refused), expected, "{refused} refused");
        }
    }

    #[test]
    fn creations_start_slowly_and_stop_when_they_keep_failing() {
        for (names, refused, expected) in [
            ("abcdefgh", "", "a bc defg h z"),
            ("abcdefgh", "a", "a b cd efgh z"),
            ("abcdefgh", "abcdefgh", "a b c d z"),
            ("aaaaaaaa", "a", "a z"),
        ] {
            let mut plan = Plan::independent(names.chars().map(|name| Action::create(&pod(name))));
            plan.push_independent(Action::delete(&pod('z')));
            assert_eq!(run(&plan, refused), expected);
        }
    }
}
