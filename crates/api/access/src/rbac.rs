//! The RBAC authorizer. Source: `plugin/pkg/auth/authorizer/rbac`.

use std::cell::LazyCell;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{UserInfo, Value};
use coracle_budget::Cost;

use crate::rule::STRING_BYTES;
use crate::{Attributes, PolicyRule, rules_of};

/// Far below the budget of an object, because requests are authorized on the threads that serve connections.
const DECISION_MAX: Cost = Cost { steps: 5_000_000, ..Cost::OBJECT_MAX };
/// What it takes to look up a subject or a role.
const STEPS_PER_LOOKUP: usize = 10;
/// After this many bindings a decision remembers the roles that it has checked. Most decisions end earlier.
const BINDINGS_FEW: usize = 16;

/// No rule allows a request. Holds the roles that are bound to the user but missing, why the search ended
/// early, or nothing.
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

impl Subject {
    /// Returns the steps of looking it up.
    fn steps(&self) -> usize {
        let (Self::User(name) | Self::Group(name)) = self;
        STEPS_PER_LOOKUP * (1 + name.len() / STRING_BYTES)
    }
}

/// A parsed RoleBinding or ClusterRoleBinding.
#[derive(Debug)]
pub struct Binding {
    /// Each subject with its description.
    subjects: HashMap<Subject, String>,
    /// What it takes to look up all subjects.
    steps: usize,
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
        let role_kind = binding.str_at(&["roleRef", "kind"]);
        let role = binding.str_at(&["roleRef", "name"]);
        let namespace = binding.namespace();
        let (kind, name) = if namespace.is_empty() {
            ("ClusterRoleBinding", binding.name().to_owned())
        } else {
            ("RoleBinding", format!("{}/{namespace}", binding.name()))
        };
        let subjects = subjects(binding, namespace);
        Self {
            steps: subjects.keys().map(Subject::steps).sum(),
            subjects,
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

        // A user can have hundreds of groups, and a binding as many subjects. The shorter list is looked up in the other.
        let steps: usize = subjects.iter().map(Subject::steps).sum();
        let positions = LazyCell::new(|| {
            subjects.iter().enumerate().rev().map(|(index, subject)| (subject, index)).collect::<HashMap<_, _>>()
        });
        for binding in self.namespaces.bindings(namespace) {
            coracle_budget::spend(STEPS_PER_LOOKUP + steps.min(binding.steps));
            let description = if binding.steps < steps {
                let own = binding.subjects.iter().filter_map(|(subject, text)| Some((positions.get(subject)?, text)));
                own.min().map(|(_, text)| text)
            } else {
                subjects.iter().find_map(|subject| binding.subjects.get(subject))
            };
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
    /// A search that is over budget allows nothing. ClusterRoleBindings come first, so no namespace can shut them out.
    pub fn authorize(&self, attributes: &Attributes<'_>) -> Result<String, NotAllowed> {
        coracle_budget::run(DECISION_MAX, || self.search(attributes))
            .map_err(|fault| NotAllowed(format!("RBAC: the roles and bindings are too complex to check: {fault}")))?
    }

    fn search(&self, attributes: &Attributes<'_>) -> Result<String, NotAllowed> {
        let Attributes { verb, group, resource, subresource, name, .. } = *attributes;
        let weight = 1 + (verb.len() + group.len() + resource.len() + subresource.len() + name.len()) / STRING_BYTES;
        let allows = |rule: &PolicyRule| {
            coracle_budget::spend(weight * rule.comparisons());
            rule.allows(attributes)
        };

        let mut allowed = None;
        let mut missing = Vec::<String>::new();
        let mut visited = 0;
        // By address. Keeping the rules keeps that from being reused.
        let mut checked = HashMap::new();
        self.visit(attributes.user, attributes.namespace, |rules, origin| {
            visited += 1;
            match rules {
                Ok(rules) if visited > BINDINGS_FEW && checked.insert(Arc::as_ptr(rules), rules.clone()).is_some() => {}
                Ok(rules) if rules.iter().any(allows) => {
                    allowed = Some(format!("RBAC: allowed by {}", origin()));
                }
                Ok(_) => {}
                Err(reason) => {
                    coracle_budget::produce(reason.len());
                    missing.push(reason.clone());
                }
            }
            allowed.is_some()
        });
        allowed.ok_or_else(|| {
            let mut seen = HashSet::new();
            missing.retain(|reason| seen.insert(reason.clone()));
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
        let mut visited = 0;
        let mut copied = HashMap::new();
        self.visit(user, namespace, |rules, _| {
            // Many small bindings can name one large role. The first few repeat its rules, as upstream's do.
            visited += 1;
            let is_copied =
                rules.as_ref().is_ok_and(|rules| copied.insert(Arc::as_ptr(rules), rules.clone()).is_some());
            if is_copied && visited > BINDINGS_FEW {
                return false;
            }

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

    #[test]
    fn a_namespace_with_too_many_rules_fails_only_its_own_grants() {
        /// Binds the group `viewers` 3,000 times to one Role.
        struct Repeated(Rules);

        impl NamespacedRbac for Repeated {
            fn role(&self, _: &str, _: &str) -> Option<Rules> {
                Some(self.0.clone())
            }

            fn bindings(&self, _: &str) -> Vec<Arc<Binding>> {
                let binding = json!({"subjects": [{"kind": "Group", "name": "viewers"}], "roleRef": {"kind": "Role"}});
                let binding = Arc::new(Binding::from_value(&binding));
                vec![binding; 3000]
            }
        }

        let decide = |verbs: usize, groups: usize, verb: &str| {
            let rule = PolicyRule { verbs: vec!["watch".to_owned(); verbs], ..PolicyRule::default() };
            let user = UserInfo::authenticated("v", &vec!["viewers"; groups]);
            let attributes = Attributes { namespace: "n", ..Attributes::resource(&user, verb, "", "pods") };
            Rbac::new(rbac().cluster, Repeated(Arc::new(vec![rule]))).authorize(&attributes)
        };
        for (verbs, groups) in [(3000, 1), (100, 200), (1, 3000)] {
            assert_eq!(decide(verbs, groups, "delete"), Err(NotAllowed(String::new())));
        }
        assert!(decide(400_000, 1, "delete").is_err_and(|error| error.0.contains("too complex")));
        assert!(decide(400_000, 1, "get").is_ok());
    }

    #[test]
    fn a_user_with_200_groups_finds_the_last_of_3000_bindings() {
        struct Teams;

        impl NamespacedRbac for Teams {
            fn role(&self, _: &str, _: &str) -> Option<Rules> {
                None
            }

            fn bindings(&self, _: &str) -> Vec<Arc<Binding>> {
                let binding = |team| {
                    json!({"subjects": [{"kind": "Group", "name": format!("team-{team}")}],
                    "roleRef": {"kind": "ClusterRole", "name": "view"}})
                };
                (1..=3000).map(|team| Arc::new(Binding::from_value(&binding(team)))).collect()
            }
        }

        let user =
            UserInfo { groups: (3000..3200).map(|team| format!("team-{team}")).collect(), ..UserInfo::default() };
        let attributes = Attributes { namespace: "n", ..Attributes::resource(&user, "get", "", "pods") };
        let reason = Rbac::new(rbac().cluster, Teams).authorize(&attributes).expect("allowed");
        assert!(reason.ends_with(r#"to Group "team-3000""#), "{reason}");
    }
}
