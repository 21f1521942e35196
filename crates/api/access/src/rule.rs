//! Policy rules: matching against requests, and coverage for escalation checks.
//! Source: `pkg/apis/rbac/v1/evaluation_helpers.go`, `component-helpers/auth/rbac/validation`.

use std::collections::{HashMap, HashSet};

use coracle_api_meta::Value;
use coracle_json::json;

use crate::Attributes;

/// Maximum number of atomic rules that a role is expanded to. The product of a few lists could exhaust memory.
const ATOMS_MAX: usize = 100_000;
/// Maximum number of comparisons with the user's own rules. Anything left unchecked counts as not covered.
const COMPARED_MAX: usize = 20_000_000;
/// Toward both limits, a string counts once more for each time that it has this many bytes.
pub(crate) const STRING_BYTES: usize = 128;
/// A verb, a group, a resource and a name.
const STRINGS_PER_ATOM: usize = 4;

/// One rule of a Role or ClusterRole.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PolicyRule {
    /// The allowed verbs; `*` matches any.
    pub verbs: Vec<String>,
    /// The empty string is the core group; `*` matches any.
    pub api_groups: Vec<String>,
    /// Plural names, with a subresource as in `pods/log` or `*/scale`; `*` matches any.
    pub resources: Vec<String>,
    /// Restricts the rule to these objects. Empty means all.
    pub resource_names: Vec<String>,
    /// Paths such as `/healthz`. A trailing `*` matches any suffix.
    pub non_resource_urls: Vec<String>,
}

/// Parses the rules of a Role or ClusterRole.
#[must_use]
pub fn rules_of(role: &Value) -> Vec<PolicyRule> {
    role.get("rules").and_then(Value::as_array).into_iter().flatten().map(PolicyRule::from_value).collect()
}

fn has(list: &[String], value: &str) -> bool {
    list.iter().any(|item| item == "*" || item == value)
}

impl PolicyRule {
    /// Reads a rule of `rules`. Missing lists are empty, and items that are not strings are skipped.
    #[must_use]
    pub fn from_value(value: &Value) -> Self {
        let list = |field: &str| {
            let items = value.get(field).and_then(Value::as_array);
            items.into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
        };
        Self {
            verbs: list("verbs"),
            api_groups: list("apiGroups"),
            resources: list("resources"),
            resource_names: list("resourceNames"),
            non_resource_urls: list("nonResourceURLs"),
        }
    }

    /// Returns the rule as an item of `rules`, omitting empty lists.
    #[must_use]
    pub fn to_value(&self) -> Value {
        let mut rule = json!({"verbs": self.verbs});
        let lists = [
            ("apiGroups", &self.api_groups),
            ("resources", &self.resources),
            ("resourceNames", &self.resource_names),
            ("nonResourceURLs", &self.non_resource_urls),
        ];
        for (field, list) in lists {
            if !list.is_empty() {
                rule[field] = json!(list);
            }
        }
        rule
    }

    /// Formats the rule in upstream's compact form. Source: `rbac/v1/evaluation_helpers.go`, `CompactString`.
    #[must_use]
    pub fn compact_string(&self) -> String {
        let list = |items: &[String]| items.iter().map(|item| json!(item).to_string()).collect::<Vec<_>>().join(" ");
        let parts = [
            ("APIGroups", &self.api_groups),
            ("Resources", &self.resources),
            ("NonResourceURLs", &self.non_resource_urls),
            ("ResourceNames", &self.resource_names),
            ("Verbs", &self.verbs),
        ];
        let parts = parts.into_iter().filter(|(_, items)| !items.is_empty());
        let parts: Vec<String> = parts.map(|(name, items)| format!("{name}:[{}]", list(items))).collect();
        format!("{{{}}}", parts.join(", "))
    }

    /// Returns true if the rule matches the request.
    #[must_use]
    pub fn allows(&self, attributes: &Attributes<'_>) -> bool {
        if !has(&self.verbs, attributes.verb) {
            return false;
        }
        if let Some(path) = attributes.path {
            return self.non_resource_urls.iter().any(|pattern| url_matches(pattern, path));
        }
        has(&self.api_groups, attributes.group)
            && resource_matches(&self.resources, attributes.resource, attributes.subresource)
            && (self.resource_names.is_empty() || self.resource_names.iter().any(|name| name == attributes.name))
    }

    /// Returns the most comparisons that [`Self::allows`] makes.
    pub(crate) fn comparisons(&self) -> usize {
        self.verbs.len()
            + self.api_groups.len()
            + self.resources.len()
            + self.resource_names.len()
            + self.non_resource_urls.len()
    }

