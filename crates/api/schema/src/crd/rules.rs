//! Validation rules in CEL (`x-kubernetes-validations`): compiled with the schema, held against objects.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/apiserver/schema/cel`.

use std::{collections::BTreeMap, sync::Arc};

use coracle_api_cel::{
    CALL_COST_MAX, DEFINITION_COST_MAX, Env, EvalError, Meter, ObjectType, Order, Program, REQUEST_BYTES_MAX,
    REQUEST_COST_MAX, Size, Ty, Val, compile as compile_cel,
};
use coracle_api_meta::{FieldError, FieldErrorKind, FieldPath, Value};

use super::{
    node::{Additional, Node},
    validate::{FINDINGS_BYTES_MAX, OldItems, Place as At},
};

/// Longest message that an expression gives.
const MESSAGE_BYTES_MAX: usize = 5 * 1024;
const UNCHECKED: &str = "some validation rules were not checked because the object was invalid; correct the existing errors to \
                         complete validation";

/// Rules for items of what is no list have nothing to be compiled for.
const NO_LIST: &str = "rule compiler initialization error: failed to convert to declType for CEL validation rules";

/// Most rules that are named when all together cost too much.
const SHOWN_MAX: usize = 4;

/// The rules of one part of a schema.
#[derive(Debug)]
pub(crate) struct Rules {
    ty: Ty,
    rules: Vec<Rule>,
}

#[derive(Debug)]
struct Rule {
    /// Or what is said as the rule does not compile, of definitions that were stored all the same.
    program: Result<Program, String>,
    source: String,
    message: String,
    /// With its source.
    message_expression: Option<(String, Program)>,
    reason: String,
    field_path: String,
    optional_old_self: bool,
    uses_old_self: bool,
}

#[derive(Debug)]
struct Shape {
    fields: BTreeMap<String, Ty>,
}

impl ObjectType for Shape {
    fn name(&self) -> &str {
        "object"
    }

    fn field(&self, name: &str) -> Option<Ty> {
        self.fields.get(name).cloned()
    }
}

/// Compiles the rules of a schema into it.
pub(super) fn compile(node: &mut Node, path: &FieldPath, rule_cost_max: u64, env: &Env) -> Vec<FieldError> {
    if !has_rules(node) {
        return Vec::new();
    }
    let env = env.clone();
    let mut compiler = Compiler { env, errors: Vec::new(), rule_cost_max, total: 0, costly: Vec::new() };
    compiler.node(node, path, Place { root: true, times: Some(1), uncorrelatable: None });
    if compiler.total > DEFINITION_COST_MAX {
        compiler.costly.sort_by(|(one, _), (other, _)| other.cmp(one));
        for (_, path) in compiler.costly.drain(..).take(SHOWN_MAX) {
            let why = "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
            compiler.errors.push(FieldError::forbidden(&path, why));
        }
        let name = "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
        compiler.errors.push(FieldError::forbidden(path, too_costly(name, compiler.total, DEFINITION_COST_MAX)));
    }
    compiler.errors
}

fn has_rules(node: &Node) -> bool {
    let additional = match &node.additional {
        Some(Additional::Schema(schema)) => Some(schema.as_ref()),
        _ => None,
    };
    !node.rules.is_empty() || node.properties.values().chain(node.items.as_deref()).chain(additional).any(has_rules)
}

/// A rule as upstream shows it: with the names of its Go struct.
fn shown(rule: &Value) -> Value {
    let text = |key: &str| rule[key].as_str().unwrap_or_default();
    coracle_json::json!({
        "Rule": text("rule"), "Message": text("message"), "MessageExpression": text("messageExpression"),
        "Reason": rule["reason"], "FieldPath": text("fieldPath"), "OptionalOldSelf": rule["optionalOldSelf"],
    })
}

