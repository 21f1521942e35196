//! Decides which of a chart's hooks are applied: those that `helm install` creates.
//!
//! `helm template` prints all hooks, also the Jobs that delete a release's data and the pods of `helm test`.

use coracle_api_meta::Value;

const ANNOTATION: &str = "helm.sh/hook";
/// Source: Helm's `releaseutil`, which skips an object that names any other event.
const OTHER_EVENTS: [&str; 8] = [
    "pre-delete",
    "post-delete",
    "pre-upgrade",
    "post-upgrade",
    "pre-rollback",
    "post-rollback",
    "test",
    "test-success",
];

/// When an install creates an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    PreInstall,
    /// It is no hook.
    Install,
    PostInstall,
}

/// Returns the earliest phase in which an install creates the object, or `None` if it does not.
pub(crate) fn phase(object: &Value) -> Option<Phase> {
    let Some(events) = object["metadata"]["annotations"][ANNOTATION].as_str() else { return Some(Phase::Install) };

    let mut phases = Vec::new();
    for event in events.to_lowercase().split(',').map(str::trim) {
        match event {
            "pre-install" => phases.push(Phase::PreInstall),
            "post-install" => phases.push(Phase::PostInstall),
            other if OTHER_EVENTS.contains(&other) => {}
            _ => return None,
        }
    }
    phases.into_iter().min()
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn only_the_hooks_of_an_install_are_applied() {
        assert_eq!(phase(&json!({"metadata": {"name": "plain"}})), Some(Phase::Install));

        for (events, expected) in [
            ("pre-upgrade, Pre-Install", Some(Phase::PreInstall)),
            ("post-install,pre-install", Some(Phase::PreInstall)),
            ("post-install,post-upgrade", Some(Phase::PostInstall)),
            ("pre-delete", None),
            ("pre-upgrade,post-rollback", None),
            ("test", None),
            ("pre-install,crd-install", None),
            ("", None),
        ] {
            assert_eq!(phase(&json!({"metadata": {"annotations": {"helm.sh/hook": events}}})), expected, "{events}");
        }
    }
}
