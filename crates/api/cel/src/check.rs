//! Type checking and static cost estimation.

use std::{collections::HashMap, sync::Arc};

use coracle_api_meta::Gate;
use regex::Regex;

use crate::{
    Env,
    ast::{Comprehension, ComprehensionKind, Expr, Kind, Literal},
    cost,
    error::Issue,
    estimate::{self, Estimate, NodeInfo, Origin, SizeRange, Step},
    names, parse, sig, strings,
    ty::{Bindings, REQUEST_BYTES_MAX, Ty},
    val::parse_duration,
};

/// Declared only in environments that build patches, like the patch object types. Source: `hasPatchTypes`.
const PATCHES_ONLY: &str = "jsonpatch.escapeKey";

/// The functions of cel-go's extension for lists, which also has the macro `sortBy`.
const LISTS_EXTENSION: [&str; 6] = ["distinct", "flatten", "lists.range", "reverse", "slice", "sort"];

/// The type of an expression and its maximum cost.
pub(crate) struct Checked {
    pub ty: Ty,
    pub cost: u64,
    pub issues: Vec<Issue>,
    /// The environment variables that the expression refers to.
    pub used: Vec<String>,
    pub patterns: Patterns,
}

/// Compiled regular expressions for the literal patterns in an expression.
pub(crate) type Patterns = HashMap<String, Regex>;

pub(crate) fn check(env: &Env, expr: &Expr) -> Checked {
    let mut checker = Checker {
        env,
        locals: Vec::new(),
        issues: Vec::new(),
        literals: Vec::new(),
        formats: 0,
        used: Vec::new(),
        patterns: Patterns::new(),
    };
    let NodeInfo { ty, cost, .. } = checker.expr(expr);
    // Errors in literals are reported only if there are no type errors.
    let mut issues = if checker.issues.is_empty() { checker.literals } else { checker.issues };
    issues.sort_by_key(|issue| issue.at);
    Checked { ty, cost, issues, used: checker.used, patterns: checker.patterns }
}

struct Checker<'e> {
    env: &'e Env,
    locals: Vec<(String, NodeInfo)>,
    issues: Vec<Issue>,
    /// Errors in literal values.
    literals: Vec<Issue>,
    /// The number of enclosing `format` calls, whose argument lists may mix types.
    formats: u32,
    used: Vec<String>,
    patterns: Patterns,
}

impl<'e> Checker<'e> {
    fn issue(&mut self, at: usize, text: String) -> Ty {
        self.issues.push(Issue { at, text });
        Ty::Dyn
    }

    fn expr(&mut self, expr: &Expr) -> NodeInfo {
        let mut part = self.part(expr);
        if part.ty.is_large() {
            part.ty = Ty::Dyn;
        }
        part
    }

    fn part(&mut self, expr: &Expr) -> NodeInfo {
        match &expr.kind {
            Kind::Literal(value) => literal(value),
            Kind::Ident(name) => self.ident(expr.at, name),
            Kind::Select { operand, field, optional } => self.select(expr, operand, field, *optional),
            Kind::Has { operand, field } => {
                let operand = self.expr(operand);
                self.field(expr.at, &operand.ty, field);
                NodeInfo::new(Ty::Bool, operand.cost, None)
            }
            Kind::Index { operand, index, optional } => self.index(expr.at, operand, index, *optional),
            Kind::Call { name, target, args } => self.call(expr.at, name, target.as_deref(), args),
            Kind::List(items) => self.list(items),
            Kind::Map(entries) => self.map(entries),
            Kind::Object { name, fields } => self.object(expr.at, name, fields),
            Kind::Comprehension(fold) => self.comprehension(expr.at, fold),
            Kind::OptMap { target, name, body, flat } => self.opt_map(target, name, body, *flat),
        }
    }

    fn with<T>(&mut self, locals: Vec<(String, NodeInfo)>, body: impl FnOnce(&mut Self) -> T) -> T {
        let before = self.locals.len();
        self.locals.extend(locals);
        let result = body(self);
        self.locals.truncate(before);
        result
    }