/// True for `.a.b` and `.a['b']` that the schema has; elements of lists have no such path.
fn is_field_path(node: &Node, path: &str) -> bool {
    let mut node = node;
    let mut rest = path;
    while !rest.is_empty() {
        let (name, after) = if let Some(quoted) = rest.strip_prefix("['") {
            let Some(parts) = quoted.split_once("']") else { return false };
            parts
        } else if let Some(plain) = rest.strip_prefix('.') {
            plain.split_at(plain.find(['.', '[']).unwrap_or(plain.len()))
        } else {
            return false;
        };
        rest = after;
        match (node.properties.get(name), &node.additional) {
            (Some(property), _) => node = property,
            (None, Some(Additional::Schema(schema))) => node = schema,
            _ => return false,
        }
    }
    true
}

/// Where a part of a schema stands.
#[derive(Clone)]
struct Place {
    root: bool,
    /// How often the part may occur in an object, where its schema bounds that.
    times: Option<u64>,
    /// The list within which old and new values cannot be matched.
    uncorrelatable: Option<FieldPath>,
}

struct Compiler {
    /// What all rules share.
    env: Env,
    errors: Vec<FieldError>,
    rule_cost_max: u64,
    total: u64,
    /// What costs a hundredth of the whole or more.
    costly: Vec<(u64, FieldPath)>,
}

impl Compiler {
    fn node(&mut self, node: &mut Node, path: &FieldPath, place: Place) {
        if !node.rules.is_empty()
            && let Some(ty) = type_of(node, place.root || node.embedded)
        {
            let times = place.times.unwrap_or_else(|| REQUEST_BYTES_MAX / (bytes_min(node) + 1));
            let rules = node.rules.iter().enumerate();
            let rules = rules.map(|(index, rule)| {
                let path = path.child("x-kubernetes-validations").index(index);
                let field = rule["fieldPath"].as_str().unwrap_or_default();
                if !field.is_empty() && !is_field_path(node, field) {
                    self.errors.push(FieldError::invalid(&path.child("fieldPath"), field, "must be a valid path"));
                }
                self.rule(rule, &ty, &path, &place, times)
            });
            let rules = rules.collect();
            node.compiled = Some(Arc::new(Rules { ty, rules }));
        }
        let mut inner = Place { root: false, ..place.clone() };
        for (name, property) in &mut node.properties {
            if has_rules(property) {
                self.node(property, &path.child("properties").key(name), inner.clone());
            }
        }
        let fields_max = node.checks.as_deref().and_then(|checks| size_of(checks.max_properties));
        if let Some(Additional::Schema(schema)) = &mut node.additional
            && has_rules(schema)
        {
            let times = product(place.times, fields_max);
            self.node(schema, &path.child("additionalProperties"), Place { times, ..inner.clone() });
        }
        let items_max = node.checks.as_deref().and_then(|checks| size_of(checks.max_items));
        let by_key = node.list_type == "map";
        if let Some(items) = &mut node.items
            && has_rules(items)
        {
            if !by_key {
                inner.uncorrelatable.get_or_insert_with(|| path.clone());
            }
            let times = product(place.times, items_max);
            self.node(items, &path.child("items"), Place { times, ..inner });
            // What was a list may still be stored as one.
            if node.ty != "array"
                && let Some(own) = items.compiled.as_mut().and_then(Arc::get_mut)
            {
                own.rules.truncate(1);
                own.rules.iter_mut().for_each(|rule| rule.program = Err(NO_LIST.to_owned()));
            }
        }
    }

