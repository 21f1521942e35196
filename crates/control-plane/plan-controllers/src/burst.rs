//! Limits how much one plan creates, so that its memory does not grow with the template times the replicas.

use coracle_plan_core::{Action, Plan, size};

/// About 500 ordinary pods. The objects of a plan cause the next one, which creates more.
const BYTES_MAX: usize = 4 << 20;

/// Follows the size of the objects that a growing plan creates.
#[derive(Default)]
pub(crate) struct Burst {
    counted: usize,
    bytes: usize,
}

impl Burst {
    /// Returns whether further pods must wait for the next plan. There is always room for the first.
    pub(crate) fn is_full(&mut self, plan: &Plan) -> bool {
        for action in plan.actions().iter().skip(self.counted) {
            if let Action::Create { object, .. } = action {
                self.bytes += size::bytes_of(object);
            }
        }
        self.counted = plan.actions().len();
        self.bytes >= BYTES_MAX
    }
}

/// Adds independent creations to the plan while it has room. `creations` should build each only when it is asked for.
pub(crate) fn extend(plan: &mut Plan, mut creations: impl Iterator<Item = Action>) {
    let mut burst = Burst::default();
    while !burst.is_full(plan)
        && let Some(create) = creations.next()
    {
        plan.push_independent(create);
    }
}
