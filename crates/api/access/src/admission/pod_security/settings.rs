//! The default policy for namespaces without labels, and exemptions.
//! Source: `pod-security.admission.config.k8s.io PodSecurityConfiguration`.

use coracle_api_meta::Value;

use super::Policy;

/// PodSecurity configuration. The default is the privileged level with no exemptions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settings {
    /// Applies to each mode for which a namespace has no label.
    pub defaults: Policy,
    /// Requests of these users are not checked.
    pub exempt_users: Vec<String>,
    /// Pods in these namespaces are not checked.
    pub exempt_namespaces: Vec<String>,
    /// Pods with one of these `runtimeClassName`s are not checked.
    pub exempt_runtime_classes: Vec<String>,
}

fn has(names: &[String], name: &str) -> bool {
    names.iter().any(|item| item == name)
}

impl Settings {
    /// Returns the reason why a request is exempt, as recorded in the audit log.
    pub(super) fn exemption(&self, namespace: &str, user: &str) -> Option<&'static str> {
        if has(&self.exempt_namespaces, namespace) {
            return Some("namespace");
        }
        has(&self.exempt_users, user).then_some("user")
    }

    pub(super) fn exempts_pod(&self, pod: &Value) -> bool {
        let class = pod.pointer("/spec/runtimeClassName").and_then(Value::as_str);
        class.is_some_and(|class| has(&self.exempt_runtime_classes, class))
    }
}
