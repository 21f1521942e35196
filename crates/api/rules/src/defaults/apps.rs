//! Defaults of group `apps`. Source: `pkg/apis/apps/v1/defaults.go`.

use coracle_api_meta::Value;

use super::core::persistent_volume_claim;
use super::pod::template;
use crate::edit::{
    default_if_empty, default_struct, ensure_object, is_blank, items_mut, object_mut, set_default, set_field,
};

fn field_equals(value: &Value, field: &str, expected: &str) -> bool {
    value.get(field).and_then(Value::as_str) == Some(expected)
}

pub fn deployment(deployment: &mut Value) {
    default_struct(deployment, "status");
    let Some(spec) = ensure_object(deployment, "spec") else { return };
    set_default(spec, "replicas", 1);
    template(spec, "template");
    if let Some(strategy) = ensure_object(spec, "strategy") {
        default_if_empty(strategy, "type", "RollingUpdate");
        if field_equals(strategy, "type", "RollingUpdate")
            && let Some(rolling) = ensure_object(strategy, "rollingUpdate")
        {
            set_default(rolling, "maxUnavailable", "25%");
            set_default(rolling, "maxSurge", "25%");
        }
    }
    set_default(spec, "revisionHistoryLimit", 10);
    set_default(spec, "progressDeadlineSeconds", 600);
}

pub fn replica_set(set: &mut Value) {
    if let Some(spec) = ensure_object(set, "spec") {
        set_default(spec, "replicas", 1);
        template(spec, "template");
    }
    if let Some(status) = ensure_object(set, "status") {
        set_default(status, "replicas", 0);
    }
}

pub fn daemon_set(set: &mut Value) {
    // The annotation mirrors an internal field that is always set.
    const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";
    if let Some(annotations) = ensure_object(set, "metadata").and_then(|meta| ensure_object(meta, "annotations")) {
        set_default(annotations, TEMPLATE_GENERATION, "0");
    }
    if let Some(spec) = ensure_object(set, "spec") {
        template(spec, "template");
        if let Some(strategy) = ensure_object(spec, "updateStrategy") {
            default_if_empty(strategy, "type", "RollingUpdate");
            if field_equals(strategy, "type", "RollingUpdate")
                && let Some(rolling) = ensure_object(strategy, "rollingUpdate")
            {
                set_default(rolling, "maxUnavailable", 1);
                set_default(rolling, "maxSurge", 0);
            }
        }
        set_default(spec, "revisionHistoryLimit", 10);
    }
    if let Some(status) = ensure_object(set, "status") {
        for field in ["currentNumberScheduled", "numberMisscheduled", "desiredNumberScheduled", "numberReady"] {
            set_default(status, field, 0);
        }
    }
}

pub fn stateful_set(set: &mut Value) {
    if let Some(spec) = ensure_object(set, "spec") {
        default_if_empty(spec, "podManagementPolicy", "OrderedReady");
        set_default(spec, "serviceName", "");
        template(spec, "template");
        update_strategy(spec);
        if let Some(retention) = ensure_object(spec, "persistentVolumeClaimRetentionPolicy") {
            default_if_empty(retention, "whenDeleted", "Retain");
            default_if_empty(retention, "whenScaled", "Retain");
        }
        set_default(spec, "replicas", 1);
        set_default(spec, "revisionHistoryLimit", 10);
        for claim in items_mut(spec, "volumeClaimTemplates") {
            set_field(claim, "apiVersion", "v1");
            set_field(claim, "kind", "PersistentVolumeClaim");
            default_struct(claim, "metadata");
            persistent_volume_claim(claim);
        }
    }
    if let Some(status) = ensure_object(set, "status") {
        set_default(status, "replicas", 0);
        set_default(status, "availableReplicas", 0);
    }
}

fn update_strategy(spec: &mut Value) {
    let Some(strategy) = ensure_object(spec, "updateStrategy") else { return };
    if is_blank(strategy, "type") {
        set_field(strategy, "type", "RollingUpdate");
        default_struct(strategy, "rollingUpdate");
    }
    if field_equals(strategy, "type", "RollingUpdate")
        && let Some(rolling) = object_mut(strategy, "rollingUpdate")
    {
        set_default(rolling, "partition", 0);
    }
}
