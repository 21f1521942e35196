//! Records the calls of an admission webhook, and decides whether their failure stops all new pods.

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt as _;

use super::{Attempt, Operation};
use crate::outgoing::CallRecord;

pub(super) struct WebhookCalls {
    record: CallRecord,
    /// It fails closed, and covers objects that have not opted in. Any other may belong to one application.
    is_mandatory: bool,
}

impl WebhookCalls {
    pub(super) fn new(configuration: &Value, hook: &Value) -> Self {
        let object = format!("{}/{}", configuration.kind().to_lowercase(), configuration.name());
        let record = CallRecord::new(&format!("webhook {} of {object}", hook.str_at(&["name"])));
        // A configuration from a manifest is not in the API.
        let record = if configuration.uid().is_empty() { record } else { record.configured_by(&object) };
        Self { record, is_mandatory: is_mandatory(hook) }
    }

    /// Records a call, with its error if it has failed.
    pub(super) fn record(&self, attempt: &Attempt<'_>, error: Option<&str>) {
        let resource = &attempt.target.resource;
        // Each pod is created, bound, reported as Ready, and listed for its Services.
        let is_step_of_pod = match (attempt.operation, attempt.subresource) {
            (Operation::Create, "binding") | (Operation::Update, "status") => resource.is("", "pods"),
            (Operation::Create, "") => resource.is("", "pods") || resource.is("discovery.k8s.io", "endpointslices"),
            _ => false,
        };
        self.record.record(error, self.is_mandatory && is_step_of_pod);
    }
}

fn is_mandatory(hook: &Value) -> bool {
    let needs_label = |selector: &Value| {
        let mut expressions = selector["matchExpressions"].items().iter();
        selector["matchLabels"].as_object().is_some_and(|labels| !labels.is_empty())
            || expressions.any(|it| matches!(it.str_at(&["operator"]), "In" | "Exists"))
    };
    hook["failurePolicy"] != "Ignore"
        && hook["matchConditions"].items().is_empty()
        && !needs_label(&hook["namespaceSelector"])
        && !needs_label(&hook["objectSelector"])
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn a_webhook_that_fails_open_or_that_objects_opt_in_to_is_not_mandatory() {
        let selector = |operator: &str| json!({"matchExpressions": [{"key": "a", "operator": operator}]});
        for (hook, expected) in [
            (json!({}), true),
            (json!({"namespaceSelector": selector("DoesNotExist")}), true),
            (json!({"namespaceSelector": selector("Exists")}), false),
            (json!({"objectSelector": {"matchLabels": {"a": "b"}}}), false),
            (json!({"matchConditions": [{"expression": "false"}]}), false),
            (json!({"failurePolicy": "Ignore"}), false),
        ] {
            assert_eq!(is_mandatory(&hook), expected, "{hook}");
        }
    }
}