    /// Returns the number of atomic rules that this rule expands to.
    fn size(&self) -> usize {
        let names = self.resource_names.len().max(1);
        let objects = self.api_groups.len().saturating_mul(self.resources.len()).saturating_mul(names);
        self.verbs.len().saturating_mul(objects.saturating_add(self.non_resource_urls.len()))
    }

    /// Estimates the memory of a copy.
    pub(crate) fn bytes(&self) -> usize {
        STRING_BYTES * self.weights().sum::<usize>()
    }

    /// Returns how many times each of its strings counts.
    fn weights(&self) -> impl Iterator<Item = usize> {
        let lists = [&self.verbs, &self.api_groups, &self.resources, &self.resource_names, &self.non_resource_urls];
        lists.into_iter().flatten().map(|text| 1 + text.len() / STRING_BYTES)
    }

    /// Expands the rule to atomic rules, each with one verb and either one resource (and name) or one URL.
    fn atoms(&self) -> Vec<Self> {
        let single = |text: &String| vec![text.clone()];
        let mut atoms = Vec::new();
        for verb in &self.verbs {
            for group in self.api_groups.iter().take_while(|_| !self.resources.is_empty()) {
                for resource in &self.resources {
                    let base = Self {
                        verbs: single(verb),
                        api_groups: single(group),
                        resources: single(resource),
                        ..Self::default()
                    };
                    if self.resource_names.is_empty() {
                        atoms.push(base);
                    } else {
                        let named = self
                            .resource_names
                            .iter()
                            .map(|name| Self { resource_names: single(name), ..base.clone() });
                        atoms.extend(named);
                    }
                }
            }
            let urls = self.non_resource_urls.iter();
            atoms.extend(urls.map(|url| Self {
                verbs: single(verb),
                non_resource_urls: single(url),
                ..Self::default()
            }));
        }
        atoms
    }
}

/// A rule that the user has, indexed for many coverage checks against possibly long lists.
struct IndexedRule<'r> {
    verbs: HashSet<&'r str>,
    api_groups: HashSet<&'r str>,
    resources: HashSet<&'r str>,
    resource_names: HashSet<&'r str>,
    non_resource_urls: &'r [String],
}

impl<'r> IndexedRule<'r> {
    fn new(rule: &'r PolicyRule) -> Self {
        let set = |list: &'r [String]| -> HashSet<&'r str> { list.iter().map(String::as_str).collect() };
        Self {
            verbs: set(&rule.verbs),
            api_groups: set(&rule.api_groups),
            resources: set(&rule.resources),
            resource_names: set(&rule.resource_names),
            non_resource_urls: &rule.non_resource_urls,
        }
    }

    /// Returns true if this rule alone grants everything in `requested`.
    fn covers(&self, requested: &PolicyRule) -> bool {
        let has = |granted: &HashSet<&str>, value: &str| granted.contains("*") || granted.contains(value);
        let all_of = |granted: &HashSet<&str>, requested: &[String]| requested.iter().all(|item| has(granted, item));
        if !all_of(&self.verbs, &requested.verbs) {
            return false;
        }
        if !requested.non_resource_urls.is_empty() {
            let covers = |url: &String| self.non_resource_urls.iter().any(|granted| url_covers(granted, url));
            return requested.resources.is_empty() && requested.non_resource_urls.iter().all(covers);
        }
        let names = self.resource_names.is_empty()
            || (!requested.resource_names.is_empty()
                && requested.resource_names.iter().all(|name| self.resource_names.contains(name.as_str())));
        let has_resource = |requested: &String| {
            let of_all = |(_, subresource): (&str, &str)| self.resources.contains(format!("*/{subresource}").as_str());
            has(&self.resources, requested) || requested.split_once('/').is_some_and(of_all)
        };
        all_of(&self.api_groups, &requested.api_groups) && names && requested.resources.iter().all(has_resource)
    }
}

fn resource_matches(resources: &[String], resource: &str, subresource: &str) -> bool {
    resources.iter().any(|granted| {
        // A review may name both in `resource`, as `pods/exec`.
        granted == "*"
            || match subresource {
                "" => granted == resource,
                _ => {
                    let parent = granted.strip_suffix(subresource).and_then(|rest| rest.strip_suffix('/'));
                    parent.is_some_and(|parent| ["*", resource].contains(&parent))
                }
            }
    })
}

fn url_matches(pattern: &str, path: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => path.starts_with(prefix.trim_end_matches('*')),
        None => pattern == path,
    }
}