    /// Returns the type of the first variable, the root of all field paths.
    fn root(&self) -> Option<&'e Ty> {
        self.env.variables.first().map(|(_, ty)| ty)
    }

    /// A type name is estimated to be as large as the root object.
    fn type_name(&self) -> NodeInfo {
        NodeInfo::at(Ty::Type, 1, Origin::Computed.step(Step::Number, self.root()), None)
    }

    fn ident(&mut self, at: usize, name: &str) -> NodeInfo {
        if let Some((_, local)) = self.locals.iter().rev().find(|(local, _)| local == name) {
            return NodeInfo { cost: 1, ..local.clone() };
        }
        if let Some((_, ty)) = self.env.variables.iter().find(|(schema_type, _)| schema_type == name) {
            if !self.used.iter().any(|used| used == name) {
                self.used.push(name.to_owned());
            }
            return NodeInfo::at(ty.clone(), 1, Origin::At(inner_of(ty.clone())), None);
        }
        if names::TYPES.contains(&name) {
            return self.type_name();
        }
        NodeInfo::new(self.issue(at, format!("undeclared reference to '{name}' (in container '')")), 1, None)
    }

    fn select(&mut self, expr: &Expr, operand: &Expr, field: &str, optional: bool) -> NodeInfo {
        if names::TYPES.iter().any(|name| parse::is_named(expr, name)) {
            return self.type_name();
        }
        let operand = self.expr(operand);
        let (ty, was_optional) = match &operand.ty {
            Ty::Optional(inner) => (inner.as_ref().clone(), true),
            other => (other.clone(), false),
        };
        let ty = self.field(expr.at, &ty, field);
        let ty = if optional || was_optional { Ty::Optional(Arc::new(ty)) } else { ty };
        if optional {
            return NodeInfo::new(ty, operand.cost.saturating_add(1), None);
        }
        let has_cost = matches!(operand.ty, Ty::Map(..) | Ty::Object(_) | Ty::Param(_));
        let origin = operand.origin.step(Step::Field(field), self.root());
        NodeInfo::at(ty, operand.cost.saturating_add(u64::from(has_cost)), origin, None)
    }

    fn field(&mut self, at: usize, ty: &Ty, field: &str) -> Ty {
        match ty {
            Ty::Dyn | Ty::IntOrString(_) | Ty::Param(_) => Ty::Dyn,
            Ty::Map(_, value, _) => value.as_ref().clone(),
            Ty::Object(object) => match object.field(&names::unescape(field)) {
                Some(ty) => ty,
                None => self.issue(at, format!("undefined field '{field}'")),
            },
            other => self.issue(at, format!("type '{other}' does not support field selection")),
        }
    }

    fn index(&mut self, at: usize, operand: &Expr, index: &Expr, optional: bool) -> NodeInfo {
        let operand = self.expr(operand);
        let index = self.expr(index);
        let (inner, was_optional) = match &operand.ty {
            Ty::Optional(inner) => (inner.as_ref().clone(), true),
            other => (other.clone(), false),
        };
        let cost = operand.cost.saturating_add(index.cost).saturating_add(1);
        // Objects can be indexed by name if their type is dynamic.
        let result = self.overload(at, "_[_]", false, &[NodeInfo { ty: inner, ..operand.clone() }, index]).0;
        if optional || was_optional {
            return NodeInfo::new(Ty::Optional(Arc::new(result)), cost, None);
        }
        match operand.element {
            Some(element) => NodeInfo::new(result, cost, Some(element)),
            None => NodeInfo::at(result, cost, operand.origin.step(Step::Element, self.root()), None),
        }
    }

    /// Validates a literal argument of a function that parses it at compile time.
    fn is_valid_argument(&mut self, name: &str, text: &str) -> bool {
        match name {
            "duration" => parse_duration(text).is_some(),
            "timestamp" => text.parse::<jiff::Timestamp>().is_ok(),
            "matches" | "find" | "findAll" if !self.patterns.contains_key(text) => {
                match strings::regex(text, &self.env.patterns) {
                    Ok(regex) => self.patterns.insert(text.to_owned(), regex).is_none(),
                    Err(_) => false,
                }
            }
            _ => true,
        }
    }

    fn call(&mut self, at: usize, name: &str, target: Option<&Expr>, args: &[Expr]) -> NodeInfo {
        self.formats += u32::from(name == "format");
        let parts: Vec<NodeInfo> = target.into_iter().chain(args).map(|arg| self.expr(arg)).collect();
        self.formats -= u32::from(name == "format");
        let is_global_match = target.is_none() && name == "matches";
        if let Some(Expr { at, kind: Kind::Literal(Literal::String(text)) }) = args.get(usize::from(is_global_match))
            && !self.is_valid_argument(name, text)
        {
            self.literals.push(Issue { at: *at, text: format!("invalid {name} argument") });
        }
        if matches!(name, "_&&_" | "_||_") {
            for (arg, part) in args.iter().zip(&parts) {
                self.expect_bool(arg.at, &part.ty);
            }
            return NodeInfo::new(Ty::Bool, parts.iter().map(|part| part.cost).fold(0, u64::saturating_add), None);
        }
        let (ty, (cost, size)) = self.overload(at, name, target.is_some(), &parts);
        let costs = parts.iter().map(|part| part.cost);
        let total = match (name, parts.as_slice()) {
            ("_?_:_", [condition, then, otherwise]) => condition.cost.saturating_add(then.cost.max(otherwise.cost)),
            _ => costs.fold(0, u64::saturating_add),
        };
        let element = match (name, parts.as_slice()) {
            ("_+_", [left, right]) | ("_?_:_", [_, left, right]) => {
                left.element.zip(right.element).map(|(left, right)| left.union(right))
            }
            ("dyn", [arg]) => arg.element,
            _ => None,
        };
        let size = if name == "dyn" { parts.first().and_then(|arg| arg.size) } else { size };
        NodeInfo::new(ty, total.saturating_add(cost), size).with_element_size(element)
    }

    fn expect_bool(&mut self, at: usize, ty: &Ty) {
        if !Bindings::default().is_assignable(&Ty::Bool, ty) {
            self.issue(at, format!("expected type 'bool' but found '{ty}'"));
        }
    }

    /// Returns the common type of a literal's elements, given with their offsets, and reports mixed types.
    fn common_type(&mut self, types: Vec<(usize, Ty)>) -> Ty {
        let mut types = types.into_iter();
        let Some((_, first)) = types.next() else { return Ty::Param('?') };
        let formatted = first.to_string();
        let Some((at, other)) = types.find(|(_, ty)| !Bindings::default().is_assignable(&first, ty)) else {
            return first;
        };
        if self.formats == 0 {
            let text = format!("expected type '{formatted}' but found '{other}'");
            self.literals.push(Issue { at, text });
        }
        Ty::Dyn
    }

    /// Resolves a call's overloads. Returns its result type and its maximum cost.
    fn overload(&mut self, at: usize, name: &str, member: bool, parts: &[NodeInfo]) -> (Ty, Estimate) {
        if name == PATCHES_ONLY && self.env.objects.is_none() {
            return (self.issue(at, "undeclared reference to 'jsonpatch' (in container '')".to_owned()), (0, None));
        }
        let all = sig::overloads(name);
        if all.is_empty() || (LISTS_EXTENSION.contains(&name) && !self.env.version.has(Gate::CelListsExtension)) {
            let text = format!("undeclared reference to '{name}' (in container '')");
            return (self.issue(at, text), (0, None));
        }
        let mut results: Vec<Ty> = Vec::new();
        let mut estimate: Estimate = (0, None);
        for overload in all.iter().filter(|o| o.member == member && o.args.len() == parts.len()) {
            let mut bindings = Bindings::default();
            if overload.args.iter().zip(parts).all(|(expected, actual)| bindings.is_assignable(expected, &actual.ty)) {
                results.push(bindings.apply(&overload.result));
                let (cost, size) = estimate::call(name, member, &overload.args, parts);
                let size = estimate.1.zip(size).map(|(one, other)| one.union(other)).or(estimate.1).or(size);
                estimate = (estimate.0.max(cost), size);
            }
        }
        let ty = match results.len() {
            0 => {
                let formatted: Vec<String> = parts.iter().map(|part| part.ty.to_string()).collect();
                let applied = match (member, formatted.split_first()) {
                    (true, Some((target, args))) => format!("{target}.({})", args.join(", ")),
                    _ => format!("({})", formatted.join(", ")),
                };
                self.issue(at, format!("found no matching overload for '{name}' applied to '{applied}'"))
            }
            1 => results.swap_remove(0),
            _ => {
                let first = results[0].to_string();
                if results.iter().all(|ty| ty.to_string() == first) { results.swap_remove(0) } else { Ty::Dyn }
            }
        };
        (ty, estimate)
    }

    fn list(&mut self, items: &[(Expr, bool)]) -> NodeInfo {
        let mut types = Vec::new();
        let mut total = cost::LIST;
        let mut element: Option<SizeRange> = None;
        for (item, optional) in items {
            let part = self.expr(item);
            total = total.saturating_add(part.cost);
            element = Some(element.map_or(part.size_range(), |schema_type| schema_type.union(part.size_range())));
            types.push((item.at, if *optional { inner_of(part.ty) } else { part.ty }));
        }
        let count = items.len() as u64;
        let ty = Ty::list(self.common_type(types), count);
        NodeInfo::new(ty, total, Some(SizeRange::exactly(count)))
            .with_element_size(element.or(Some(SizeRange::exactly(0))))
    }

    fn map(&mut self, entries: &[(Expr, Expr, bool)]) -> NodeInfo {
        let mut keys = Vec::new();
        let mut values = Vec::new();
        let mut total = cost::MAP;
        let mut element: Option<SizeRange> = None;
        for (key, value, optional) in entries {
            let key_at = key.at;
            let value_at = value.at;
            let (key, value) = (self.expr(key), self.expr(value));
            total = total.saturating_add(key.cost).saturating_add(value.cost);
            element = Some(element.map_or(value.size_range(), |schema_type| schema_type.union(value.size_range())));
            keys.push((key_at, key.ty));
            values.push((value_at, if *optional { inner_of(value.ty) } else { value.ty }));
        }
        let count = entries.len() as u64;
        let ty = Ty::map(self.common_type(keys), self.common_type(values), count);
        NodeInfo::new(ty, total, Some(SizeRange::exactly(count)))
            .with_element_size(element.or(Some(SizeRange::exactly(0))))
    }

    fn object(&mut self, at: usize, name: &str, fields: &[(String, Expr, bool)]) -> NodeInfo {
        let schema_type = self.env.objects.as_ref().and_then(|objects| objects(name));
        let mut total = cost::OBJECT;
        for (field, value, optional) in fields {
            let part = self.expr(value);
            total = total.saturating_add(part.cost);
            let actual = if *optional { inner_of(part.ty) } else { part.ty };
            let Some(object) = &schema_type else { continue };
            match object.field(&names::unescape(field)) {
                None => {
                    self.issue(value.at, format!("undefined field '{field}'"));
                }
                Some(expected) => {
                    if !Bindings::default().is_assignable(&expected, &actual) {
                        let text =
                            format!("expected type of field '{field}' is '{expected}' but provided type is '{actual}'");
                        self.issue(value.at, text);
                    }
                }
            }
        }
        let ty = match schema_type {
            Some(object) => Ty::Object(object),
            None => self.issue(at, format!("undeclared reference to '{name}' (in container '')")),
        };
        NodeInfo::new(ty, total, None)
    }

    /// Returns the iteration variables of a comprehension.
    fn locals(&mut self, comprehension: &Comprehension, range: &NodeInfo) -> Vec<(String, NodeInfo)> {
        let (first, second) = match &range.ty {
            Ty::List(item, ..) if comprehension.second.is_some() => (Ty::Int, item.as_ref().clone()),
            Ty::List(item, ..) => (item.as_ref().clone(), Ty::Dyn),
            Ty::Map(key, value, _) => (key.as_ref().clone(), value.as_ref().clone()),
            Ty::Dyn | Ty::IntOrString(_) | Ty::Param(_) => (Ty::Dyn, Ty::Dyn),
            other => {
                let text = format!(
                    "expression of type '{other}' cannot be range of a comprehension (must be list, map, or dynamic)"
                );
                (self.issue(comprehension.range.at, text), Ty::Dyn)
            }
        };
        let step = match (&range.ty, &comprehension.second) {
            (Ty::List(..), Some(_)) => Step::Number,
            (Ty::List(..), None) => Step::Element,
            _ => Step::Key,
        };
        let variable =
            |ty: Ty, step: Step<'_>| NodeInfo::at(ty, 0, range.origin.step(step, self.root()), range.element);
        let mut locals = vec![(comprehension.first.clone(), variable(first, step))];
        locals.extend(comprehension.second.clone().map(|name| (name, variable(second, Step::Element))));
        locals
    }

    fn comprehension(&mut self, at: usize, comprehension: &Comprehension) -> NodeInfo {
        if matches!(comprehension.kind, ComprehensionKind::SortBy) && !self.env.version.has(Gate::CelListsExtension) {
            self.issue(at, "undeclared reference to 'sortBy' (in container '')".to_owned());
        }

        let range = self.expr(&comprehension.range);
        let locals = self.locals(comprehension, &range);
        let first = locals[0].1.clone();
        let (condition, transform) = self.with(locals, |checker| {
            let condition = comprehension.condition.as_ref().map(|condition| (condition.at, checker.expr(condition)));
            (condition, comprehension.transform.as_ref().map(|transform| checker.expr(transform)))
        });
        let (taken, skipped) = cost::iteration(comprehension.kind);
        let mut iteration_cost =
            taken.saturating_add(transform.as_ref().map_or(0, |transform| transform.cost)).max(skipped);
        let transformed = transform.as_ref().map_or(Ty::Dyn, |transform| transform.ty.clone());
        if let Some((condition_at, condition)) = condition {
            iteration_cost = iteration_cost.saturating_add(condition.cost);
            match comprehension.kind {
                ComprehensionKind::All | ComprehensionKind::Exists => self.expect_bool(condition_at, &condition.ty),
                // The other macros expand to a conditional, and report its type errors.
                kind => {
                    let result_type = match kind {
                        ComprehensionKind::ExistsOne => Ty::Int,
                        ComprehensionKind::Filter => Ty::list(first.ty.clone(), REQUEST_BYTES_MAX),
                        _ => Ty::list(transformed.clone(), REQUEST_BYTES_MAX),
                    };
                    let choice = [condition.ty, result_type.clone(), result_type].map(|ty| NodeInfo::new(ty, 0, None));
                    self.overload(at, "_?_:_", false, &choice);
                }
            }
        }
        let count = range.size_range();
        let max = REQUEST_BYTES_MAX;
        let loop_cost = iteration_cost.saturating_mul(count.max);
        let element = transform.as_ref().map_or(first.size, |transform| transform.size).map(|size| size.max);
        let (start, ty) = match comprehension.kind {
            ComprehensionKind::All | ComprehensionKind::Exists | ComprehensionKind::ExistsOne => (0, Ty::Bool),
            ComprehensionKind::Filter => match &range.ty {
                Ty::Map(key, _, _) => (cost::LIST, Ty::List(Arc::clone(key), max, None)),
                other => (cost::LIST, other.clone()),
            },
            ComprehensionKind::SortBy => return sorted_by(&range, loop_cost, transformed),
            ComprehensionKind::Map | ComprehensionKind::TransformList => (cost::LIST, Ty::list(transformed, max)),
            ComprehensionKind::TransformMap => (cost::MAP, Ty::map(first.ty, transformed, max)),
            ComprehensionKind::TransformMapEntry => (cost::MAP, Ty::map(Ty::Dyn, Ty::Dyn, max)),
        };
        let base_cost = range.cost.saturating_add(start + cost::result(comprehension.kind));
        let size = (start > 0).then_some(count);
        let element = if start == cost::LIST { Some(SizeRange::up_to(element.unwrap_or(u64::MAX))) } else { None };
        NodeInfo::new(ty, base_cost.saturating_add(loop_cost), size).with_element_size(element)
    }

    /// Checks `target.optMap(name, body)`, whose expansion evaluates the target twice.
    fn opt_map(&mut self, target: &Expr, name: &str, body: &Expr, flat: bool) -> NodeInfo {
        let target = self.expr(target);
        let inner = match &target.ty {
            Ty::Optional(inner) => inner.as_ref().clone(),
            _ => Ty::Dyn,
        };
        let variable = (name.to_owned(), NodeInfo::new(inner, 0, None));
        let body = self.with(vec![variable], |checker| checker.expr(body));
        let bound = (cost::LIST + 1).saturating_add(target.cost).saturating_add(body.cost);
        let (ty, then) =
            if flat { (body.ty, bound) } else { (Ty::Optional(Arc::new(body.ty)), bound.saturating_add(1)) };
        NodeInfo::new(ty, target.cost.saturating_add(1).saturating_add(then), Some(SizeRange::UNKNOWN))
    }
}

