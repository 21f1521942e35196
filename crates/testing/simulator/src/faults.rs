//! The faults that last: admission refuses some kinds of write, and another program's finalizer holds objects.

use coracle_api_meta::{ObjectExt as _, Value};
use coracle_plan_core::Target;
use coracle_plan_core::rng::Rng;

use crate::api::Api;

const FOREIGN: &str = "example.com/hold";
const REFUSED_MAX: usize = 3;

/// Refuses one more of the kinds of write that the controllers have tried, or allows all again.
pub fn change_admission(api: &mut Api, rng: &mut Rng) {
    if api.refused.len() == REFUSED_MAX {
        api.refused.clear();
    }
    api.refused.extend(api.tried.iter().nth(rng.below(api.tried.len().max(1))).cloned());
    api.note(&format!("admission refuses {:?}", api.refused));
}

/// Adds the finalizer to any object, or removes it.
pub fn toggle_finalizer(api: &mut Api, rng: &mut Rng) {
    let Some((target, stored)) = api.objects.iter().nth(rng.below(api.objects.len())) else { return };
    let holds =
        !stored.value.is_deleting() && !stored.value["metadata"]["finalizers"].items().contains(&FOREIGN.into());
    let target = target.clone();
    api.note(&format!("a finalizer holds {target}: {holds}"));
    set_finalizer(api, &target, holds);
}

/// Allows all writes, and releases all objects.
pub fn end(api: &mut Api) {
    api.refused.clear();
    for target in api.objects.keys().cloned().collect::<Vec<_>>() {
        set_finalizer(api, &target, false);
    }
}

fn set_finalizer(api: &mut Api, target: &Target, holds: bool) {
    api.edit_target(target, |object| {
        let before = object["metadata"]["finalizers"].items();
        let mut finalizers: Vec<Value> = before.iter().filter(|name| **name != FOREIGN).cloned().collect();
        finalizers.extend(holds.then(|| FOREIGN.into()));
        if finalizers != before {
            object.set_meta("finalizers", finalizers);
        }
    });
}
