//! Evaluation.

use std::sync::Arc;

use coracle_api_meta::regexp::Room;
use regex::Regex;

use crate::{
    CALL_COST_MAX, REQUEST_COST_MAX,
    ast::{Expr, Fold, FoldKind, Kind, Literal},
    check::Patterns,
    cost::{self, Work},
    error::EvalError,
    functions, names, parse, strings,
    text::Text,
    val::{Each, Result, Val},
};

/// Expressions inside each other, with those of variables. A source alone has fewer.
const DEPTH_MAX: usize = 500;
/// What evaluating a variable takes of the stack beside its expression, in levels.
const VARIABLE_LEVELS: usize = 4;

/// What an evaluation may still cost, and how deep it is.
#[derive(Debug, Clone, Copy)]
pub struct Meter {
    left: u64,
    spent: u64,
    depth: usize,
    deepest: usize,
}

impl Meter {
    #[must_use]
    pub fn new(max: u64) -> Self {
        Self { left: max, spent: 0, depth: 0, deepest: 0 }
    }

    #[must_use]
    pub fn spent(&self) -> u64 {
        self.spent
    }

    /// Pays for something; an error when too little is left.
    pub fn charge(&mut self, cost: u64) -> std::result::Result<(), EvalError> {
        // Who asks for too much has spent all there was.
        let paid = cost.min(self.left);
        self.left -= paid;
        self.spent += paid;
        if paid == cost { Ok(()) } else { Err(EvalError::Cost) }
    }

    fn inside<T>(
        &mut self,
        levels: usize,
        act: impl FnOnce(&mut Self) -> std::result::Result<T, EvalError>,
    ) -> std::result::Result<T, EvalError> {
        self.enter(levels)?;
        let result = act(self);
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

    /// Evaluates a variable, and tells how many levels it took. It may cost as much as any expression, beside the one that asks;
    /// but when all together cost more than a request may, no more is spent on them.
    pub fn variable<T>(
        &mut self,
        evaluate: impl FnOnce(&mut Self) -> std::result::Result<T, EvalError>,
    ) -> (std::result::Result<T, EvalError>, usize) {
        let before = std::mem::replace(&mut self.deepest, self.depth);
        let rest = (REQUEST_COST_MAX + 1).saturating_sub(self.spent);
        let left = std::mem::replace(&mut self.left, rest.min(CALL_COST_MAX));
        let result = self.inside(VARIABLE_LEVELS, evaluate);
        self.left = left;
        let levels = self.deepest - self.depth;
        self.deepest = self.deepest.max(before);
        (result, levels)
    }

    /// The value of a variable that took so many levels is used again. Values may be as deep as the expressions they are of.
    pub fn again(&mut self, levels: usize) -> std::result::Result<(), EvalError> {
        self.inside(levels, |_| Ok(()))
    }
}

pub(crate) fn eval<'a>(
    expr: &Expr,
    patterns: &Patterns,
    variables: &[(&str, Val<'a>)],
    meter: &mut Meter,
) -> Result<Val<'a>> {
    Evaluator { patterns, read: None, variables, locals: Vec::new(), meter }.expr(expr)
}

struct Evaluator<'v, 'e, 'a> {
    patterns: &'v Patterns,
    /// The last regular expression that came from a value: folds ask for the same again and again.
    read: Option<(String, Regex)>,
    variables: &'v [(&'v str, Val<'a>)],
    /// Each with the levels that it took to evaluate: see [`Meter::again`].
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

