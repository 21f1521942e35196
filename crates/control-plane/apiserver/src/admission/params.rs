//! Requires the author of an admission policy or binding to have read access to its parameters.
//! Source: `pkg/registry/admissionregistration/*/authz.go`.

use coracle_api_access::Attributes;
use coracle_api_access::admission::Lookup;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, FieldPath, GroupVersion, Gvk, Status, Value};

use super::{Attempt, Operation, View};

const GROUP: &str = "admissionregistration.k8s.io";

/// Rejects a policy or binding whose parameters the user cannot read.
pub(super) fn check(attempt: &Attempt<'_>, object: &Value) -> Result<(), Status> {
    let resource = &attempt.target.resource;
    let writes = matches!(attempt.operation, Operation::Create | Operation::Update) && attempt.subresource.is_empty();
    if resource.group != GROUP || !writes || attempt.ctx.user.in_group("system:masters") {
        return Ok(());
    }
    let (field, is_policy) = match resource.plural.as_str() {
        "validatingadmissionpolicies" | "mutatingadmissionpolicies" => ("paramKind", true),
        "validatingadmissionpolicybindings" | "mutatingadmissionpolicybindings" => ("paramRef", false),
        _ => return Ok(()),
    };
    let spec = &object["spec"];
    let is_unchanged =
        |old: &Value| old["spec"][field] == spec[field] && old["spec"]["policyName"] == spec["policyName"];
    if spec[field].is_null() || attempt.old.is_some_and(is_unchanged) {
        return Ok(());
    }
    let result =
        if is_policy { authorize_param_kind(attempt, &spec[field]) } else { authorize_param_ref(attempt, spec) };
    result.map_err(|message| {
        let error = FieldError::forbidden(&FieldPath::new("spec").child(field), message);
        Status::invalid(resource.gvk(), attempt.name, &[error])
    })
}

/// Returns the group, version and resource of a kind, with `*` for parts that cannot be resolved.
fn resolve_kind(attempt: &Attempt<'_>, kind: &Value) -> [String; 3] {
    let any = || "*".to_owned();
    let Some(version) = GroupVersion::parse(kind.str_at(&["apiVersion"])) else { return [any(), any(), any()] };
    let gvk = Gvk::new(version.group.as_str(), version.version.as_str(), kind.str_at(&["kind"]));
    let plural = attempt.chain.storage.resources().find_kind(&gvk).map_or_else(any, |resource| resource.plural.clone());
    [gvk.group, gvk.version, plural]
}

fn is_authorized(
    attempt: &Attempt<'_>,
    verb: &str,
    [group, version, plural]: &[String; 3],
    namespace: &str,
    name: &str,
) -> bool {
    let attributes = Attributes::resource(&attempt.ctx.user, verb, group, plural);
    let attributes = Attributes { version, namespace, name, ..attributes };
    attempt.chain.authorizer.allows(&*attempt.chain.store, &attributes).is_some()
}

fn authorize_param_kind(attempt: &Attempt<'_>, kind: &Value) -> Result<(), String> {
    if is_authorized(attempt, "get", &resolve_kind(attempt, kind), "*", "*") {
        return Ok(());
    }
    Err(format!(
        r#"user {} must have "get" permission on all objects of the referenced paramKind (kind={}, apiVersion={})"#,
        attempt.ctx.user.username,
        kind.str_at(&["kind"]),
        kind.str_at(&["apiVersion"])
    ))
}

fn authorize_param_ref(attempt: &Attempt<'_>, binding: &Value) -> Result<(), String> {
    let name = binding.str_at(&["policyName"]);
    let plural = attempt.target.resource.plural.replace("policybindings", "policies");
    let policy = View(attempt.chain).find(GROUP, &plural, "", name);
    let kind = policy.as_ref().map(|policy| &policy["spec"]["paramKind"]).unwrap_or(&Value::Null);
    let gvr = resolve_kind(attempt, kind);
    let param = |field: &str| binding.str_at(&["paramRef", field]);
    let verb = if param("name").is_empty() { "list" } else { "get" };
    if is_authorized(attempt, verb, &gvr, param("namespace"), param("name")) {
        return Ok(());
    }
    let user = &attempt.ctx.user.username;
    let all = format!("user {user} does not have {verb:?} permission for all groups, versions and resources");
    Err(match (&policy, gvr.iter().any(|part| part == "*")) {
        (None, _) => format!("unable to get policy {name} to determine minimum required permissions and {all}"),
        (_, true) => format!("unable to resolve paramKind {kind} to determine minimum required permissions and {all}"),
        _ => format!("user {user} does not have {verb:?} permission on the object referenced by paramRef"),
    })
}
