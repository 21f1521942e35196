//! The RBAC authorizer. Source: `plugin/pkg/auth/authorizer/rbac`.

use std::collections::HashMap;
use std::sync::Arc;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{UserInfo, Value};

use crate::{Attributes, PolicyRule, rules_of};

/// No rule allows a request. Holds the roles that are bound to the user but missing, or nothing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct NotAllowed(pub String);

/// The rules of one role.
pub type Rules = Arc<Vec<PolicyRule>>;

/// Lookup of Roles and RoleBindings by namespace.
pub trait NamespacedRbac {
    /// Returns the rules of a Role, or `None` if it does not exist.
    fn role(&self, namespace: &str, name: &str) -> Option<Rules>;
    /// Returns all RoleBindings of the namespace.
    fn bindings(&self, namespace: &str) -> Vec<Arc<Binding>>;
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Subject {
    User(String),
    Group(String),
}

/// A parsed RoleBinding or ClusterRoleBinding.
#[derive(Debug)]
pub struct Binding {
    /// Each subject with its description.
    subjects: HashMap<Subject, String>,
    /// Empty for a ClusterRoleBinding.
    namespace: String,
    role_kind: String,
    role: String,
    /// A description such as `RoleBinding "x/n" of Role "y"`, for audit events and access reviews.
    origin: String,
}

impl Binding {
    /// Parses a `RoleBinding` or `ClusterRoleBinding`.
    #[must_use]
    pub fn from_value(binding: &Value) -> Self {
        let (role_kind, role) = (binding.str_at(&["roleRef", "kind"]), binding.str_at(&["roleRef", "name"]));
        let namespace = binding.namespace();
        let (kind, name) = if namespace.is_empty() {
            ("ClusterRoleBinding", binding.name().to_owned())
        } else {
            ("RoleBinding", format!("{}/{namespace}", binding.name()))
        };
        Self {
            subjects: subjects(binding, namespace),
            namespace: namespace.to_owned(),
            role_kind: role_kind.to_owned(),
            role: role.to_owned(),
            origin: format!("{kind} {name:?} of {role_kind} {role:?}"),
        }
    }

    /// Returns the rules of the bound role, or a not-found message if it does not exist.
    fn resolve(&self, rules: Option<Rules>) -> Result<Rules, String> {
        let kind = self.role_kind.to_ascii_lowercase();
        rules.ok_or_else(|| format!("{kind}.rbac.authorization.k8s.io {:?} not found", self.role))
    }
}

#[derive(Debug)]
struct Grant {
    /// A description such as `ClusterRoleBinding "x" of ClusterRole "y" to User "z"`.
    origin: String,
    rules: Result<Rules, String>,
}

/// ClusterRoles and ClusterRoleBindings, indexed by subject.
#[derive(Debug, Default)]
pub struct ClusterRbac {
    grants: HashMap<Subject, Vec<Grant>>,
    roles: HashMap<String, Rules>,
}

impl ClusterRbac {
    /// Indexes ClusterRoleBindings by subject. A binding whose ClusterRole does not exist grants nothing.
    #[must_use]
    pub fn new(roles: &[Value], bindings: &[Value]) -> Self {
        let roles = roles.iter().map(|role| (role.name().to_owned(), Arc::new(rules_of(role)))).collect();
        let mut rbac = Self { roles, grants: HashMap::new() };
        for binding in bindings.iter().map(Binding::from_value) {
            let found = if binding.role_kind == "ClusterRole" { rbac.roles.get(&binding.role).cloned() } else { None };
            let rules = binding.resolve(found);
            for (subject, description) in binding.subjects {
                let grant = Grant { origin: format!("{} to {description}", binding.origin), rules: rules.clone() };
                rbac.grants.entry(subject).or_default().push(grant);
            }
        }
        rbac
    }
}

/// All roles and bindings. Namespaced ones are looked up per request, so that changing them rebuilds no shared index.
#[derive(Debug)]
pub struct Rbac<N> {
    cluster: Arc<ClusterRbac>,
    namespaces: N,
}

impl<N: NamespacedRbac> Rbac<N> {
    /// Combines the shared index of cluster-wide grants with a lookup of namespaced ones.
    #[must_use]
    pub fn new(cluster: Arc<ClusterRbac>, namespaces: N) -> Self {
        Self { cluster, namespaces }
    }

