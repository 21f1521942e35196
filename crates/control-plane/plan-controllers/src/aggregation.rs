//! ClusterRole aggregation. Source: `pkg/controller/clusterroleaggregation`.

use std::sync::Arc;

use coracle_api_types::Object;
use coracle_plan_core::select::{compile, matches};
use coracle_plan_core::{Action, Plan};
use k8s_openapi::api::rbac::v1::ClusterRole;

/// Returns whether the role has an aggregation rule.
#[must_use]
pub fn aggregates(role: &ClusterRole) -> bool {
    role.aggregation_rule.is_some()
}

/// Plans the update of an aggregated role. `all` must be sorted by name.
#[must_use]
pub fn plan(role: &ClusterRole, all: &[Arc<ClusterRole>]) -> Plan {
    let Some(rule) = role.aggregation_rule.as_ref() else { return Plan::nothing() };
    let mut rules = Vec::new();
    for selector in rule.cluster_role_selectors.iter().flatten().map(compile) {
        let others = all.iter().filter(|other| other.name() != role.name());
        for other in others.filter(|other| matches(&selector, other.metadata.labels.as_ref())) {
            for rule in other.rules.iter().flatten() {
                if !rules.contains(rule) {
                    rules.push(rule.clone());
                }
            }
        }
    }
    if role.rules.as_deref().unwrap_or_default() == rules {
        return Plan::nothing();
    }
    let mut role = role.clone();
    role.rules = Some(rules);
    let mut plan = Plan::nothing();
    plan.because("aggregate rules", "the selected ClusterRoles changed");
    plan.push(Action::update(&role));
    plan
}
