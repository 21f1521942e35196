//! The evaluator.

use std::sync::Arc;

use coracle_api_meta::regexp::SizeBudget;
use regex::Regex;

use crate::{
    CALL_COST_MAX, REQUEST_COST_MAX,
    ast::{Comprehension, ComprehensionKind, Expr, Kind, Literal},
    check::Patterns,
    cost::{self, WorkBudget},
    error::EvalError,
    functions, names, parse, strings,
    text::Text,
    val::{Result, Val, ValueIter},
};

/// Maximum evaluation depth, including variables. A single expression cannot reach it.
const DEPTH_MAX: usize = 500;
/// The stack that evaluating a variable uses besides its expression, in levels.
const VARIABLE_LEVELS: usize = 4;

/// Tracks the cost budget and the recursion depth of an evaluation.
#[derive(Debug, Clone, Copy)]
pub struct Meter {
    left: u64,
    spent: u64,
    depth: usize,
    deepest: usize,
}

impl Meter {
    /// Creates a meter that fails the evaluation once more than `max` cost units are spent.
    #[must_use]
    pub fn new(max: u64) -> Self {
        Self { left: max, spent: 0, depth: 0, deepest: 0 }
    }

    /// Returns the cost units used so far.
    #[must_use]
    pub fn spent(&self) -> u64 {
        self.spent
    }

    /// Charges `cost`, and fails if the budget is exceeded.
    pub fn charge(&mut self, cost: u64) -> std::result::Result<(), EvalError> {
        // An excessive charge uses up the whole budget.
        let paid = cost.min(self.left);
        self.left -= paid;
        self.spent += paid;
        if paid == cost { Ok(()) } else { Err(EvalError::Cost) }
    }

    fn nested<T>(
        &mut self,
        levels: usize,
        body: impl FnOnce(&mut Self) -> std::result::Result<T, EvalError>,
    ) -> std::result::Result<T, EvalError> {
        self.enter(levels)?;
        let result = body(self);
        self.depth -= levels;
        result
    }

    fn enter(&mut self, levels: usize) -> std::result::Result<(), EvalError> {
        if self.depth + levels > DEPTH_MAX {
            return Err(EvalError::other("expression recursion limit exceeded"));
        }
        self.depth += levels;
        self.deepest = self.deepest.max(self.depth);
        Ok(())
    }

    /// Evaluates a variable, and returns its result and depth. Each variable has its own per-call cost limit, separate
    /// from the referring expression's, until their total exceeds the request limit.
    pub fn variable<T>(
        &mut self,
        evaluate: impl FnOnce(&mut Self) -> std::result::Result<T, EvalError>,
    ) -> (std::result::Result<T, EvalError>, usize) {
        let before = std::mem::replace(&mut self.deepest, self.depth);
        let rest = (REQUEST_COST_MAX + 1).saturating_sub(self.spent);
        let left = std::mem::replace(&mut self.left, rest.min(CALL_COST_MAX));
        let result = self.nested(VARIABLE_LEVELS, evaluate);
        self.left = left;
        let levels = self.deepest - self.depth;
        self.deepest = self.deepest.max(before);
        (result, levels)
    }

    /// Accounts for the depth of a cached variable when it is reused. A value can be as deep as the expression that
    /// built it.
    pub fn reuse_variable(&mut self, levels: usize) -> std::result::Result<(), EvalError> {
        self.nested(levels, |_| Ok(()))
    }
}

pub(crate) fn eval<'a>(
    expr: &Expr,
    patterns: &Patterns,
    variables: &[(&str, Val<'a>)],
    meter: &mut Meter,
) -> Result<Val<'a>> {
    Evaluator { patterns, last_pattern: None, variables, locals: Vec::new(), meter }.expr(expr)
}

struct Evaluator<'v, 'e, 'a> {
    patterns: &'v Patterns,
    /// The last dynamically compiled pattern. Comprehensions use the same one repeatedly.
    last_pattern: Option<(String, Regex)>,
    variables: &'v [(&'v str, Val<'a>)],
    /// Each with its evaluation depth; see [`Meter::reuse_variable`].
    locals: Vec<(&'e str, Val<'a>, usize)>,
    meter: &'v mut Meter,
}