fn url_covers(granted: &str, requested: &str) -> bool {
    granted == "*"
        || granted == requested
        || granted.strip_suffix('*').is_some_and(|prefix| requested.starts_with(prefix))
}

/// Merges rules for the same group, resource and name that differ only in their verbs.
/// Source: `pkg/registry/rbac/validation/policy_compact.go`.
#[must_use]
pub fn compact(rules: Vec<PolicyRule>) -> Vec<PolicyRule> {
    let mut compacted: Vec<PolicyRule> = Vec::new();
    let mut indexes: HashMap<[Vec<String>; 3], usize> = HashMap::new();
    for rule in rules {
        let simple = rule.api_groups.len() == 1
            && rule.resources.len() == 1
            && rule.resource_names.len() <= 1
            && rule.non_resource_urls.is_empty();
        if !simple {
            compacted.push(rule);
            continue;
        }
        let key = [rule.api_groups.clone(), rule.resources.clone(), rule.resource_names.clone()];
        let index = *indexes.entry(key).or_insert(compacted.len());
        match compacted.get_mut(index) {
            Some(merged) => merged.verbs.extend(rule.verbs),
            None => compacted.push(rule),
        }
    }
    compacted
}

/// Returns the parts of `requested` that no rule in `owned` grants; empty if all are covered. A rule with more than
/// [`ATOMS_MAX`] parts must be covered by a single rule.
#[must_use]
pub fn covers(owned: &[PolicyRule], requested: &[PolicyRule]) -> Vec<PolicyRule> {
    let owned: Vec<IndexedRule<'_>> = owned.iter().map(IndexedRule::new).collect();
    let mut compared = 0;
    let mut is_missing = |part: &PolicyRule| {
        let weight = part.weights().sum::<usize>().div_ceil(STRINGS_PER_ATOM).max(1);
        let affordable = owned.len().min((COMPARED_MAX - compared) / weight);
        let found = owned.iter().take(affordable).position(|granted| granted.covers(part));
        compared += weight * found.unwrap_or(affordable);
        found.is_none()
    };
    let mut missing = Vec::new();
    let mut budget = ATOMS_MAX;
    for rule in requested {
        let parts = match budget.checked_sub(rule.size().saturating_mul(rule.weights().max().unwrap_or(1))) {
            Some(rest) => {
                budget = rest;
                rule.atoms()
            }
            None => vec![rule.clone()],
        };
        missing.extend(parts.into_iter().filter(&mut is_missing));
    }
    missing
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(verbs: &[String], resources: &[String], names: &[String]) -> PolicyRule {
        let api_groups = vec![String::new()];
        let verbs = verbs.to_vec();
        let resources = resources.to_vec();
        let resource_names = names.to_vec();
        PolicyRule { verbs, api_groups, resources, resource_names, ..PolicyRule::default() }
    }

    #[test]
    fn covers_handles_very_large_rules() {
        let many: Vec<String> = (0..10_000).map(|number| format!("r{number}")).collect();
        let star = ["*".to_owned()];
        let get = ["get".to_owned()];
        let requested = [rule(&many, &many, &many)];
        assert_eq!(covers(&[rule(&get, &star, &[])], &requested), requested);
        assert!(covers(&[rule(&star, &star, &[])], &requested).is_empty());
        let mut many: Vec<String> = (0..ATOMS_MAX).map(|number| format!("r{number}")).collect();
        let owned = rule(&star, &star, &many);
        many.reverse();
        assert!(covers(&[owned], &[rule(&star, &star, &many)]).is_empty());
        many.truncate(ATOMS_MAX / 2);
        let missing = covers(&[], &[rule(&["get".to_owned(), "list".to_owned()], &many, &[])]);
        assert_eq!((missing.len(), compact(missing).len()), (ATOMS_MAX, many.len()));
    }

    #[test]
    fn a_resource_may_include_its_subresource() {
        let grants = |granted: &str| resource_matches(&[granted.to_owned()], "pods/exec", "");
        assert!(grants("pods/exec") && grants("*") && !grants("pods") && !grants("*/exec"));
    }

    #[test]
    fn a_long_string_is_not_copied_into_many_atoms() {
        let requested = [PolicyRule {
            verbs: vec!["v".repeat(20_000)],
            api_groups: vec![String::new()],
            resources: vec!["pods".to_owned(); 1000],
            ..PolicyRule::default()
        }];
        assert_eq!(covers(&[], &requested).len(), 1);
        assert!(covers(&requested, &requested).is_empty());
    }
}