    /// Returns the rules of a referenced role, or `None` if it does not exist.
    #[must_use]
    pub fn role_rules(&self, kind: &str, namespace: &str, name: &str) -> Option<Rules> {
        match kind {
            "ClusterRole" => self.cluster.roles.get(name).cloned(),
            "Role" => self.namespaces.role(namespace, name),
            _ => None,
        }
    }

    /// Calls `visitor` with the rules and description of each binding that applies to the user, until it returns true.
    fn visit(
        &self,
        user: &UserInfo,
        namespace: &str,
        mut visitor: impl FnMut(&Result<Rules, String>, &dyn Fn() -> String) -> bool,
    ) {
        let mut subjects = vec![Subject::User(user.username.clone())];
        subjects.extend(user.groups.iter().cloned().map(Subject::Group));
        for grant in subjects.iter().filter_map(|subject| self.cluster.grants.get(subject)).flatten() {
            if visitor(&grant.rules, &|| grant.origin.clone()) {
                return;
            }
        }
        if namespace.is_empty() {
            return;
        }
        for binding in self.namespaces.bindings(namespace) {
            let description = subjects.iter().find_map(|subject| binding.subjects.get(subject));
            let Some(description) = description else { continue };
            let rules = binding.resolve(self.role_rules(&binding.role_kind, &binding.namespace, &binding.role));
            if visitor(&rules, &|| format!("{} to {description}", binding.origin)) {
                return;
            }
        }
    }

    /// Returns the reason why the request is allowed, or `None` if it is not.
    #[must_use]
    pub fn allows(&self, attributes: &Attributes<'_>) -> Option<String> {
        self.authorize(attributes).ok()
    }

    /// Authorizes a request. `Ok` has the reason why it is allowed; `Err` lists bound roles that do not exist, if any.
    pub fn authorize(&self, attributes: &Attributes<'_>) -> Result<String, NotAllowed> {
        let (mut allowed, mut missing) = (None, Vec::<String>::new());
        self.visit(attributes.user, attributes.namespace, |rules, origin| {
            match rules {
                Ok(rules) if rules.iter().any(|rule| rule.allows(attributes)) => {
                    allowed = Some(format!("RBAC: allowed by {}", origin()));
                }
                Ok(_) => {}
                Err(reason) if missing.contains(reason) => {}
                Err(reason) => missing.push(reason.clone()),
            }
            allowed.is_some()
        });
        allowed.ok_or_else(|| {
            NotAllowed(match missing.as_slice() {
                [] => String::new(),
                [single] => format!("RBAC: {single}"),
                all => format!("RBAC: [{}]", all.join(", ")),
            })
        })
    }

    /// Returns all rules that a user has in a namespace, or at cluster scope if it is empty.
    #[must_use]
    pub fn rules_for(&self, user: &UserInfo, namespace: &str) -> Vec<PolicyRule> {
        let mut all = Vec::new();
        self.visit(user, namespace, |rules, _| {
            // Many small bindings can name one large role.
            coracle_budget::produce(rules.iter().flat_map(|rules| rules.iter()).map(PolicyRule::bytes).sum());
            all.extend(rules.iter().flat_map(|rules| rules.iter().cloned()));
            false
        });
        all
    }

