//! Compiles and evaluates CEL validation rules (`x-kubernetes-validations`).
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/apiserver/schema/cel`.

use std::{collections::BTreeMap, sync::Arc};

use coracle_api_cel::{
    CALL_COST_MAX, CRD_COST_MAX, Env, EvalError, Meter, ObjectType, Order, Program, REQUEST_BYTES_MAX,
    REQUEST_COST_MAX, Size, Ty, Val, compile as compile_cel,
};
use coracle_api_meta::{FieldError, FieldErrorKind, FieldPath, Value};

use super::{
    node::{Additional, Node},
    validate::{ERRORS_BYTES_MAX, Location, OldItems},
};
use crate::Capped as _;

/// Maximum length of a `messageExpression` result.
const MESSAGE_BYTES_MAX: usize = 5 * 1024;
const UNCHECKED: &str = "some validation rules were not checked because the object was invalid; correct the existing errors to \
                         complete validation";

/// The error for rules on the `items` of a schema that is not an array.
const NOT_A_LIST: &str = "rule compiler initialization error: failed to convert to declType for CEL validation rules";

/// Maximum number of rules named when the total cost exceeds the limit.
const REPORTED_RULES_MAX: usize = 4;

/// The compiled rules of one schema node.
#[derive(Debug)]
pub(crate) struct Rules {
    ty: Ty,
    rules: Vec<Rule>,
}

#[derive(Debug)]
struct Rule {
    /// The compile error is kept for stored CRDs whose rule does not compile.
    program: Result<Program, String>,
    source: String,
    message: String,
    /// Source and program.
    message_expression: Option<(String, Program)>,
    reason: String,
    field_path: String,
    optional_old_self: bool,
    uses_old_self: bool,
}

#[derive(Debug)]
struct RuleObjectType {
    fields: BTreeMap<String, Ty>,
}

impl ObjectType for RuleObjectType {
    fn name(&self) -> &str {
        "object"
    }

    fn field(&self, name: &str) -> Option<Ty> {
        self.fields.get(name).cloned()
    }
}

/// Compiles the rules of a schema and stores them in its nodes.
pub(super) fn compile(node: &mut Node, path: &FieldPath, rule_cost_max: u64, env: &Env) -> Vec<FieldError> {
    if !has_rules(node) {
        return Vec::new();
    }
    let env = env.clone();
    let mut compiler = Compiler { env, errors: Vec::new(), rule_cost_max, total: 0, costly: Vec::new() };
    compiler.node(node, path, Context { root: true, cardinality: Some(1), uncorrelatable_list: None });
    if compiler.total > CRD_COST_MAX {
        compiler.costly.sort_by(|(one, _), (other, _)| other.cmp(one));
        for (_, path) in compiler.costly.drain(..).take(REPORTED_RULES_MAX) {
            let detail = "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
            compiler.errors.push(FieldError::forbidden(&path, detail));
        }
        let name = "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
        compiler.errors.push(FieldError::forbidden(path, cost_exceeded_message(name, compiler.total, CRD_COST_MAX)));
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

/// Formats a rule as upstream's errors do, with the field names of its Go struct.
fn rule_as_go_struct(rule: &Value) -> Value {
    let text = |key: &str| rule[key].as_str().unwrap_or_default();
    coracle_json::json!({
        "Rule": text("rule"), "Message": text("message"), "MessageExpression": text("messageExpression"),
        "Reason": rule["reason"], "FieldPath": text("fieldPath"), "OptionalOldSelf": rule["optionalOldSelf"],
    })
}

/// Returns whether `path` (`.a.b`, `.a['b']`) exists in the schema. List items cannot be addressed.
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

/// The position of a node within the schema.
#[derive(Clone)]
struct Context {
    root: bool,
    /// The maximum number of occurrences of the node in an object, if the schema bounds it.
    cardinality: Option<u64>,
    /// The enclosing list whose old and new items cannot be correlated.
    uncorrelatable_list: Option<FieldPath>,
}

struct Compiler {
    /// The environment shared by all rules.
    env: Env,
    errors: Vec<FieldError>,
    rule_cost_max: u64,
    total: u64,
    /// Rules that cost at least 1% of the total limit.
    costly: Vec<(u64, FieldPath)>,
}

impl Compiler {
    fn node(&mut self, node: &mut Node, path: &FieldPath, context: Context) {
        if !node.rules.is_empty()
            && let Some(ty) = type_of(node, context.root || node.embedded)
        {
            let cardinality = context.cardinality.unwrap_or_else(|| REQUEST_BYTES_MAX / (bytes_min(node) + 1));
            let rules = node.rules.iter().enumerate();
            let rules = rules.map(|(index, rule)| {
                let path = path.child("x-kubernetes-validations").index(index);
                let field = rule["fieldPath"].as_str().unwrap_or_default();
                if !field.is_empty() && !is_field_path(node, field) {
                    self.errors.push_capped(FieldError::invalid(
                        &path.child("fieldPath"),
                        field,
                        "must be a valid path",
                    ));
                }
                self.rule(rule, &ty, &path, &context, cardinality)
            });
            let rules = rules.collect();
            node.compiled = Some(Arc::new(Rules { ty, rules }));
        }
        let mut inner = Context { root: false, ..context.clone() };
        for (name, property) in &mut node.properties {
            if has_rules(property) {
                self.node(property, &path.child("properties").key(name), inner.clone());
            }
        }
        let fields_max = node.checks.as_deref().and_then(|checks| size_of(checks.max_properties));
        if let Some(Additional::Schema(schema)) = &mut node.additional
            && has_rules(schema)
        {
            let cardinality = product(context.cardinality, fields_max);
            self.node(schema, &path.child("additionalProperties"), Context { cardinality, ..inner.clone() });
        }
        let items_max = node.checks.as_deref().and_then(|checks| size_of(checks.max_items));
        let by_key = node.list_type == "map";
        if let Some(items) = &mut node.items
            && has_rules(items)
        {
            if !by_key {
                inner.uncorrelatable_list.get_or_insert_with(|| path.clone());
            }
            let cardinality = product(context.cardinality, items_max);
            self.node(items, &path.child("items"), Context { cardinality, ..inner });
            // Stored objects may still hold a list here from an earlier schema.
            if node.ty != "array"
                && let Some(item_rules) = items.compiled.as_mut().and_then(Arc::get_mut)
            {
                item_rules.rules.truncate(1);
                item_rules.rules.iter_mut().for_each(|rule| rule.program = Err(NOT_A_LIST.to_owned()));
            }
        }
    }

    fn rule(&mut self, rule: &Value, ty: &Ty, path: &FieldPath, context: &Context, cardinality: u64) -> Rule {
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
        let uses_old_self =
            program.as_ref().is_ok_and(|program| program.used_variables.iter().any(|name| name == "oldSelf"));
        match &program {
            Ok(program) => {
                let cost = program.cost_max.saturating_mul(cardinality);
                self.observe("estimated rule cost", cost, &path.child("rule"));
            }
            Err(detail) => self.errors.push_capped(FieldError::invalid(
                &path.child("rule"),
                rule_as_go_struct(rule),
                detail.clone(),
            )),
        }
        if let Some(within) = context.uncorrelatable_list.as_ref().filter(|_| uses_old_self) {
            let detail = format!("oldSelf cannot be used on the uncorrelatable portion of the schema within {within}");
            self.errors.push_capped(FieldError::invalid(&path.child("rule"), source.clone(), detail));
        }
        if rule["optionalOldSelf"].is_boolean() && !uses_old_self {
            let path = path.child("optionalOldSelf");
            let detail = "may not be set if oldSelf is not used in rule";
            self.errors.push_capped(FieldError::invalid(&path, rule["optionalOldSelf"].clone(), detail));
        }
        let message_expression =
            program.as_ref().ok().and_then(|_| self.message_expression(rule, &env, &path.child("messageExpression")));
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
                self.errors.push_capped(FieldError::invalid(path, rule_as_go_struct(rule), detail));
                None
            }
        }
    }

    fn observe(&mut self, name: &str, cost: u64, path: &FieldPath) {
        self.total = self.total.saturating_add(cost);
        if cost >= CRD_COST_MAX / 100 {
            self.costly.push((cost, path.clone()));
        }
        if cost > self.rule_cost_max {
            self.errors.push_capped(FieldError::forbidden(path, cost_exceeded_message(name, cost, self.rule_cost_max)));
        }
    }
}

/// Multiplies two bounds. `None` means unbounded.
fn product(cardinality: Option<u64>, factor: Option<u64>) -> Option<u64> {
    cardinality.zip(factor).map(|(count, factor)| count.saturating_mul(factor))
}

#[allow(clippy::cast_precision_loss)]
fn cost_exceeded_message(name: &str, cost: u64, max: u64) -> String {
    let ratio = cost as f64 / max as f64;
    let factor = if ratio > 100.0 {
        "more than 100x".to_owned()
    } else if ratio < 1.5 {
        format!("{ratio:.6}x")
    } else {
        format!("{ratio:.1}x")
    };
    format!(
        "{name} exceeds budget by factor of {factor} (try simplifying the rule, or adding maxItems, maxProperties, and maxLength \
         where arrays, maps, and strings are declared)"
    )
}

/// Returns the CEL type of a node, or `None` if its type is unknown. Resources also get `apiVersion`, `kind` and name
/// fields.
fn type_of(node: &Node, is_resource: bool) -> Option<Ty> {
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
            _ => object_type(node, is_resource),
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

/// Lists of type set and map compare equal in any order.
fn order(node: &Node) -> Order {
    match node.list_type.as_str() {
        "set" => Some(Arc::default()),
        "map" => Some(node.list_map_keys.as_slice().into()),
        _ => None,
    }
}

fn object_type(node: &Node, is_resource: bool) -> Ty {
    let field_type = |(name, property): (&String, &Node)| Some((name.clone(), type_of(property, property.embedded)?));
    let mut fields: BTreeMap<String, Ty> = node.properties.iter().filter_map(field_type).collect();
    if is_resource {
        let names = ["name", "generateName"].map(|name| (name.to_owned(), name_type(node, name)));
        fields.insert("metadata".to_owned(), Ty::Object(Arc::new(RuleObjectType { fields: names.into() })));
        for name in ["apiVersion", "kind"] {
            fields.insert(name.to_owned(), Ty::text());
        }
    }
    Ty::Object(Arc::new(RuleObjectType { fields }))
}

/// Returns the type of `metadata.name` or `generateName`, whose limit makes rules on them cheap.
/// Source: `WithTypeAndObjectMeta`.
fn name_type(resource: &Node, field: &str) -> Ty {
    /// 253 characters of up to four bytes.
    const NAME_BYTES_MAX: Size = 253 * 4;
    let declared = resource.properties.get("metadata").and_then(|metadata| metadata.properties.get(field));
    Ty::String(declared.and_then(length_max).map_or(NAME_BYTES_MAX, |max| max.min(NAME_BYTES_MAX)))
}

fn size_of(limit: Option<usize>) -> Option<Size> {
    limit.and_then(|limit| Size::try_from(limit).ok())
}

/// Returns the maximum string length in bytes, if the schema has `maxLength`.
fn length_max(node: &Node) -> Option<Size> {
    /// The longest UTF-8 sequence.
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

/// Returns the size of the smallest JSON value that is valid for a node.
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

/// Evaluates the rules against an object, unless earlier errors in `found` make that pointless.
pub(super) fn evaluate(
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
    let mut evaluator = Evaluator::new();
    // Running out of budget stops the evaluation; the errors so far are kept.
    let _ = evaluator.node(node, Pair { new: object, old, inherited: false }, &Location::Root(""));
    warnings.append(&mut evaluator.warnings);
    evaluator.errors
}

/// Validates the defaults of a schema against its rules.
pub(super) fn check_defaults(node: &Node, path: &FieldPath) -> Vec<FieldError> {
    let mut evaluator = Evaluator::new();
    let _ = evaluator.defaults(node, path);
    evaluator.errors
}

/// A value and its previous version.
#[derive(Clone, Copy)]
struct Pair<'v> {
    new: &'v Value,
    old: Option<&'v Value>,
    /// The old value is unknown, but an enclosing value is unchanged.
    inherited: bool,
}

impl Pair<'_> {
    /// Unchanged values are ratcheted: they may violate rules that were added later.
    fn is_unchanged(self, node: &Node) -> bool {
        self.old.map_or(self.inherited, |old| super::validate::is_unchanged(node, self.new, old))
    }
}

/// More than a response can carry.
const WARNINGS_MAX: usize = 64;

/// Stops the evaluation of further rules.
struct Stop;

struct Evaluator {
    errors: Vec<FieldError>,
    /// Ratcheted rule failures.
    warnings: Vec<String>,
    cost_left: u64,
    /// Remaining size budget for errors.
    bytes_left: usize,
}

impl Evaluator {
    fn new() -> Self {
        Self { errors: Vec::new(), warnings: Vec::new(), cost_left: REQUEST_COST_MAX, bytes_left: ERRORS_BYTES_MAX }
    }

    fn defaults(&mut self, node: &Node, path: &FieldPath) -> Result<(), Stop> {
        if let Some(default) = node.default.as_ref().filter(|_| has_rules(node)) {
            let path = path.child("default");
            let error_count = self.errors.len();
            // A default must be valid both when unchanged and when newly set.
            for old in [Some(default), None] {
                if self.errors.len() == error_count {
                    self.node(node, Pair { new: default, old, inherited: false }, &Location::Root(path.as_str()))?;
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

    fn node(&mut self, node: &Node, pair: Pair<'_>, path: &Location<'_>) -> Result<(), Stop> {
        if pair.new.is_null() {
            return Ok(());
        }
        if let Some(rules) = &node.compiled {
            for rule in &rules.rules {
                let error_count = self.errors.len();
                self.rule(node, rules, rule, pair, path)?;
                for error in self.errors.iter().skip(error_count) {
                    let bytes = error.path.as_str().len() + error.detail.len();
                    self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or(Stop)?;
                }
            }
        }
        match pair.new {
            Value::Array(items) => {
                let Some(inner) = node.items.as_deref().filter(|inner| has_rules(inner)) else { return Ok(()) };
                let old_items = OldItems::of(node, pair.old);
                let inherited = pair.is_unchanged(node);
                for (index, item) in items.iter().enumerate() {
                    let pair = Pair { new: item, old: old_items.counterpart(node, item), inherited };
                    self.node(inner, pair, &Location::Item(path, index))?;
                }
            }
            Value::Object(fields) => {
                let inherited = pair.old.is_none() && pair.inherited;
                for (name, field) in fields {
                    let pair = Pair { new: field, old: pair.old.and_then(|old| old.get(name)), inherited };
                    if let Some(property) = node.properties.get(name) {
                        self.node(property, pair, &Location::Property(path, name))?;
                    } else if let Some(inner) = node.field(name) {
                        self.node(inner, pair, &Location::Key(path, name))?;
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn rule(
        &mut self,
        node: &Node,
        rules: &Rules,
        rule: &Rule,
        pair: Pair<'_>,
        path: &Location<'_>,
    ) -> Result<(), Stop> {
        let value = pair.new;
        let path = || FieldPath::new(&path.to_string());
        let mut reject = |detail: String| self.errors.push(FieldError::invalid(&path(), node.ty.clone(), detail));
        let program = match &rule.program {
            Ok(program) => program,
            Err(error) => {
                reject(error.clone());
                return Ok(());
            }
        };
        let old = pair.old.filter(|old| !old.is_null());
        if rule.uses_old_self && old.is_none() && !rule.optional_old_self {
            return Ok(());
        }
        let old_self = match (old, rule.optional_old_self) {
            (old, true) => Val::Optional(old.map(|old| Box::new(Val::from_json(old, &rules.ty)))),
            (Some(old), false) => Val::from_json(old, &rules.ty),
            (None, false) => Val::Null,
        };
        let variables = [("self", Val::from_json(value, &rules.ty)), ("oldSelf", old_self)];
        let mut meter = Meter::new(CALL_COST_MAX);
        let outcome = program.eval(&variables, &mut meter).and_then(|value| value.as_bool());
        let label = if rule.message.is_empty() { &rule.source } else { &rule.message };
        if outcome == Err(EvalError::Cost) {
            let error = EvalError::Cost;
            reject(format!(
                "'{error}': no further validation rules will be run due to call cost exceeds limit for rule: {label}"
            ));
            return Err(Stop);
        }
        let Some(cost_left) = self.cost_left.checked_sub(meter.spent()) else {
            reject(
                "validation failed due to running out of cost budget, no further validation rules will be run"
                    .to_owned(),
            );
            return Err(Stop);
        };
        self.cost_left = cost_left;
        match outcome {
            Ok(true) => {}
            Ok(false) if !rule.uses_old_self && pair.is_unchanged(node) => {
                if self.warnings.len() < WARNINGS_MAX
                    && let Ok(message) = self.message(rule, &variables)
                {
                    self.warnings.push(rule_error(node, rule, value, &path(), message).to_string());
                }
            }
            Ok(false) => {
                let message = self.message(rule, &variables).map_err(|reason| {
                    self.errors.push(FieldError::invalid(&path(), node.ty.clone(), reason));
                    Stop
                })?;
                self.errors.push(rule_error(node, rule, value, &path(), message));
            }
            Err(error @ EvalError::Overload) => reject(format!(
                "'{error}': call arguments did not match a supported operator, function or macro signature for rule: {label}"
            )),
            Err(error) => reject(format!("{error} evaluating rule: {label}")),
        }
        Ok(())
    }

    /// Returns the message for a failed rule, or an error that stops the evaluation.
    fn message(&mut self, rule: &Rule, variables: &[(&str, Val<'_>)]) -> Result<String, String> {
        if let Some((source, program)) = &rule.message_expression {
            let mut meter = Meter::new(CALL_COST_MAX);
            let evaluated = program.eval(variables, &mut meter);
            self.cost_left = self.cost_left.checked_sub(meter.spent()).ok_or(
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

fn rule_error(node: &Node, rule: &Rule, value: &Value, path: &FieldPath, detail: String) -> FieldError {
    let field = rule.field_path.trim_start_matches('.');
    let path = if field.is_empty() { path.clone() } else { path.child(field) };
    let is_resource = matches!(node.ty.as_str(), "object" | "array");
    let kind = match rule.reason.as_str() {
        "FieldValueForbidden" => FieldErrorKind::Forbidden,
        "FieldValueRequired" => FieldErrorKind::Required,
        "FieldValueDuplicate" => FieldErrorKind::Duplicate,
        _ if is_resource => FieldErrorKind::InvalidWithoutValue,
        _ => FieldErrorKind::Invalid,
    };
    FieldError { path, kind, value: if is_resource { Value::Null } else { value.clone() }, detail }
}