    fn rule(&mut self, rule: &Value, ty: &Ty, path: &FieldPath, place: &Place, times: u64) -> Rule {
        let text = |key: &str| rule[key].as_str().unwrap_or_default().to_owned();
        let optional_old_self = rule["optionalOldSelf"] == true;
        let old = if optional_old_self { Ty::Optional(Arc::new(ty.clone())) } else { ty.clone() };
        let env = self.env.clone().with("self", ty.clone()).with("oldSelf", old);
        let source = text("rule").trim().to_owned();
        let program = compile_cel(rule["rule"].as_str().unwrap_or_default(), &env)
            .map_err(|error| format!("compilation failed: {error}"));
        let program = program.and_then(|program| match program.ty {
            Ty::Bool => Ok(program),
            _ => Err("cel expression must evaluate to a bool".to_owned()),
        });
        let uses_old_self = program.as_ref().is_ok_and(|program| program.used.iter().any(|name| name == "oldSelf"));
        match &program {
            Ok(program) => {
                let cost = program.cost_max.saturating_mul(times);
                self.observe("estimated rule cost", cost, &path.child("rule"));
            }
            Err(detail) => self.errors.push(FieldError::invalid(&path.child("rule"), shown(rule), detail.clone())),
        }
        if let Some(within) = place.uncorrelatable.as_ref().filter(|_| uses_old_self) {
            let detail = format!("oldSelf cannot be used on the uncorrelatable portion of the schema within {within}");
            self.errors.push(FieldError::invalid(&path.child("rule"), source.clone(), detail));
        }
        if rule["optionalOldSelf"].is_boolean() && !uses_old_self && program.is_ok() {
            let path = path.child("optionalOldSelf");
            let detail = "may not be set if oldSelf is not used in rule";
            self.errors.push(FieldError::invalid(&path, rule["optionalOldSelf"].clone(), detail));
        }
        let message_expression = self.message_expression(rule, &env, &path.child("messageExpression"));
        Rule {
            program: program.map_err(|error| format!("rule compile error: {error}")),
            source,
            message: text("message").trim().to_owned(),
            message_expression,
            reason: text("reason"),
            field_path: text("fieldPath"),
            optional_old_self,
            uses_old_self,
        }
    }

    fn message_expression(&mut self, rule: &Value, env: &Env, path: &FieldPath) -> Option<(String, Program)> {
        let source = rule["messageExpression"].as_str().filter(|source| !source.trim().is_empty())?;
        let program =
            compile_cel(source, env).map_err(|error| format!("messageExpression compilation failed: {error}"));
        let program = program.and_then(|program| match program.ty {
            Ty::String(_) => Ok(program),
            _ => Err("messageExpression must evaluate to a string".to_owned()),
        });
        match program {
            Ok(program) => {
                self.observe("estimated messageExpression cost", program.cost_max, path);
                Some((source.to_owned(), program))
            }
            Err(detail) => {
                self.errors.push(FieldError::invalid(path, shown(rule), detail));
                None
            }
        }
    }

    fn observe(&mut self, name: &str, cost: u64, path: &FieldPath) {
        self.total = self.total.saturating_add(cost);
        if cost >= DEFINITION_COST_MAX / 100 {
            self.costly.push((cost, path.clone()));
        }
        if cost > self.rule_cost_max {
            self.errors.push(FieldError::forbidden(path, too_costly(name, cost, self.rule_cost_max)));
        }
    }
}

/// No number is no bound.
fn product(times: Option<u64>, more: Option<u64>) -> Option<u64> {
    times.zip(more).map(|(times, more)| times.saturating_mul(more))
}

#[allow(clippy::cast_precision_loss)]
fn too_costly(name: &str, cost: u64, max: u64) -> String {
    let times = cost as f64 / max as f64;
    let factor = if times > 100.0 {
        "more than 100x".to_owned()
    } else if times < 1.5 {
        format!("{times:.6}x")
    } else {
        format!("{times:.1}x")
    };
    format!(
        "{name} exceeds budget by factor of {factor} (try simplifying the rule, or adding maxItems, maxProperties, and maxLength \
         where arrays, maps, and strings are declared)"
    )
}

/// The CEL type of a part of a schema; `whole` objects have kind and name. `None` where the shape is unknown.
fn type_of(node: &Node, whole: bool) -> Option<Ty> {
    if node.int_or_string {
        return Some(Ty::IntOrString(length_max(node).unwrap_or(REQUEST_BYTES_MAX - 2)));
    }
    Some(match (node.ty.as_str(), node.format.as_str()) {
        ("array", _) => {
            let items = node.items.as_deref()?;
            Ty::List(Arc::new(type_of(items, items.embedded)?), list_max(node), order(node))
        }
        ("object", _) => match &node.additional {
            Some(Additional::Schema(schema)) => Ty::map(Ty::text(), type_of(schema, schema.embedded)?, map_max(node)),
            _ => object_type(node, whole),
        },
        ("string", "byte") => Ty::Bytes(
            node.checks.as_deref().and_then(|checks| size_of(checks.max_length)).unwrap_or(REQUEST_BYTES_MAX - 2),
        ),
        ("string", "duration") => Ty::Duration,
        ("string", "date" | "date-time") => Ty::Timestamp,
        ("string", _) => Ty::String(text_max(node)),
        ("boolean", _) => Ty::Bool,
        ("number", _) => Ty::Double,
        ("integer", _) => Ty::Int,
        _ => return None,
    })
}

