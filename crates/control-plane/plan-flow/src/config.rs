//! FlowSchema and PriorityLevelConfiguration objects, parsed for matching.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;
use coracle_json::json;

/// How a schema's requests are divided into flows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Distinguisher {
    /// All requests are one flow.
    None,
    /// Each user name is a flow.
    User,
    /// Each namespace is a flow.
    Namespace,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Subject {
    User(String),
    Group(String),
    /// A ServiceAccount's namespace and name.
    Account(String, String),
}

/// A list of names in which `*` matches everything.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Names {
    all: bool,
    names: Vec<String>,
}

impl Names {
    fn read(value: Option<&Value>) -> Self {
        let names: Vec<String> = strings(value);
        Self { all: names.iter().any(|name| name == "*"), names }
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.all || self.names.iter().any(|item| item == name)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &str> {
        self.names.iter().map(String::as_str)
    }

    /// Matches `resource` or `resource/subresource` without allocating.
    pub(crate) fn contains_resource(&self, resource: &str, subresource: &str) -> bool {
        if self.all || subresource.is_empty() {
            return self.contains(resource);
        }
        let is_match =
            |item: &str| item.strip_prefix(resource).and_then(|rest| rest.strip_prefix('/')) == Some(subresource);
        self.iter().any(is_match)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ResourceRule {
    pub verbs: Names,
    pub groups: Names,
    pub resources: Names,
    pub namespaces: Names,
    pub cluster_scope: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PathRule {
    pub verbs: Names,
    pub paths: Names,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rule {
    pub subjects: Vec<Subject>,
    pub resources: Vec<ResourceRule>,
    pub paths: Vec<PathRule>,
}

/// A FlowSchema whose priority level exists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schema {
    /// The name of the FlowSchema.
    pub name: Arc<str>,
    /// The UID of the FlowSchema, which responses carry in a header.
    pub uid: String,
    /// The name of the priority level.
    pub level: Arc<str>,
    /// The UID of the PriorityLevelConfiguration, which responses carry in a header.
    pub level_uid: String,
    /// Schemas with lower values are tried first.
    pub precedence: i64,
    /// Divides the matching requests into flows, which share the level fairly.
    pub distinguisher: Distinguisher,
    pub(crate) rules: Vec<Rule>,
}

/// How a level handles requests when no seat is free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Response {
    /// Requests are never limited.
    Exempt,
    /// Requests are rejected at once.
    Reject,
    /// Requests wait, and are dispatched by fair queuing.
    Queue {
        /// The number of queues.
        queues: u32,
        /// How many queues a flow may choose from (shuffle sharding).
        hand: u32,
        /// Requests that one queue may hold. Further ones are rejected.
        length_max: u32,
    },
}

/// A parsed PriorityLevelConfiguration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LevelSpec {
    /// The name of the priority level.
    pub name: Arc<str>,
    /// The UID of the PriorityLevelConfiguration, which responses carry in a header.
    pub uid: String,
    /// The level's weight when the server's seats are divided.
    pub shares: u32,
    /// How much of its nominal seats other levels may borrow.
    pub lendable_percent: u32,
    /// `None` means no limit.
    pub borrowing_percent: Option<u32>,
    /// What happens when no seat is free.
    pub response: Response,
}

/// The complete configuration, including the mandatory objects even if they are not stored.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Config {
    /// In matching order.
    pub schemas: Vec<Arc<Schema>>,
    /// The priority levels, by name.
    pub levels: BTreeMap<Arc<str>, LevelSpec>,
}

pub(crate) const CATCH_ALL: &str = "catch-all";
const EXEMPT: &str = "exempt";
/// Maximum hand size: a 64-bit hash has no entropy for more.
const HAND_MAX: u32 = 32;

fn strings(value: Option<&Value>) -> Vec<String> {
    let items = value.and_then(Value::as_array).into_iter().flatten();
    items.filter_map(Value::as_str).map(str::to_owned).collect()
}

fn number(value: Option<&Value>) -> Option<u32> {
    value.and_then(Value::as_i64).map(|number| u32::try_from(number.max(0)).unwrap_or(u32::MAX))
}

fn list(value: Option<&Value>) -> impl Iterator<Item = &Value> {
    value.and_then(Value::as_array).into_iter().flatten()
}

fn subject(value: &Value) -> Option<Subject> {
    match value.str_at(&["kind"]) {
        "User" => Some(Subject::User(value.str_at(&["user", "name"]).to_owned())),
        "Group" => Some(Subject::Group(value.str_at(&["group", "name"]).to_owned())),
        "ServiceAccount" => Some(Subject::Account(
            value.str_at(&["serviceAccount", "namespace"]).to_owned(),
            value.str_at(&["serviceAccount", "name"]).to_owned(),
        )),
        _ => None,
    }
}

fn rule(value: &Value) -> Rule {
    let resources = list(value.get("resourceRules")).map(|rule| ResourceRule {
        verbs: Names::read(rule.get("verbs")),
        groups: Names::read(rule.get("apiGroups")),
        resources: Names::read(rule.get("resources")),
        namespaces: Names::read(rule.get("namespaces")),
        cluster_scope: rule.get("clusterScope").and_then(Value::as_bool).unwrap_or(false),
    });
    let paths = list(value.get("nonResourceRules")).map(|rule| PathRule {
        verbs: Names::read(rule.get("verbs")),
        paths: Names::read(rule.get("nonResourceURLs")),
    });
    Rule {
        subjects: list(value.get("subjects")).filter_map(subject).collect(),
        resources: resources.collect(),
        paths: paths.collect(),
    }
}

fn schema(object: &Value, levels: &BTreeMap<Arc<str>, LevelSpec>) -> Option<Schema> {
    let level = levels.get(object.str_at(&["spec", "priorityLevelConfiguration", "name"]))?;
    let distinguisher = match object.str_at(&["spec", "distinguisherMethod", "type"]) {
        "ByUser" => Distinguisher::User,
        "ByNamespace" => Distinguisher::Namespace,
        _ => Distinguisher::None,
    };
    Some(Schema {
        name: object.name().into(),
        uid: object.uid().to_owned(),
        level: Arc::clone(&level.name),
        level_uid: level.uid.clone(),
        precedence: object.at(&["spec", "matchingPrecedence"]).and_then(Value::as_i64).unwrap_or(1000),
        distinguisher,
        rules: list(object.at(&["spec", "rules"])).map(rule).collect(),
    })
}

fn level(object: &Value) -> Option<LevelSpec> {
    let exempt = object.str_at(&["spec", "type"]) == "Exempt";
    if exempt != (object.name() == EXEMPT) {
        return None;
    }
    let spec = object.at(&["spec", if exempt { "exempt" } else { "limited" }]).unwrap_or(&Value::Null);
    let queuing = spec.at(&["limitResponse", "queuing"]);
    let response = match (exempt, queuing) {
        (true, _) => Response::Exempt,
        (false, Some(queuing)) => {
            let queues = number(queuing.get("queues")).unwrap_or(64).max(1);
            Response::Queue {
                queues,
                hand: number(queuing.get("handSize")).unwrap_or(8).clamp(1, queues.min(HAND_MAX)),
                length_max: number(queuing.get("queueLengthLimit")).unwrap_or(50).max(1),
            }
        }
        (false, None) => Response::Reject,
    };
    Some(LevelSpec {
        name: object.name().into(),
        uid: object.uid().to_owned(),
        shares: number(spec.get("nominalConcurrencyShares")).unwrap_or(if exempt { 0 } else { 30 }),
        lendable_percent: number(spec.get("lendablePercent")).unwrap_or(0).min(100),
        borrowing_percent: number(spec.get("borrowingLimitPercent")),
        response,
    })
}

/// Returns the default for a mandatory level whose object is missing.
fn mandatory(name: &str, shares: u32, response: Response) -> LevelSpec {
    LevelSpec { name: name.into(), uid: String::new(), shares, lendable_percent: 0, borrowing_percent: None, response }
}

fn mandatory_schema(name: &str, precedence: i64, groups: &[&str], level: &LevelSpec) -> Schema {
    let star = || Names { all: true, names: Vec::new() };
    Schema {
        name: name.into(),
        uid: String::new(),
        level: Arc::clone(&level.name),
        level_uid: level.uid.clone(),
        precedence,
        distinguisher: if name == EXEMPT { Distinguisher::None } else { Distinguisher::User },
        rules: vec![Rule {
            subjects: groups.iter().map(|group| Subject::Group((*group).to_owned())).collect(),
            resources: vec![ResourceRule {
                verbs: star(),
                groups: star(),
                resources: star(),
                namespaces: star(),
                cluster_scope: true,
            }],
            paths: vec![PathRule { verbs: star(), paths: star() }],
        }],
    }
}

impl Config {
    /// Builds the configuration from all FlowSchema and PriorityLevelConfiguration objects. Schemas that reference a
    /// missing level are ignored.
    #[must_use]
    pub fn read(schemas: &[Value], levels: &[Value]) -> Self {
        let levels = levels.iter().filter_map(level).map(|level| (Arc::clone(&level.name), level));
        let mut levels: BTreeMap<Arc<str>, LevelSpec> = levels.collect();
        levels.entry(EXEMPT.into()).or_insert_with(|| mandatory(EXEMPT, 0, Response::Exempt));
        levels.entry(CATCH_ALL.into()).or_insert_with(|| mandatory(CATCH_ALL, 5, Response::Reject));
        let mut schemas: Vec<Schema> = schemas.iter().filter_map(|object| schema(object, &levels)).collect();
        let missing = |schemas: &[Schema], name: &str| !schemas.iter().any(|schema| &*schema.name == name);
        if missing(&schemas, EXEMPT) {
            schemas.push(mandatory_schema(EXEMPT, 1, &["system:masters"], &levels[EXEMPT]));
        }
        if missing(&schemas, CATCH_ALL) {
            let all = ["system:unauthenticated", "system:authenticated"];
            schemas.push(mandatory_schema(CATCH_ALL, 10_000, &all, &levels[CATCH_ALL]));
        }
        schemas.sort_by(|a, b| (a.precedence, &a.name).cmp(&(b.precedence, &b.name)));
        Self { schemas: schemas.into_iter().map(Arc::new).collect(), levels }
    }
}

/// Returns the `Dangling` condition to set on a FlowSchema, or `None` if it is up to date. `time` is RFC 3339.
#[must_use]
pub fn dangling_condition(schema: &Value, level_exists: bool, time: &str) -> Option<Value> {
    let level = schema.str_at(&["spec", "priorityLevelConfiguration", "name"]);
    let start = format!("This FlowSchema references the PriorityLevelConfiguration object named {level:?}");
    let (status, reason, message) = if level_exists {
        ("False", "Found", format!("{start} and it exists"))
    } else {
        ("True", "NotFound", format!("{start} but there is no such object"))
    };
    let mut conditions = list(schema.at(&["status", "conditions"]));
    let is_current = conditions.any(|existing| {
        existing.str_at(&["type"]) == "Dangling"
            && existing.str_at(&["status"]) == status
            && existing.str_at(&["reason"]) == reason
            && existing.str_at(&["message"]) == message
    });
    (!is_current).then(|| {
        json!({"type": "Dangling", "status": status, "lastTransitionTime": time, "reason": reason, "message": message})
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use expect_test::expect;

    #[test]
    fn defaults_mandatory_objects() {
        let config = Config::read(&[], &[]);
        let names: Vec<_> =
            config.schemas.iter().map(|schema| format!("{} {}", schema.precedence, schema.name)).collect();
        assert_eq!(names, ["1 exempt", "10000 catch-all"]);
        assert_eq!(config.levels["catch-all"].response, Response::Reject);
    }

    #[test]
    fn dangling_schemas_are_ignored_and_get_a_condition() {
        let dangling = json!({"metadata": {"name": "lost"}, "spec": {"priorityLevelConfiguration": {"name": "gone"}}});
        assert_eq!(Config::read(std::slice::from_ref(&dangling), &[]).schemas.len(), 2);
        let expected = dangling_condition(&dangling, false, "2026-01-01T00:00:00Z").expect("a condition");
        expect![[r#"{"type":"Dangling","status":"True","lastTransitionTime":"2026-01-01T00:00:00Z","reason":"NotFound","message":"This FlowSchema references the PriorityLevelConfiguration object named \"gone\" but there is no such object"}"#]]
            .assert_eq(&expected.to_string());
        let updated = json!({"spec": dangling["spec"], "status": {"conditions": [expected]}});
        assert_eq!(dangling_condition(&updated, false, "2027-01-01T00:00:00Z"), None);
        assert!(dangling_condition(&updated, true, "2027-01-01T00:00:00Z").is_some());
    }
}
