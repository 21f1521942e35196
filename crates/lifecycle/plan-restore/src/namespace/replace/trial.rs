//! Finds the creations that a replacement tries as dry runs, before it deletes what they would replace.

use super::{fence, removed_by};
use crate::item::{NAMESPACES, PODS};
use crate::{Action, Item, Plan, needs};

/// Returns the objects whose refusal now means that they would be refused later too.
#[must_use]
pub fn creations_to_try<'a>(namespace: &str, plan: &'a Plan) -> Vec<&'a Item> {
    let changes_admission = plan.steps.iter().any(|step| match &step.action {
        Action::Remove { item, .. } | Action::Revert { item, .. } => {
            needs::intercepts_requests(item) || item.collection == NAMESPACES
        }
        _ => false,
    });
    let removed = removed_by(&plan.steps);
    let fence = fence(namespace).key();

    // The admission of pods and of custom resources depends on objects that go back first.
    let returns = |item: &Item| removed.contains(&item.key()) && !item.is_custom() && item.collection != PODS;
    let created = plan.steps.iter().filter_map(|step| match &step.action {
        Action::Create { item, .. } => Some(item),
        _ => None,
    });
    created.filter(|item| !changes_admission && (item.key() == fence || returns(item))).collect()
}