/// Estimates `sortBy`, which sorts a list by computed keys.
fn sorted_by(range: &NodeInfo, loop_cost: u64, keys: Ty) -> NodeInfo {
    // The expansion binds the list to a name, and uses it both for the keys and for sorting.
    let bound = range.cost.saturating_add(cost::LIST + 1);
    let keys = NodeInfo::new(Ty::list(keys, 0), loop_cost.saturating_add(cost::LIST + 2), range.size);
    let (cost, size) = estimate::sort(&keys);
    NodeInfo::new(range.ty.clone(), bound.saturating_add(keys.cost).saturating_add(cost), size)
}

fn literal(literal: &Literal) -> NodeInfo {
    let (ty, size) = match literal {
        Literal::Null => (Ty::Null, 1),
        Literal::Bool(_) => (Ty::Bool, 1),
        Literal::Int(_) => (Ty::Int, 1),
        Literal::Uint(_) => (Ty::Uint, 1),
        Literal::Double(_) => (Ty::Double, 1),
        Literal::String(text) => (Ty::text(), text.chars().count() as u64),
        Literal::Bytes(bytes) => (Ty::Bytes(REQUEST_BYTES_MAX), bytes.len() as u64),
    };
    let number = if let Literal::Int(number) = literal { Some(*number) } else { None };
    NodeInfo { number, ..NodeInfo::new(ty, 0, Some(SizeRange::exactly(size))) }
}

fn inner_of(ty: Ty) -> Ty {
    match ty {
        Ty::Optional(inner) => inner.as_ref().clone(),
        other => other,
    }
}
