//! Lets the reconciler of the built-in objects add warnings, and learn of the refusals that stop a component.

use coracle_api_meta::{Status, Value};

use super::{Attempt, Operation};

/// The reconciler of the built-in objects, which runs in the server's process.
pub trait BuiltIns: Send + Sync {
    /// Returns the body of `/coracle/built-in-objects`.
    fn report(&self) -> Value;

    /// Returns the warning for whoever writes this ConfigMap.
    fn config_map_warning(&self, namespace: &str, name: &str) -> Option<String>;

    /// Records that policies and webhooks have admitted or refused a component's write of a Node or a Lease.
    fn note_write(&self, what: &str, refusal: Option<&str>);
}

/// Takes note of a write that admission has accepted.
pub(super) fn admitted(attempt: &Attempt<'_>) {
    note(attempt, None);

    if attempt.is("", "configmaps")
        && matches!(attempt.operation, Operation::Create | Operation::Update)
        && let Some(built_ins) = attempt.chain.built_ins.get()
        && let Some(warning) = built_ins.config_map_warning(&attempt.target.namespace, attempt.name)
    {
        attempt.ctx.warn(warning);
    }
}

/// Takes note of a write that a policy or a webhook has refused.
pub(super) fn refused(attempt: &Attempt<'_>, status: &Status) {
    note(attempt, Some(&status.message));
}

fn note(attempt: &Attempt<'_>, refusal: Option<&str>) {
    let resource = &attempt.target.resource;
    let is_lease = resource.is("coordination.k8s.io", "leases");
    let is_vital = (is_lease || resource.is("", "nodes")) && attempt.operation != Operation::Connect;
    let Some(built_ins) = attempt.chain.built_ins.get().filter(|_| is_vital) else { return };

    // A node must not be able to report problems of another.
    let name = attempt.name;
    let user = attempt.ctx.user.username.as_str();
    let is_component = ["system:kube-controller-manager", "system:kube-scheduler", "system:coracle"].contains(&user);
    if !is_component && user.strip_prefix("system:node:") != Some(name) {
        return;
    }

    let what = match attempt.subresource {
        _ if is_lease => format!("Lease {}/{name}", attempt.target.namespace),
        "" => format!("Node {name}"),
        subresource => format!("the {subresource} of Node {name}"),
    };
    built_ins.note_write(&what, refusal);
}
