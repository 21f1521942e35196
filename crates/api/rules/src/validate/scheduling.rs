//! Validation of PriorityClasses and RuntimeClasses.

use std::collections::BTreeSet;

use coracle_api_meta::names;

use super::pod::{requirements, scheduling};
use crate::cursor::{Cursor, Errors};

const USER_VALUE_MAX: i64 = 1_000_000_000;
const SYSTEM: [(&str, i64); 2] = [("system-node-critical", 2_000_001_000), ("system-cluster-critical", 2_000_000_000)];

pub fn priority_class(class: &Cursor<'_>, errors: &mut Errors) {
    let name = class.get_path("metadata.name");
    let value = class.get("value");
    if name.str().starts_with("system-") {
        if let Some(message) = system_class_error(name.str(), value.int(), class.bool_field("globalDefault")) {
            let reserved = "priority class names with 'system-' prefix are reserved for system use only. error";
            name.forbidden(errors, format!("{reserved}: {message}"));
        }
    } else if value.int() > USER_VALUE_MAX {
        value.forbidden(errors, format!("maximum allowed value of a user defined priority is {USER_VALUE_MAX}"));
    }
    let preemption = class.get("preemptionPolicy");
    if preemption.exists() {
        preemption.required_one_of(errors, &["PreemptLowerPriority", "Never"]);
    }
}

fn system_class_error(name: &str, value: i64, is_default: bool) -> Option<String> {
    let Some((_, known)) = SYSTEM.iter().find(|(known, _)| *known == name) else {
        return Some(format!("{name} is not a known system priority class"));
    };
    if *known != value {
        return Some(format!("value of {name} PriorityClass must be {known}"));
    }
    is_default.then(|| format!("globalDefault of {name} PriorityClass must be false"))
}

pub fn priority_class_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    // Create validation does not apply to updates.
    errors.retain(|error| {
        error.path.as_str().starts_with("metadata.") && !error.detail.starts_with("priority class names")
    });
    if new.int_field("value") != old.int_field("value") {
        new.get("value").forbidden(errors, "may not be changed in an update.");
    }
    new.get("preemptionPolicy").immutable(errors, &old.get("preemptionPolicy"));
}

pub fn runtime_class(class: &Cursor<'_>, errors: &mut Errors) {
    let handler = class.get("handler");
    if handler.is_empty() {
        handler.required(errors, "");
    } else {
        handler.invalid_all(errors, names::is_dns1123_label(handler.str()));
    }
    requirements::overhead(&class.get("overhead"), &class.get_path("overhead.podFixed"), errors);
    let at = class.get("scheduling");
    crate::meta::labels(&at.get("nodeSelector"), errors);
    let tolerations = at.get("tolerations");
    // Upstream repeats the name in the path.
    scheduling::tolerations(&tolerations.get("tolerations").with_value(tolerations.value()), errors);
    let mut seen = BTreeSet::new();
    for toleration in tolerations.items() {
        if !seen.insert(["key", "operator", "value", "effect"].map(|field| toleration.str_field(field))) {
            toleration.duplicate(errors);
        }
    }
}

pub fn runtime_class_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    new.get("handler").immutable(errors, &old.get("handler"));
}