    /// The value, and how many levels it took.
    fn measured(&mut self, expr: &'e Expr) -> Result<(Val<'a>, usize)> {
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
            Kind::Fold(fold) => self.fold(fold),
            Kind::OptMap { target, name, body, flat } => match self.measured(target)? {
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
        act: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let before = self.locals.len();
        self.locals.extend(locals);
        let result = act(self);
        self.locals.truncate(before);
        result
    }

    fn ident(&mut self, name: &str) -> Result<Val<'a>> {
        let local =
            self.locals.iter().rev().find(|(local, ..)| *local == name).map(|(_, value, levels)| (value, *levels));
        let given = || self.variables.iter().find(|(known, _)| *known == name).map(|(_, value)| (value, 0));
        if let Some((value, levels)) = local.or_else(given) {
            self.meter.again(levels)?;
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
                self.meter.charge(cost::made(&found))?;
                Ok(found)
            }
        }
    }

    /// The field, or nothing where there is none.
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
        if !(operand.is_map() || matches!(operand, Val::Host(_))) {
            return Err(EvalError::Overload);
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
        self.meter.charge(found.as_ref().map_or(0, cost::made))?;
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
            ("_&&_", [left, right]) => return self.junction(left, right, false),
            ("_||_", [left, right]) => return self.junction(left, right, true),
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
        let paid = if is_settled(name, args) { 0 } else { cost::call(name, &values) };
        self.meter.charge(paid)?;
        if let Some(Val::Host(host)) = values.first() {
            let host = host.clone();
            return host.call(name, &values[1..], self.meter);
        }
        if let ("matches" | "find" | "findAll", [Val::Str(text), Val::Str(pattern), rest @ ..]) = (name, &*values) {
            let regex = match self.patterns.get(pattern.as_ref()) {
                Some(regex) => regex,
                None => self.read_pattern(pattern)?,
            };
            let found = strings::search(name, text, regex, rest)?;
            self.meter.charge(cost::allocated_items(&found, paid))?;
            return Ok(found);
        }
        let work = Work::for_cost(self.meter.left);
        let result = functions::call(name, target.is_some(), &values, &work);
        let allocated = result.as_ref().map_or(0, |value| cost::made(value) + cost::allocated_items(value, paid));
        self.meter.charge(work.cost() + allocated)?;
        if matches!(result, Err(EvalError::Cost)) {
            self.meter.charge(u64::MAX)?;
        }
        result
    }

    /// A regular expression that does not stand in the source.
    fn read_pattern(&mut self, pattern: &str) -> Result<&Regex> {
        let (_, regex) = match self.read.take().filter(|(known, _)| known == pattern) {
            Some(known) => self.read.insert(known),
            None => {
                let room = Room::default();
                let regex = strings::regex(pattern, &room);
                self.meter.charge(cost::pattern(room.taken()))?;
                self.read.insert((pattern.to_owned(), regex?))
            }
        };
        Ok(regex)
    }

    /// `&&` and `||`: one deciding side is enough, even when the other fails.
    fn junction(&mut self, left: &'e Expr, right: &'e Expr, decides: bool) -> Result<Val<'a>> {
        let side = |evaluator: &mut Self, expr| evaluator.expr(expr).and_then(|value| value.as_bool());
        let left = side(self, left);
        if left == Ok(decides) || left == Err(EvalError::Cost) {
            return left.map(Val::Bool);
        }
        let right = side(self, right);
        if right == Ok(decides) || right == Err(EvalError::Cost) {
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
            if out.iter().any(|(known, _)| known.is_key(&key)) {
                return Err(EvalError::other(format!("Failed with repeated key: {}", functions::shown(&key))));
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

    /// One round of a fold: the condition and the transformation.
    fn round(&mut self, fold: &'e Fold, first: &Val<'a>, second: &Val<'a>, levels: usize) -> Result<Round<'a>> {
        let (taken, left_out) = cost::round(fold.kind);
        self.meter.charge(cost::made(first) + cost::made(second))?;
        let second = fold.second.as_deref().map(|name| (name, second.clone(), levels));
        let locals = std::iter::once((fold.first.as_str(), first.clone(), levels)).chain(second);
        self.with(locals, |evaluator| {
            let holds = match &fold.condition {
                Some(condition) => evaluator.expr(condition)?.as_bool()?,
                None => true,
            };
            evaluator.meter.charge(if holds { taken } else { left_out })?;
            let transformed = match &fold.transform {
                Some(transform) if holds => Some(evaluator.expr(transform)?),
                _ => None,
            };
            Ok((holds, transformed))
        })
    }

    fn fold(&mut self, fold: &'e Fold) -> Result<Val<'a>> {
        let (range, levels) = self.measured(&fold.range)?;
        let pairs = pairs(&range, fold.second.is_some()).ok_or(EvalError::Overload)?;
        self.meter.charge(cost::result(fold.kind))?;
        match fold.kind {
            FoldKind::All => self.quantify(fold, pairs, levels, false),
            FoldKind::Exists => self.quantify(fold, pairs, levels, true),
            _ => self.collect(fold, pairs, levels),
        }
    }

    /// `all` and `exists`: one deciding element is enough, even when others fail.
    fn quantify(&mut self, fold: &'e Fold, pairs: Pairs<'_, 'a>, levels: usize, decides: bool) -> Result<Val<'a>> {
        let mut failed = None;
        for (first, second) in pairs {
            match self.round(fold, &first, &second, levels) {
                Ok((holds, _)) if holds == decides => return Ok(Val::Bool(decides)),
                Ok(_) => {}
                Err(EvalError::Cost) => return Err(EvalError::Cost),
                Err(error) => failed = Some(error),
            }
        }
        failed.map_or(Ok(Val::Bool(!decides)), Err)
    }

    fn collect(&mut self, fold: &'e Fold, pairs: Pairs<'_, 'a>, levels: usize) -> Result<Val<'a>> {
        let mut count = 0;
        let mut items = Vec::new();
        let mut entries = Vec::new();
        for (first, second) in pairs {
            let (holds, transformed) = self.round(fold, &first, &second, levels)?;
            if !holds {
                continue;
            }
            count += 1;
            match (fold.kind, transformed) {
                (FoldKind::Filter, _) => items.push(first),
                (FoldKind::TransformMap | FoldKind::SortBy, Some(value)) => entries.push((first, value)),
                (FoldKind::TransformMapEntry, Some(value)) => entries.extend(value.entries().unwrap_or_default()),
                (_, Some(value)) => items.push(value),
                (_, None) => {}
            }
        }
        Ok(match fold.kind {
            FoldKind::ExistsOne => Val::Bool(count == 1),
            FoldKind::SortBy => {
                let order = functions::order(&entries.iter().map(|(_, key)| key).collect::<Vec<_>>())?;
                entries.sort_by(|(_, a), (_, b)| order(a, b));
                Val::list(entries.into_iter().map(|(item, _)| item).collect())
            }
            FoldKind::TransformMap | FoldKind::TransformMapEntry => Val::Map(Arc::new(entries)),
            _ => Val::list(items),
        })
    }
}

/// Calls that upstream carries out when it compiles, or prepares so that they cost nothing: conversions of constants, and
/// whether something is in a constant list.
fn is_settled(name: &str, args: &[Expr]) -> bool {
    match (name, args) {
        ("bool" | "bytes" | "double" | "duration" | "int" | "string" | "timestamp" | "uint", [arg]) => {
            arg.is_constant()
        }
        ("@in", [_, list]) => matches!(list.kind, Kind::List(_)) && list.is_constant(),
        _ => false,
    }
}

type Round<'a> = (bool, Option<Val<'a>>);
type Pairs<'r, 'a> = Each<'r, (Val<'a>, Val<'a>)>;

/// What a fold goes through: items or keys, and with two variables indices and items, or keys and values. They are made round
/// by round, as a fold may end with the first, and stand in another.
fn pairs<'r, 'a>(range: &'r Val<'a>, two: bool) -> Option<Pairs<'r, 'a>> {
    if let Some(items) = range.each_item() {
        let pair = move |(index, item): (usize, Val<'a>)| {
            if two { (Val::Int(i64::try_from(index).unwrap_or(i64::MAX)), item) } else { (item, Val::Null) }
        };
        return Some(Box::new(items.enumerate().map(pair)));
    }
    range.each_entry()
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
    if let (Val::Json(..), Val::Str(key)) = (operand, index) {
        return operand.field(key).ok_or_else(|| EvalError::NoKey(key.to_string()));
    }
    let mut entries = operand.each_entry().ok_or(EvalError::Overload)?;
    let found = entries.find(|(key, _)| key.is_key(index));
    found.map(|(_, value)| value).ok_or_else(|| EvalError::NoKey(functions::shown(index)))
}

fn literal_value<'a>(literal: &Literal) -> Val<'a> {
    match literal {
        Literal::Null => Val::Null,
        Literal::Bool(set) => Val::Bool(*set),
        Literal::Int(value) => Val::Int(*value),
        Literal::Uint(value) => Val::Uint(*value),
        Literal::Double(value) => Val::Double(*value),
        Literal::String(text) => Val::Str(Text::Made(text.clone())),
        Literal::Bytes(bytes) => Val::Bytes(bytes.clone()),
    }
}