impl<'e, 'a> Evaluator<'_, 'e, 'a> {
    fn expr(&mut self, expr: &'e Expr) -> Result<Val<'a>> {
        self.meter.enter(1)?;
        let value = self.value(expr);
        self.meter.depth -= 1;
        value
    }

    /// Evaluates an expression, and returns its value and depth.
    fn eval_with_depth(&mut self, expr: &'e Expr) -> Result<(Val<'a>, usize)> {
        let before = std::mem::replace(&mut self.meter.deepest, self.meter.depth);
        let value = self.expr(expr);
        let levels = self.meter.deepest - self.meter.depth;
        self.meter.deepest = self.meter.deepest.max(before);
        Ok((value?, levels))
    }

    fn value(&mut self, expr: &'e Expr) -> Result<Val<'a>> {
        match &expr.kind {
            Kind::Literal(literal) => Ok(literal_value(literal)),
            Kind::Ident(name) => self.ident(name),
            Kind::Select { operand, field, optional } => self.select(expr, operand, field, *optional),
            Kind::Has { operand, field } => {
                let operand = self.expr(operand)?;
                self.has(&operand, field)
            }
            Kind::Index { operand, index, optional } => self.index(operand, index, *optional),
            Kind::Call { name, target, args } => self.call(name, target.as_deref(), args),
            Kind::List(items) => self.list(items),
            Kind::Map(entries) => self.map(entries),
            Kind::Object { name, fields } => self.object(name, fields),
            Kind::Comprehension(fold) => self.comprehension(fold),
            Kind::OptMap { target, name, body, flat } => match self.eval_with_depth(target)? {
                (Val::Optional(None), _) => Ok(Val::Optional(None)),
                (Val::Optional(Some(inner)), levels) => {
                    let value = self.with([(name.as_str(), *inner, levels)], |evaluator| evaluator.expr(body))?;
                    Ok(if *flat { value } else { Val::some(value) })
                }
                _ => Err(EvalError::Overload),
            },
        }
    }

    fn with<T>(
        &mut self,
        locals: impl IntoIterator<Item = (&'e str, Val<'a>, usize)>,
        body: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let before = self.locals.len();
        self.locals.extend(locals);
        let result = body(self);
        self.locals.truncate(before);
        result
    }

    fn ident(&mut self, name: &str) -> Result<Val<'a>> {
        let local =
            self.locals.iter().rev().find(|(local, ..)| *local == name).map(|(_, value, levels)| (value, *levels));
        let global = || self.variables.iter().find(|(existing, _)| *existing == name).map(|(_, value)| (value, 0));
        if let Some((value, levels)) = local.or_else(global) {
            self.meter.reuse_variable(levels)?;
            self.meter.charge(1)?;
            return Ok(value.clone());
        }
        if names::TYPES.contains(&name) {
            return Ok(Val::Type(name.to_owned()));
        }
        Err(EvalError::NoAttribute(name.to_owned()))
    }

    fn select(&mut self, expr: &'e Expr, operand: &'e Expr, field: &str, optional: bool) -> Result<Val<'a>> {
        if let Some(name) = names::TYPES.iter().find(|name| parse::is_named(expr, name)) {
            return Ok(Val::Type((*name).to_owned()));
        }
        self.meter.charge(1)?;
        match self.expr(operand)? {
            Val::Optional(None) => Ok(Val::Optional(None)),
            Val::Optional(Some(inner)) => Ok(Val::Optional(self.optional_field(&inner, field)?.map(Box::new))),
            value if optional => Ok(Val::Optional(self.optional_field(&value, field)?.map(Box::new))),
            value => self.field(&value, field),
        }
    }

    fn field(&mut self, value: &Val<'a>, field: &str) -> Result<Val<'a>> {
        match value {
            Val::Host(host) => host.field(field, self.meter),
            value => {
                let found = value.field(field).ok_or_else(|| EvalError::NoKey(field.to_owned()))?;
                self.meter.charge(cost::allocated_bytes(&found))?;
                Ok(found)
            }
        }
    }

    /// Returns the field, or `None` if it is absent.
    fn optional_field(&mut self, value: &Val<'a>, field: &str) -> Result<Option<Val<'a>>> {
        match self.field(value, field) {
            Ok(value) => Ok(Some(value)),
            Err(EvalError::Cost) => Err(EvalError::Cost),
            Err(_) => Ok(None),
        }
    }

    fn has(&mut self, operand: &Val<'a>, field: &str) -> Result<Val<'a>> {
        let operand = match operand {
            Val::Optional(None) => return Ok(Val::Bool(false)),
            Val::Optional(Some(inner)) => inner,
            other => other,
        };
        // Such as `oldObject` of a create, which is null. Source: cel-go `refQualify`.
        if !(operand.is_map() || matches!(operand, Val::Host(_))) {
            return if matches!(operand, Val::Null) { Ok(Val::Bool(false)) } else { Err(EvalError::Overload) };
        }
        Ok(Val::Bool(self.optional_field(operand, field)?.is_some()))
    }

    fn index(&mut self, operand: &'e Expr, index: &'e Expr, optional: bool) -> Result<Val<'a>> {
        self.meter.charge(1)?;
        let operand = self.expr(operand)?;
        let index = self.expr(index)?;
        let (operand, optional) = match operand {
            Val::Optional(None) => return Ok(Val::Optional(None)),
            Val::Optional(Some(inner)) => (*inner, true),
            other => (other, optional),
        };
        let found = element(&operand, &index);
        self.meter.charge(found.as_ref().map_or(0, cost::allocated_bytes))?;
        if !optional {
            return found;
        }
        match found {
            Ok(value) => Ok(Val::some(value)),
            Err(EvalError::Index(_) | EvalError::NoKey(_)) => Ok(Val::Optional(None)),
            Err(error) => Err(error),
        }
    }

    fn call(&mut self, name: &str, target: Option<&'e Expr>, args: &'e [Expr]) -> Result<Val<'a>> {
        match (name, args) {
            ("_&&_", [left, right]) => return self.logical(left, right, false),
            ("_||_", [left, right]) => return self.logical(left, right, true),
            ("_?_:_", [condition, then, otherwise]) => {
                let chosen = if self.expr(condition)?.as_bool()? { then } else { otherwise };
                return self.expr(chosen);
            }
            ("or" | "orValue", [other]) if target.is_some() => {
                if let Some(target) = target {
                    let value = self.expr(target)?;
                    return match value {
                        Val::Optional(None) => self.expr(other),
                        Val::Optional(Some(inner)) if name == "orValue" => Ok(*inner),
                        value => Ok(value),
                    };
                }
            }
            _ => {}
        }
        let mut values = Vec::with_capacity(args.len() + 1);
        for arg in target.into_iter().chain(args) {
            values.push(self.expr(arg)?);
        }
        let paid = if is_constant_folded(name, args) { 0 } else { cost::call(name, &values) };
        self.meter.charge(paid)?;
        if let Some(Val::Host(host)) = values.first() {
            let host = host.clone();
            return host.call(name, &values[1..], self.meter);
        }
        if let ("matches" | "find" | "findAll", [Val::Str(text), Val::Str(pattern), rest @ ..]) = (name, &*values) {
            let regex = match self.patterns.get(pattern.as_ref()) {
                Some(regex) => regex,
                None => self.compile_pattern(pattern)?,
            };
            let found = strings::search(name, text, regex, rest)?;
            self.meter.charge(cost::allocated_items(&found, paid))?;
            return Ok(found);
        }
        let work = WorkBudget::for_cost(self.meter.left);
        let result = functions::call(name, target.is_some(), &values, &work);
        let allocated =
            result.as_ref().map_or(0, |value| cost::allocated_bytes(value) + cost::allocated_items(value, paid));
        self.meter.charge(work.cost() + allocated)?;
        if matches!(result, Err(EvalError::Cost)) {
            self.meter.charge(u64::MAX)?;
        }
        result
    }

    /// Compiles a pattern that is not a literal.
    fn compile_pattern(&mut self, pattern: &str) -> Result<&Regex> {
        let (_, regex) = match self.last_pattern.take().filter(|(existing, _)| existing == pattern) {
            Some(existing) => self.last_pattern.insert(existing),
            None => {
                let budget = SizeBudget::default();
                let regex = strings::regex(pattern, &budget);
                self.meter.charge(cost::pattern(budget.used_bytes()))?;
                self.last_pattern.insert((pattern.to_owned(), regex?))
            }
        };
        Ok(regex)
    }

    /// Evaluates `&&` or `||`. Either operand can decide the result, even if the other fails.
    fn logical(&mut self, left: &'e Expr, right: &'e Expr, short_circuit: bool) -> Result<Val<'a>> {
        let side = |evaluator: &mut Self, expr| evaluator.expr(expr).and_then(|value| value.as_bool());
        let left = side(self, left);
        if left == Ok(short_circuit) || left == Err(EvalError::Cost) {
            return left.map(Val::Bool);
        }
        let right = side(self, right);
        if right == Ok(short_circuit) || right == Err(EvalError::Cost) {
            return right.map(Val::Bool);
        }
        left.and(right).map(Val::Bool)
    }

    fn list(&mut self, items: &'e [(Expr, bool)]) -> Result<Val<'a>> {
        if !items.iter().all(|(item, optional)| !optional && item.is_constant()) {
            self.meter.charge(cost::LIST)?;
        }
        let mut out = Vec::with_capacity(items.len());
        for (item, optional) in items {
            match (self.expr(item)?, optional) {
                (Val::Optional(inner), true) => out.extend(inner.map(|inner| *inner)),
                (value, _) => out.push(value),
            }
        }
        Ok(Val::list(out))
    }

    fn map(&mut self, entries: &'e [(Expr, Expr, bool)]) -> Result<Val<'a>> {
        if !entries.iter().all(|(key, value, optional)| !optional && key.is_constant() && value.is_constant()) {
            self.meter.charge(cost::MAP)?;
        }
        let mut out: Vec<(Val<'a>, Val<'a>)> = Vec::with_capacity(entries.len());
        for (key, value, optional) in entries {
            let key = self.expr(key)?;
            if out.iter().any(|(existing, _)| existing.is_same_key(&key)) {
                return Err(EvalError::other(format!("Failed with repeated key: {}", functions::display(&key))));
            }
            match (self.expr(value)?, optional) {
                (Val::Optional(inner), true) => out.extend(inner.map(|inner| (key, *inner))),
                (value, _) => out.push((key, value)),
            }
        }
        Ok(Val::Map(Arc::new(out)))
    }

    fn object(&mut self, name: &str, fields: &'e [(String, Expr, bool)]) -> Result<Val<'a>> {
        self.meter.charge(cost::OBJECT)?;
        let mut out = Vec::with_capacity(fields.len());
        for (field, value, optional) in fields {
            let field = names::unescape(field);
            match (self.expr(value)?, optional) {
                (Val::Optional(inner), true) => out.extend(inner.map(|inner| (field, *inner))),
                (value, _) => out.push((field, value)),
            }
        }
        Ok(Val::Object(Arc::new((name.to_owned(), out))))
    }

    /// Evaluates the condition and the transform for one element.
    fn iterate(
        &mut self,
        comprehension: &'e Comprehension,
        first: &Val<'a>,
        second: &Val<'a>,
        levels: usize,
    ) -> Result<Iteration<'a>> {
        let (taken, skipped) = cost::iteration(comprehension.kind);
        self.meter.charge(cost::allocated_bytes(first) + cost::allocated_bytes(second))?;
        let second = comprehension.second.as_deref().map(|name| (name, second.clone(), levels));
        let locals = std::iter::once((comprehension.first.as_str(), first.clone(), levels)).chain(second);
        self.with(locals, |evaluator| {
            let passed = match &comprehension.condition {
                Some(condition) => evaluator.expr(condition)?.as_bool()?,
                None => true,
            };
            evaluator.meter.charge(if passed { taken } else { skipped })?;
            let transformed = match &comprehension.transform {
                Some(transform) if passed => Some(evaluator.expr(transform)?),
                _ => None,
            };
            Ok((passed, transformed))
        })
    }

    fn comprehension(&mut self, comprehension: &'e Comprehension) -> Result<Val<'a>> {
        let (range, levels) = self.eval_with_depth(&comprehension.range)?;
        let pairs = pairs(&range, comprehension.second.is_some()).ok_or(EvalError::Overload)?;
        self.meter.charge(cost::result(comprehension.kind))?;
        match comprehension.kind {
            ComprehensionKind::All => self.quantify(comprehension, pairs, levels, false),
            ComprehensionKind::Exists => self.quantify(comprehension, pairs, levels, true),
            _ => self.collect(comprehension, pairs, levels),
        }
    }

    /// Evaluates `all` or `exists`. Any element can decide the result, even if others fail.
    fn quantify(
        &mut self,
        comprehension: &'e Comprehension,
        pairs: Pairs<'_, 'a>,
        levels: usize,
        short_circuit: bool,
    ) -> Result<Val<'a>> {
        let mut failed = None;
        for (first, second) in pairs {
            match self.iterate(comprehension, &first, &second, levels) {
                Ok((passed, _)) if passed == short_circuit => return Ok(Val::Bool(short_circuit)),
                Ok(_) => {}
                Err(EvalError::Cost) => return Err(EvalError::Cost),
                Err(error) => failed = Some(error),
            }
        }
        failed.map_or(Ok(Val::Bool(!short_circuit)), Err)
    }

    fn collect(&mut self, comprehension: &'e Comprehension, pairs: Pairs<'_, 'a>, levels: usize) -> Result<Val<'a>> {
        let mut count = 0;
        let mut items = Vec::new();
        let mut entries = Vec::new();
        for (first, second) in pairs {
            let (passed, transformed) = self.iterate(comprehension, &first, &second, levels)?;
            if !passed {
                continue;
            }
            count += 1;
            match (comprehension.kind, transformed) {
                (ComprehensionKind::Filter, _) => items.push(first),
                (ComprehensionKind::TransformMap | ComprehensionKind::SortBy, Some(value)) => {
                    entries.push((first, value))
                }
                (ComprehensionKind::TransformMapEntry, Some(value)) => {
                    entries.extend(value.entries().unwrap_or_default())
                }
                (_, Some(value)) => items.push(value),
                (_, None) => {}
            }
        }
        Ok(match comprehension.kind {
            ComprehensionKind::ExistsOne => Val::Bool(count == 1),
            ComprehensionKind::SortBy => {
                let order = functions::order(&entries.iter().map(|(_, key)| key).collect::<Vec<_>>())?;
                entries.sort_by(|(_, a), (_, b)| order(a, b));
                Val::list(entries.into_iter().map(|(item, _)| item).collect())
            }
            ComprehensionKind::TransformMap | ComprehensionKind::TransformMapEntry => Val::Map(Arc::new(entries)),
            _ => Val::list(items),
        })
    }
}

/// Returns whether upstream optimizes the call at compile time, which makes it free: conversions of constants, and
/// membership in a constant list.
fn is_constant_folded(name: &str, args: &[Expr]) -> bool {
    match (name, args) {
        ("bool" | "bytes" | "double" | "duration" | "int" | "string" | "timestamp" | "uint", [arg]) => {
            arg.is_constant()
        }
        ("@in", [_, list]) => matches!(list.kind, Kind::List(_)) && list.is_constant(),
        _ => false,
    }
}

type Iteration<'a> = (bool, Option<Val<'a>>);
type Pairs<'r, 'a> = ValueIter<'r, (Val<'a>, Val<'a>)>;

/// Iterates over items or keys; with two variables, over indices and items or keys and values. The iterator is lazy,
/// because a comprehension can be nested and can stop at its first element.
fn pairs<'r, 'a>(range: &'r Val<'a>, two: bool) -> Option<Pairs<'r, 'a>> {
    if let Some(items) = range.iter_items() {
        let pair = move |(index, item): (usize, Val<'a>)| {
            if two { (Val::Int(i64::try_from(index).unwrap_or(i64::MAX)), item) } else { (item, Val::Null) }
        };
        return Some(Box::new(items.enumerate().map(pair)));
    }
    range.iter_entries()
}

fn element<'a>(operand: &Val<'a>, index: &Val<'a>) -> Result<Val<'a>> {
    if operand.is_list() {
        let at = match index {
            Val::Int(at) => *at,
            Val::Uint(at) => i64::try_from(*at).map_err(|_| EvalError::Overload)?,
            #[allow(clippy::cast_possible_truncation)]
            Val::Double(at) if at.fract() == 0.0 => *at as i64,
            _ => return Err(EvalError::Overload),
        };
        return usize::try_from(at).ok().and_then(|at| operand.item(at)).ok_or(EvalError::Index(at));
    }
    if let (Val::Json(..) | Val::MapOfMaps(_), Val::Str(key)) = (operand, index) {
        return operand.field(key).ok_or_else(|| EvalError::NoKey(key.to_string()));
    }
    let mut entries = operand.iter_entries().ok_or(EvalError::Overload)?;
    let found = entries.find(|(key, _)| key.is_same_key(index));
    found.map(|(_, value)| value).ok_or_else(|| EvalError::NoKey(functions::display(index)))
}

fn literal_value<'a>(literal: &Literal) -> Val<'a> {
    match literal {
        Literal::Null => Val::Null,
        Literal::Bool(set) => Val::Bool(*set),
        Literal::Int(value) => Val::Int(*value),
        Literal::Uint(value) => Val::Uint(*value),
        Literal::Double(value) => Val::Double(*value),
        Literal::String(text) => Val::Str(Text::Owned(text.clone())),
        Literal::Bytes(bytes) => Val::Bytes(bytes.clone()),
    }
}