/// Lists of type set and map are the same in any order.
fn order(node: &Node) -> Order {
    match node.list_type.as_str() {
        "set" => Some(Arc::default()),
        "map" => Some(node.list_map_keys.as_slice().into()),
        _ => None,
    }
}

fn object_type(node: &Node, whole: bool) -> Ty {
    let known = |(name, property): (&String, &Node)| Some((name.clone(), type_of(property, property.embedded)?));
    let mut fields: BTreeMap<String, Ty> = node.properties.iter().filter_map(known).collect();
    if whole {
        let names = ["name", "generateName"].map(|name| (name.to_owned(), Ty::text()));
        fields.insert("metadata".to_owned(), Ty::Object(Arc::new(Shape { fields: names.into() })));
        for name in ["apiVersion", "kind"] {
            fields.insert(name.to_owned(), Ty::text());
        }
    }
    Ty::Object(Arc::new(Shape { fields }))
}

fn size_of(limit: Option<usize>) -> Option<Size> {
    limit.and_then(|limit| Size::try_from(limit).ok())
}

/// Bytes of the longest text, where the schema limits its characters.
fn length_max(node: &Node) -> Option<Size> {
    /// Bytes of the longest character.
    const CHARACTER_BYTES_MAX: Size = 4;
    size_of(node.checks.as_deref()?.max_length).map(|max| max.saturating_mul(CHARACTER_BYTES_MAX))
}

fn text_max(node: &Node) -> Size {
    let allowed = node.checks.as_deref().map(|checks| checks.allowed.as_slice()).unwrap_or_default();
    let longest = allowed.iter().filter_map(Value::as_str).map(str::len).max();
    length_max(node).or(size_of(longest)).unwrap_or(REQUEST_BYTES_MAX - 2)
}

fn list_max(node: &Node) -> Size {
    let limit = node.checks.as_deref().and_then(|checks| size_of(checks.max_items));
    let smallest = node.items.as_deref().map_or(1, bytes_min);
    limit.unwrap_or((REQUEST_BYTES_MAX - 2) / (smallest + 1))
}

fn map_max(node: &Node) -> Size {
    let limit = node.checks.as_deref().and_then(|checks| size_of(checks.max_properties));
    let smallest = match &node.additional {
        Some(Additional::Schema(schema)) => bytes_min(schema),
        _ => 1,
    };
    limit.unwrap_or((REQUEST_BYTES_MAX - 2) / (smallest + 6))
}

/// Bytes of the smallest JSON of a part.
fn bytes_min(node: &Node) -> Size {
    if node.int_or_string {
        return 1;
    }
    match (node.ty.as_str(), node.format.as_str()) {
        ("string", "duration") => 3,
        ("string", "date") => 12,
        ("string", "date-time") => 21,
        ("string" | "array", _) => 2,
        ("boolean", _) => 4,
        ("object", _) => {
            let required = node.checks.as_deref().map(|checks| checks.required.as_slice()).unwrap_or_default();
            let needed =
                node.properties.iter().filter(|(name, node)| required.contains(name) && node.default.is_none());
            2 + needed.map(|(name, node)| name.len() as Size + bytes_min(node) + 4).sum::<Size>()
        }
        _ => 1,
    }
}

/// Holds an object against the rules of its schema, unless what was found before makes that pointless.
pub(super) fn hold(
    node: &Node,
    object: &Value,
    old: Option<&Value>,
    found: &[FieldError],
    warnings: &mut Vec<String>,
) -> Vec<FieldError> {
    use FieldErrorKind::{NotSupported, Required, TooLong, TooMany, TypeInvalid};
    if !has_rules(node) {
        return Vec::new();
    }
    if found.iter().any(|error| matches!(error.kind, NotSupported | Required | TooLong | TooMany | TypeInvalid)) {
        return vec![FieldError::invalid(&FieldPath::default(), Value::Null, UNCHECKED)];
    }
    let mut holder = Holder::new();
    // Running out of budget ends it; what was found stands.
    let _ = holder.node(node, Pair { new: object, old, inherited: false }, &At::Root(""));
    warnings.append(&mut holder.warnings);
    holder.errors
}

