//! Attribute-based access control: a file with one policy in JSON on each line.
//! Source: `pkg/auth/authorizer/abac`, `pkg/apis/abac`.

use coracle_api_access::{Attributes, PolicyRule};
use coracle_api_meta::{UserInfo, Value};
use serde::Deserialize;

use super::AccessError;

const READ_VERBS: [&str; 3] = ["get", "list", "watch"];

/// The content of `--authorization-policy-file`.
#[derive(Debug, Clone)]
pub struct AbacPolicies(Vec<Policy>);

/// Unknown fields are rejected, because a misspelled one such as `readOnly` would grant more than was meant.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Policy {
    user: String,
    group: String,
    readonly: bool,
    api_group: String,
    resource: String,
    namespace: String,
    non_resource_path: String,
}

impl AbacPolicies {
    /// Parses the file, skipping empty lines and comments. An error names its line.
    pub fn parse(text: &str) -> Result<Self, AccessError> {
        let lines = text.lines().map(str::trim).enumerate();
        let policies = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')).map(|(index, line)| {
            Policy::parse(line).map_err(|error| AccessError::new(format!("line {}: {error}", index + 1)))
        });
        Ok(Self(policies.collect::<Result<_, _>>()?))
    }

    pub(crate) fn allows(&self, request: &Attributes<'_>) -> bool {
        self.0.iter().any(|policy| policy.applies_to(request.user) && policy.covers(request))
    }

    /// Returns what `user` may do in `namespace`, for a SelfSubjectRulesReview.
    pub(crate) fn rules_for(&self, user: &UserInfo, namespace: &str) -> Vec<PolicyRule> {
        let mut rules = Vec::new();
        for policy in self.0.iter().filter(|policy| policy.applies_to(user)) {
            let verbs = if policy.readonly { READ_VERBS.map(str::to_owned).to_vec() } else { vec!["*".to_owned()] };
            let rule = PolicyRule { verbs, ..PolicyRule::default() };
            if !policy.resource.is_empty() && matches(&policy.namespace, namespace) {
                let api_groups = vec![policy.api_group.clone()];
                rules.push(PolicyRule { api_groups, resources: vec![policy.resource.clone()], ..rule.clone() });
            }
            if !policy.non_resource_path.is_empty() {
                rules.push(PolicyRule { non_resource_urls: vec![policy.non_resource_path.clone()], ..rule });
            }
        }
        rules
    }
}

impl Policy {
    fn parse(line: &str) -> Result<Self, String> {
        let object: Value = coracle_json::from_str(line).map_err(|error| error.to_string())?;
        let read = |fields: &Value| {
            if !fields.is_object() {
                return Err("the policy is not an object".to_owned());
            }
            coracle_json::from_str::<Self>(&fields.to_string()).map_err(|error| error.to_string())
        };
        let mut policy = match (object["apiVersion"].as_str(), object["kind"].as_str()) {
            (Some("abac.authorization.kubernetes.io/v1beta1"), Some("Policy")) => read(&object["spec"])?,
            (None, None) => read(&object)?.upgraded()?,
            _ => return Err("expected a Policy of abac.authorization.kubernetes.io/v1beta1".to_owned()),
        };

        // A wildcard does not include anonymous requests.
        if policy.user == "*" || policy.group == "*" {
            policy.user.clear();
            "system:authenticated".clone_into(&mut policy.group);
        }
        Ok(policy)
    }

    /// Converts a policy without a version, in which an absent field matches everything.
    fn upgraded(mut self) -> Result<Self, String> {
        if !self.api_group.is_empty() || !self.non_resource_path.is_empty() {
            return Err("apiGroup and nonResourcePath need a policy with an apiVersion".to_owned());
        }
        if self.user.is_empty() && self.group.is_empty() {
            self.user.push('*');
        }
        if self.namespace.is_empty() && self.resource.is_empty() {
            self.non_resource_path.push('*');
        }
        for field in [&mut self.namespace, &mut self.resource, &mut self.api_group] {
            if field.is_empty() {
                field.push('*');
            }
        }
        Ok(self)
    }

    fn applies_to(&self, user: &UserInfo) -> bool {
        match (self.user.as_str(), self.group.as_str()) {
            ("", "") => false,
            ("", group) => user.in_group(group),
            (name, group) => name == user.username && (group.is_empty() || user.in_group(group)),
        }
    }

    fn covers(&self, request: &Attributes<'_>) -> bool {
        if self.readonly && !READ_VERBS.contains(&request.verb) {
            return false;
        }
        let Some(path) = request.path else {
            return matches(&self.namespace, request.namespace)
                && matches(&self.resource, request.resource)
                && matches(&self.api_group, request.group);
        };
        let pattern = &self.non_resource_path;
        pattern == path || (pattern.ends_with('*') && path.starts_with(pattern.trim_end_matches('*')))
    }
}

fn matches(pattern: &str, value: &str) -> bool {
    pattern == "*" || pattern == value
}