    /// Returns a message for each role that is bound to the user but does not exist.
    #[must_use]
    pub fn missing_roles_for(&self, user: &UserInfo, namespace: &str) -> Vec<String> {
        let mut missing = Vec::new();
        self.visit(user, namespace, |rules, _| {
            missing.extend(rules.as_ref().err().cloned());
            false
        });
        missing
    }
}

/// Returns the subjects of a binding, each with its description.
fn subjects(binding: &Value, default_namespace: &str) -> HashMap<Subject, String> {
    let list = binding.get("subjects").and_then(Value::as_array);
    let read = |subject: &Value| {
        let name = subject.str_at(&["name"]).to_owned();
        match subject.str_at(&["kind"]) {
            "User" => Some((Subject::User(name.clone()), format!("User {name:?}"))),
            "Group" => Some((Subject::Group(name.clone()), format!("Group {name:?}"))),
            "ServiceAccount" => {
                let specified = subject.str_at(&["namespace"]);
                let namespace = if specified.is_empty() { default_namespace } else { specified };
                let description = format!("ServiceAccount {:?}", format!("{name}/{namespace}"));
                Some((Subject::User(format!("system:serviceaccount:{namespace}:{name}")), description))
            }
            _ => None,
        }
    };
    list.into_iter().flatten().filter_map(read).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::covers;
    use coracle_json::json;

    /// Has one RoleBinding, in the namespace `n`.
    struct OneBinding;

    impl NamespacedRbac for OneBinding {
        fn role(&self, _: &str, _: &str) -> Option<Rules> {
            None
        }

        fn bindings(&self, namespace: &str) -> Vec<Arc<Binding>> {
            let binding = json!({"metadata": {"name": "b", "namespace": "n"},
                "subjects": [{"kind": "ServiceAccount", "name": "sa"}], "roleRef": {"kind": "ClusterRole", "name": "view"}});
            if namespace == "n" { vec![Arc::new(Binding::from_value(&binding))] } else { Vec::new() }
        }
    }

    fn rbac() -> Rbac<OneBinding> {
        let roles = [json!({"metadata": {"name": "view"}, "rules": [
                {"verbs": ["get", "list"], "apiGroups": [""], "resources": ["pods", "pods/log"]},
                {"verbs": ["get"], "nonResourceURLs": ["/healthz", "/api/*"]},
                {"verbs": ["update"], "apiGroups": [""], "resources": ["*/scale"], "resourceNames": ["a"]}]})];
        let bindings = [
            json!({"metadata": {"name": "g"},
                "subjects": [{"kind": "User", "name": "late"}], "roleRef": {"kind": "ClusterRole", "name": "gone"}}),
            json!({"metadata": {"name": "b"},
                "subjects": [{"kind": "Group", "name": "viewers"}], "roleRef": {"kind": "ClusterRole", "name": "view"}}),
        ];
        Rbac::new(Arc::new(ClusterRbac::new(&roles, &bindings)), OneBinding)
    }

    #[test]
    fn bindings_grant_their_roles() {
        let rbac = rbac();
        let viewer = UserInfo::authenticated("v", &["viewers"]);
        let account = UserInfo::service_account("n", "sa", "");
        let allowed = |user: &UserInfo, verb: &str, resource: &str, subresource: &str, namespace: &str, name: &str| {
            let attributes =
                Attributes { subresource, namespace, name, ..Attributes::resource(user, verb, "", resource) };
            rbac.allows(&attributes).is_some()
        };
        assert!(allowed(&viewer, "get", "pods", "", "x", "p") && allowed(&viewer, "list", "pods", "log", "", ""));
        assert!(allowed(&account, "get", "pods", "", "n", "p") && !allowed(&account, "get", "pods", "", "x", "p"));
        assert!(
            !allowed(&viewer, "get", "pods", "exec", "x", "p") && !allowed(&viewer, "delete", "pods", "", "x", "p")
        );
        assert!(
            allowed(&viewer, "update", "things", "scale", "", "a")
                && !allowed(&viewer, "update", "things", "scale", "", "b")
        );
        let path = |path| Attributes { path: Some(path), ..Attributes::resource(&viewer, "get", "", "") };
        assert!(rbac.allows(&path("/api/v1")).is_some() && rbac.allows(&path("/metrics")).is_none());
        let dangling = UserInfo::authenticated("late", &[]);
        let attributes = Attributes::resource(&dangling, "get", "", "pods");
        assert_eq!(
            rbac.authorize(&attributes),
            Err(NotAllowed(r#"RBAC: clusterrole.rbac.authorization.k8s.io "gone" not found"#.to_owned()))
        );
    }

    #[test]
    fn detects_escalation() {
        let viewer = UserInfo::authenticated("v", &["viewers"]);
        let owned = rbac().rules_for(&viewer, "");
        let requested = |value: Value| [PolicyRule::from_value(&value)];
        let covered =
            requested(json!({"verbs": ["get"], "apiGroups": [""], "resources": ["pods"], "resourceNames": ["x"]}));
        assert!(covers(&owned, &covered).is_empty());
        let escalating =
            requested(json!({"verbs": ["get", "delete"], "apiGroups": ["", "apps"], "resources": ["pods"]}));
        assert_eq!(covers(&owned, &escalating).len(), 3);
    }
}