/// Whether the defaults of a schema obey its rules.
pub(super) fn check_defaults(node: &Node, path: &FieldPath) -> Vec<FieldError> {
    let mut holder = Holder::new();
    let _ = holder.defaults(node, path);
    holder.errors
}

/// A part of an object and what it was.
#[derive(Clone, Copy)]
struct Pair<'v> {
    new: &'v Value,
    old: Option<&'v Value>,
    /// It is not known what this part was, but what is around it did not change.
    inherited: bool,
}

impl Pair<'_> {
    /// What did not change may stay as it is, whatever the rules have become.
    fn is_unchanged(self) -> bool {
        self.old.map_or(self.inherited, |old| self.new == old)
    }
}

/// More than an answer shows.
const WARNINGS_MAX: usize = 64;

/// No further rules are run.
struct Stop;

struct Holder {
    errors: Vec<FieldError>,
    /// Of broken rules that are let pass, as nothing changed.
    warnings: Vec<String>,
    left: u64,
    /// Bytes that errors may still take.
    room: usize,
}

impl Holder {
    fn new() -> Self {
        Self { errors: Vec::new(), warnings: Vec::new(), left: REQUEST_COST_MAX, room: FINDINGS_BYTES_MAX }
    }

    fn defaults(&mut self, node: &Node, path: &FieldPath) -> Result<(), Stop> {
        if let Some(default) = node.default.as_ref().filter(|_| has_rules(node)) {
            let (path, known) = (path.child("default"), self.errors.len());
            // It may stay, and it may come.
            for old in [Some(default), None] {
                if self.errors.len() == known {
                    self.node(node, Pair { new: default, old, inherited: false }, &At::Root(path.as_str()))?;
                }
            }
        }
        if let Some(items) = &node.items {
            self.defaults(items, &path.child("items"))?;
        }
        node.properties
            .iter()
            .try_for_each(|(name, property)| self.defaults(property, &path.child("properties").key(name)))
    }

