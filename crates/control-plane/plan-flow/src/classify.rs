//! Classifies a request into a FlowSchema and a flow.

use std::sync::Arc;

use coracle_api_meta::{UserInfo, fnv};

use crate::config::{CATCH_ALL, Config, Distinguisher, PathRule, ResourceRule, Rule, Schema, Subject};

/// The request attributes that FlowSchemas match on.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    /// Who makes the request, after any impersonation.
    pub user: &'a UserInfo,
    /// An API verb such as `list`, or the HTTP method in lower case for a non-resource request.
    pub verb: &'a str,
    /// False for paths such as `/healthz`.
    pub is_resource: bool,
    /// The URL's path, which rules for non-resource requests match.
    pub path: &'a str,
    /// The API group; empty for the core group.
    pub group: &'a str,
    /// The plural name, such as `pods`.
    pub resource: &'a str,
    /// Empty for the main resource.
    pub subresource: &'a str,
    /// Empty for cluster-scoped resources, and for requests across all namespaces.
    pub namespace: &'a str,
}

/// The classification of a request.
#[derive(Debug, Clone)]
pub struct Classified {
    /// The first schema that matches, which names the priority level.
    pub schema: Arc<Schema>,
    /// Hash of the schema name and the flow distinguisher.
    pub hash: u64,
}

impl Config {
    /// Returns the first matching schema, falling back to `catch-all`, and the request's flow hash.
    #[must_use]
    pub fn classify(&self, request: &Request<'_>) -> Option<Classified> {
        let matching = self.schemas.iter().find(|schema| schema.rules.iter().any(|rule| rule_matches(rule, request)));
        let schema = matching.or_else(|| self.schemas.iter().find(|schema| &*schema.name == CATCH_ALL))?;
        let flow = match schema.distinguisher {
            Distinguisher::None => "",
            Distinguisher::User => request.user.username.as_str(),
            Distinguisher::Namespace => request.namespace,
        };
        Some(Classified { schema: Arc::clone(schema), hash: hash(&schema.name, flow) })
    }
}

fn rule_matches(rule: &Rule, request: &Request<'_>) -> bool {
    rule.subjects.iter().any(|subject| subject_matches(subject, request.user))
        && if request.is_resource {
            rule.resources.iter().any(|rule| resource_matches(rule, request))
        } else {
            rule.paths.iter().any(|rule| path_matches(rule, request))
        }
}

fn subject_matches(subject: &Subject, user: &UserInfo) -> bool {
    match subject {
        Subject::User(name) => name == "*" || *name == user.username,
        Subject::Group(name) => name == "*" || user.in_group(name),
        Subject::Account(namespace, name) => {
            let rest = user.username.strip_prefix("system:serviceaccount:");
            let account = rest.and_then(|rest| rest.strip_prefix(namespace.as_str())?.strip_prefix(':'));
            account.is_some_and(|account| name == "*" || account == name)
        }
    }
}

fn resource_matches(rule: &ResourceRule, request: &Request<'_>) -> bool {
    let scope =
        if request.namespace.is_empty() { rule.cluster_scope } else { rule.namespaces.contains(request.namespace) };
    scope
        && rule.verbs.contains(request.verb)
        && rule.groups.contains(request.group)
        && rule.resources.contains_resource(request.resource, request.subresource)
}

fn path_matches(rule: &PathRule, request: &Request<'_>) -> bool {
    let has_prefix = |path: &str| {
        let start = path.strip_suffix('*').unwrap_or(path);
        let start = start.strip_suffix('/').unwrap_or(start);
        request.path == path || request.path.strip_prefix(start).is_some_and(|rest| rest.starts_with('/'))
    };
    rule.verbs.contains(request.verb) && (rule.paths.contains(request.path) || rule.paths.iter().any(has_prefix))
}

/// FNV-1a with a final mixing step, because shuffle sharding uses all bits of the hash.
fn hash(schema: &str, flow: &str) -> u64 {
    let mut hash = fnv::hash64(&[schema.as_bytes(), &[0], flow.as_bytes()]);
    hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_json::json;

    fn config() -> Config {
        let levels = [json!({"metadata": {"name": "some"}, "spec": {"type": "Limited", "limited": {}}})];
        let schema = |name: &str, precedence: i64, subjects, rules: coracle_json::Value| {
            json!({"metadata": {"name": name}, "spec": {"priorityLevelConfiguration": {"name": "some"},
                "matchingPrecedence": precedence, "distinguisherMethod": {"type": "ByUser"},
                "rules": [{"subjects": [subjects], "resourceRules": rules["resources"], "nonResourceRules": rules["paths"]}]}})
        };
        let account = json!({"kind": "ServiceAccount", "serviceAccount": {"namespace": "kube-system", "name": "*"}});
        let user = json!({"kind": "User", "user": {"name": "alice"}});
        let any = json!({"resources": [{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "namespaces": ["*"]}]});
        let scale = json!({"resources": [{"verbs": ["get"], "apiGroups": ["apps"], "resources": ["deployments/scale"],
            "namespaces": ["a"], "clusterScope": true}], "paths": [{"verbs": ["get"], "nonResourceURLs": ["/metrics/*"]}]});
        Config::read(&[schema("system", 900, account, any), schema("narrow", 100, user, scale)], &levels)
    }

    fn check(user: &str, request: &str, expected: &str) {
        let user = UserInfo::authenticated(user, &[]);
        let parts: Vec<&str> = request.split(' ').collect();
        let is_resource = parts[1] != "path";
        let path = if parts[1] == "path" { parts[2] } else { "" };
        let part = |index: usize| parts.get(index).copied().filter(|_| is_resource).unwrap_or_default();
        let request = Request {
            user: &user,
            verb: parts[0],
            is_resource,
            path,
            group: part(1),
            resource: part(2),
            subresource: part(3),
            namespace: part(4),
        };
        let classified = config().classify(&request).expect("a schema");
        assert_eq!(&*classified.schema.name, expected, "{request:?}");
    }

    #[test]
    fn picks_first_matching_schema() {
        check("system:serviceaccount:kube-system:x", "list apps deployments  a", "system");
        check("system:serviceaccount:kube-system:x", "list  nodes  ", "catch-all");
        check("system:serviceaccount:kube-system-2:x", "list apps deployments  a", "catch-all");
        check("alice", "get apps deployments scale a", "narrow");
        check("alice", "get apps deployments scale ", "narrow");
        check("alice", "get apps deployments scale b", "catch-all");
        check("alice", "get apps deployments  a", "catch-all");
        check("alice", "get path /metrics/x", "narrow");
        check("alice", "get path /metricsx", "catch-all");
        check("bob", "get path /metrics/x", "catch-all");
    }

    #[test]
    fn flows_have_distinct_hashes() {
        assert_ne!(hash("a", "alice"), hash("a", "bob"));
        assert_ne!(hash("a", "b"), hash("ab", ""));
    }
}
