//! Prevents privilege escalation through roles and bindings.
//! Source: `pkg/registry/rbac/{role,rolebinding}/policybased`, `pkg/registry/rbac/validation`.

use coracle_api_access::{Attributes, PolicyRule, compact, covers, rules_of};
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gvr, Status, Value};
use coracle_json::json;

use super::{Attempt, Operation};

const GROUP: &str = "rbac.authorization.k8s.io";
const AGGREGATION: &str = "must have cluster-admin privileges to use the aggregationRule";
/// Metadata fields that the garbage collector and the server update.
const GC_FIELDS: [&str; 4] = ["ownerReferences", "finalizers", "selfLink", "managedFields"];

/// Rejects a role or binding that grants permissions the user does not hold.
pub(super) fn check(attempt: &Attempt<'_>, object: &Value) -> Result<(), Status> {
    let resource = &attempt.target.resource;
    if resource.group != GROUP || !matches!(attempt.operation, Operation::Create | Operation::Update) {
        return Ok(());
    }
    if attempt.ctx.user.in_group("system:masters") {
        return Ok(());
    }
    match resource.plural.as_str() {
        "roles" | "clusterroles" => check_role(attempt, object),
        _ => check_binding(attempt, object),
    }
}

fn check_role(attempt: &Attempt<'_>, object: &Value) -> Result<(), Status> {
    // Only a name in the path counts: creating a role requires `escalate` on all roles.
    if is_authorized(attempt, "escalate", GROUP, &attempt.target.resource.plural, &attempt.ctx.info.name)
        || attempt.old.is_some_and(|old| only_changes_gc_fields(object, old))
    {
        return Ok(());
    }
    confirm_no_escalation(attempt, &rules_of(object)).map_err(|error| attempt.forbidden(&error))?;
    if has_aggregation_rule(object) || attempt.old.is_some_and(has_aggregation_rule) {
        confirm_no_escalation(attempt, &full_authority()).map_err(|_| attempt.forbidden(AGGREGATION))?;
    }
    Ok(())
}

fn check_binding(attempt: &Attempt<'_>, object: &Value) -> Result<(), Status> {
    let reference = |field: &str| object.str_at(&["roleRef", field]);
    let kind = reference("kind");
    let name = reference("name");
    let plural = if kind == "Role" { "roles" } else { "clusterroles" };
    if attempt.old.is_some_and(|old| only_changes_gc_fields(object, old))
        || (matches!(kind, "Role" | "ClusterRole")
            && is_authorized(attempt, "bind", reference("apiGroup"), plural, name))
    {
        return Ok(());
    }
    let chain = &attempt.chain;
    let rbac = chain.authorizer.rbac(&*chain.store);
    if !matches!(kind, "Role" | "ClusterRole") {
        return Err(Status::internal(format!("unsupported role reference kind: {kind:?}")));
    }
    let missing = || Status::not_found(&Gvr::new(GROUP, "v1", plural), name);
    let rules = rbac.role_rules(kind, &attempt.target.namespace, name).ok_or_else(missing)?;
    confirm_no_escalation(attempt, &rules).map_err(|error| attempt.forbidden(&error))
}

fn is_authorized(attempt: &Attempt<'_>, verb: &str, group: &str, plural: &str, name: &str) -> bool {
    let namespace = attempt.target.namespace.as_str();
    let attributes = Attributes { namespace, name, ..Attributes::resource(&attempt.ctx.user, verb, group, plural) };
    let attributes = Attributes { version: "*", ..attributes };
    attempt.chain.authorizer.allows(&*attempt.chain.store, &attributes).is_some()
}

fn has_aggregation_rule(role: &Value) -> bool {
    let selectors = role.at(&["aggregationRule", "clusterRoleSelectors"]).and_then(Value::as_array);
    selectors.is_some_and(|selectors| !selectors.is_empty())
}

fn full_authority() -> Vec<PolicyRule> {
    let all = || vec!["*".to_owned()];
    vec![
        PolicyRule { verbs: all(), api_groups: all(), resources: all(), ..PolicyRule::default() },
        PolicyRule { verbs: all(), non_resource_urls: all(), ..PolicyRule::default() },
    ]
}

fn only_changes_gc_fields(new: &Value, old: &Value) -> bool {
    let rest = |object: &Value| {
        let mut rest = object.clone();
        GC_FIELDS.iter().for_each(|field| rest.remove_meta(field));
        rest
    };
    rest(new) == rest(old)
}

/// Checks that the user holds all `rules`. The error lists the missing ones in upstream's wording.
fn confirm_no_escalation(attempt: &Attempt<'_>, rules: &[PolicyRule]) -> Result<(), String> {
    let ctx = attempt.ctx;
    let namespace = attempt.target.namespace.as_str();
    let rbac = attempt.chain.authorizer.rbac(&*attempt.chain.store);
    let missing = covers(&rbac.rules_for(&ctx.user, namespace), rules);
    if missing.is_empty() {
        return Ok(());
    }
    let mut lines: Vec<String> = compact(missing).iter().map(PolicyRule::compact_string).collect();
    lines.sort();
    lines.dedup();
    let groups: Vec<String> = ctx.user.groups.iter().map(|group| json!(group).to_string()).collect();
    let mut cause = format!(
        "user {} (groups=[{}]) is attempting to grant RBAC permissions not currently held:\n{}",
        json!(ctx.user.username),
        groups.join(" "),
        lines.join("\n")
    );
    let errors: Vec<String> =
        rbac.missing_roles_for(&ctx.user, namespace).iter().map(|error| pluralize_error(error)).collect();
    match errors.as_slice() {
        [] => {}
        [one] => cause.push_str(&format!("; resolution errors: [{one}]")),
        all => cause.push_str(&format!("; resolution errors: [[{}]]", all.join(", "))),
    }
    Err(cause)
}

/// The authorizer's errors name the kind, but the registry's name the resource.
fn pluralize_error(error: &str) -> String {
    error.replacen("role.rbac.", "roles.rbac.", 1)
}