    fn node(&mut self, node: &Node, pair: Pair<'_>, path: &At<'_>) -> Result<(), Stop> {
        if pair.new.is_null() {
            return Ok(());
        }
        if let Some(rules) = &node.compiled {
            for rule in &rules.rules {
                let known = self.errors.len();
                self.rule(node, rules, rule, pair, path)?;
                for error in self.errors.iter().skip(known) {
                    let bytes = error.path.as_str().len() + error.detail.len();
                    self.room = self.room.checked_sub(bytes).ok_or(Stop)?;
                }
            }
        }
        match pair.new {
            Value::Array(items) => {
                let Some(inner) = node.items.as_deref().filter(|inner| has_rules(inner)) else { return Ok(()) };
                let (known, inherited) = (OldItems::of(node, pair.old), pair.is_unchanged());
                for (index, item) in items.iter().enumerate() {
                    let pair = Pair { new: item, old: known.counterpart(node, item), inherited };
                    self.node(inner, pair, &At::Item(path, index))?;
                }
            }
            Value::Object(fields) => {
                let inherited = pair.old.is_none() && pair.inherited;
                for (name, field) in fields {
                    let pair = Pair { new: field, old: pair.old.and_then(|old| old.get(name)), inherited };
                    if let Some(property) = node.properties.get(name) {
                        self.node(property, pair, &At::Property(path, name))?;
                    } else if let Some(inner) = node.field(name) {
                        self.node(inner, pair, &At::Key(path, name))?;
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn rule(&mut self, node: &Node, rules: &Rules, rule: &Rule, pair: Pair<'_>, path: &At<'_>) -> Result<(), Stop> {
        let value = pair.new;
        let path = || FieldPath::new(&path.to_string());
        let mut refuse = |detail: String| self.errors.push(FieldError::invalid(&path(), node.ty.clone(), detail));
        let program = match &rule.program {
            Ok(program) => program,
            Err(error) => {
                refuse(error.clone());
                return Ok(());
            }
        };
        let old = pair.old.filter(|old| !old.is_null());
        if rule.uses_old_self && old.is_none() && !rule.optional_old_self {
            return Ok(());
        }
        let old_self = match (old, rule.optional_old_self) {
            (old, true) => Val::Optional(old.map(|old| Box::new(Val::of(old, &rules.ty)))),
            (Some(old), false) => Val::of(old, &rules.ty),
            (None, false) => Val::Null,
        };
        let variables = [("self", Val::of(value, &rules.ty)), ("oldSelf", old_self)];
        let mut meter = Meter::new(CALL_COST_MAX);
        let outcome = program.eval(&variables, &mut meter).and_then(|value| value.as_bool());
        let named = if rule.message.is_empty() { &rule.source } else { &rule.message };
        if outcome == Err(EvalError::Cost) {
            let error = EvalError::Cost;
            refuse(format!(
                "'{error}': no further validation rules will be run due to call cost exceeds limit for rule: {named}"
            ));
            return Err(Stop);
        }
        let Some(left) = self.left.checked_sub(meter.spent()) else {
            refuse(
                "validation failed due to running out of cost budget, no further validation rules will be run"
                    .to_owned(),
            );
            return Err(Stop);
        };
        self.left = left;
        match outcome {
            Ok(true) => {}
            Ok(false) if !rule.uses_old_self && pair.is_unchanged() => {
                if self.warnings.len() < WARNINGS_MAX
                    && let Ok(message) = self.message(rule, &variables)
                {
                    self.warnings.push(broken(node, rule, value, &path(), message).to_string());
                }
            }
            Ok(false) => {
                let message = self.message(rule, &variables).map_err(|why| {
                    self.errors.push(FieldError::invalid(&path(), node.ty.clone(), why));
                    Stop
                })?;
                self.errors.push(broken(node, rule, value, &path(), message));
            }
            Err(error @ EvalError::Overload) => refuse(format!(
                "'{error}': call arguments did not match a supported operator, function or macro signature for rule: {named}"
            )),
            Err(error) => refuse(format!("{error} evaluating rule: {named}")),
        }
        Ok(())
    }

    /// What is said of a broken rule, or why no more rules are run.
    fn message(&mut self, rule: &Rule, variables: &[(&str, Val<'_>)]) -> Result<String, String> {
        if let Some((source, program)) = &rule.message_expression {
            let mut meter = Meter::new(CALL_COST_MAX);
            let evaluated = program.eval(variables, &mut meter);
            self.left = self.left.checked_sub(meter.spent()).ok_or(
                "messageExpression evaluation failed due to running out of cost budget, no further validation rules will be run",
            )?;
            match evaluated {
                Ok(Val::Str(text)) if is_message(text.trim()) => return Ok(text.trim().to_owned()),
                Err(EvalError::Cost) => {
                    return Err(format!(
                        "no further validation rules will be run due to call cost exceeds limit for messageExpression: {source:?}"
                    ));
                }
                _ => {}
            }
        }
        Ok(if rule.message.is_empty() { format!("failed rule: {}", rule.source) } else { rule.message.clone() })
    }
}

fn is_message(text: &str) -> bool {
    !text.is_empty() && text.len() <= MESSAGE_BYTES_MAX && !text.contains('\n')
}

fn broken(node: &Node, rule: &Rule, value: &Value, path: &FieldPath, detail: String) -> FieldError {
    let field = rule.field_path.trim_start_matches('.');
    let path = if field.is_empty() { path.clone() } else { path.child(field) };
    let whole = matches!(node.ty.as_str(), "object" | "array");
    let kind = match rule.reason.as_str() {
        "FieldValueForbidden" => FieldErrorKind::Forbidden,
        "FieldValueRequired" => FieldErrorKind::Required,
        "FieldValueDuplicate" => FieldErrorKind::Duplicate,
        _ if whole => FieldErrorKind::InvalidUnshown,
        _ => FieldErrorKind::Invalid,
    };
    FieldError { path, kind, value: if whole { Value::Null } else { value.clone() }, detail }
}
