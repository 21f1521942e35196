//! Types of expressions, and what they cost at most.

use std::{collections::HashMap, sync::Arc};

use regex::Regex;

use crate::{
    Env,
    ast::{Expr, Fold, FoldKind, Kind, Literal},
    cost,
    error::Issue,
    estimate::{self, Estimate, Part, Place, Span, Step},
    names, parse, sig, strings,
    ty::{Bindings, REQUEST_BYTES_MAX, Ty},
    val::parse_duration,
};

/// Known only where patches are made, as are the objects that they consist of. Source: `hasPatchTypes`.
const PATCHES_ONLY: &str = "jsonpatch.escapeKey";

/// The type of an expression and its greatest cost.
pub(crate) struct Checked {
    pub ty: Ty,
    pub cost: u64,
    pub issues: Vec<Issue>,
    /// Root variables that are used.
    pub used: Vec<String>,
    pub patterns: Patterns,
}

/// The regular expressions that stand in an expression as they are.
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
    let Part { ty, cost, .. } = checker.expr(expr);
    // What literals hold is looked at when the types are right.
    let mut issues = if checker.issues.is_empty() { checker.literals } else { checker.issues };
    issues.sort_by_key(|issue| issue.at);
    Checked { ty, cost, issues, used: checker.used, patterns: checker.patterns }
}

struct Checker<'e> {
    env: &'e Env,
    locals: Vec<(String, Part)>,
    issues: Vec<Issue>,
    /// What is wrong with literals.
    literals: Vec<Issue>,
    /// Calls of `format` around; their lists may mix types.
    formats: u32,
    used: Vec<String>,
    patterns: Patterns,
}

impl<'e> Checker<'e> {
    fn issue(&mut self, at: usize, text: String) -> Ty {
        self.issues.push(Issue { at, text });
        Ty::Dyn
    }

    fn expr(&mut self, expr: &Expr) -> Part {
        let mut part = self.part(expr);
        if part.ty.is_large() {
            part.ty = Ty::Dyn;
        }
        part
    }

    fn part(&mut self, expr: &Expr) -> Part {
        match &expr.kind {
            Kind::Literal(value) => literal(value),
            Kind::Ident(name) => self.ident(expr.at, name),
            Kind::Select { operand, field, optional } => self.select(expr, operand, field, *optional),
            Kind::Has { operand, field } => {
                let operand = self.expr(operand);
                self.field(expr.at, &operand.ty, field);
                Part::new(Ty::Bool, operand.cost, None)
            }
            Kind::Index { operand, index, optional } => self.index(expr.at, operand, index, *optional),
            Kind::Call { name, target, args } => self.call(expr.at, name, target.as_deref(), args),
            Kind::List(items) => self.list(items),
            Kind::Map(entries) => self.map(entries),
            Kind::Object { name, fields } => self.object(expr.at, name, fields),
            Kind::Fold(fold) => self.fold(expr.at, fold),
            Kind::OptMap { target, name, body, flat } => self.opt_map(target, name, body, *flat),
        }
    }

    fn with<T>(&mut self, locals: Vec<(String, Part)>, act: impl FnOnce(&mut Self) -> T) -> T {
        let before = self.locals.len();
        self.locals.extend(locals);
        let result = act(self);
        self.locals.truncate(before);
        result
    }

    /// The object that paths start from.
    fn root(&self) -> Option<&'e Ty> {
        self.env.variables.first().map(|(_, ty)| ty)
    }

    /// The name of a type counts as large as the object.
    fn type_name(&self) -> Part {
        Part::at(Ty::Type, 1, Place::Nowhere.step(Step::Number, self.root()), None)
    }

    fn ident(&mut self, at: usize, name: &str) -> Part {
        if let Some((_, local)) = self.locals.iter().rev().find(|(local, _)| local == name) {
            return Part { cost: 1, ..local.clone() };
        }
        if let Some((_, ty)) = self.env.variables.iter().find(|(known, _)| known == name) {
            if !self.used.iter().any(|used| used == name) {
                self.used.push(name.to_owned());
            }
            return Part::at(ty.clone(), 1, Place::At(inner_of(ty.clone())), None);
        }
        if names::TYPES.contains(&name) {
            return self.type_name();
        }
        Part::new(self.issue(at, format!("undeclared reference to '{name}' (in container '')")), 1, None)
    }

    fn select(&mut self, expr: &Expr, operand: &Expr, field: &str, optional: bool) -> Part {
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
            return Part::new(ty, operand.cost.saturating_add(1), None);
        }
        let paid = matches!(operand.ty, Ty::Map(..) | Ty::Object(_) | Ty::Param(_));
        let place = operand.place.step(Step::Field(field), self.root());
        Part::at(ty, operand.cost.saturating_add(u64::from(paid)), place, None)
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

    fn index(&mut self, at: usize, operand: &Expr, index: &Expr, optional: bool) -> Part {
        let (operand, index) = (self.expr(operand), self.expr(index));
        let (inner, was_optional) = match &operand.ty {
            Ty::Optional(inner) => (inner.as_ref().clone(), true),
            other => (other.clone(), false),
        };
        let cost = operand.cost.saturating_add(index.cost).saturating_add(1);
        // Objects may be indexed by name where their shape is known at run time only.
        let result = self.overload(at, "_[_]", false, &[Part { ty: inner, ..operand.clone() }, index]).0;
        if optional || was_optional {
            return Part::new(Ty::Optional(Arc::new(result)), cost, None);
        }
        match operand.element {
            Some(element) => Part::new(result, cost, Some(element)),
            None => Part::at(result, cost, operand.place.step(Step::Element, self.root()), None),
        }
    }

    /// Whether a literal may be the argument of a function that reads it when the expression is compiled.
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

    fn call(&mut self, at: usize, name: &str, target: Option<&Expr>, args: &[Expr]) -> Part {
        self.formats += u32::from(name == "format");
        let parts: Vec<Part> = target.into_iter().chain(args).map(|arg| self.expr(arg)).collect();
        self.formats -= u32::from(name == "format");
        let is_global_match = target.is_none() && name == "matches";
        if let Some(Expr { at, kind: Kind::Literal(Literal::String(text)) }) = args.get(usize::from(is_global_match))
            && !self.is_valid_argument(name, text)
        {
            self.literals.push(Issue { at: *at, text: format!("invalid {name} argument") });
        }
        if matches!(name, "_&&_" | "_||_") {
            for (arg, part) in args.iter().zip(&parts) {
                self.truth(arg.at, &part.ty);
            }
            return Part::new(Ty::Bool, parts.iter().map(|part| part.cost).fold(0, u64::saturating_add), None);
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
        Part::new(ty, total.saturating_add(cost), size).of_elements(element)
    }

    fn truth(&mut self, at: usize, ty: &Ty) {
        if !Bindings::default().fits(&Ty::Bool, ty) {
            self.issue(at, format!("expected type 'bool' but found '{ty}'"));
        }
    }

    /// One type for the elements of a literal, which must all be of it, with their places.
    fn common(&mut self, types: Vec<(usize, Ty)>) -> Ty {
        let mut types = types.into_iter();
        let Some((_, first)) = types.next() else { return Ty::Param('?') };
        let shown = first.to_string();
        let Some((at, other)) = types.find(|(_, ty)| !Bindings::default().fits(&first, ty)) else { return first };
        if self.formats == 0 {
            let text = format!("expected type '{shown}' but found '{other}'");
            self.literals.push(Issue { at, text });
        }
        Ty::Dyn
    }

    /// The result of applying a function to types, and what the call costs at most.
    fn overload(&mut self, at: usize, name: &str, member: bool, parts: &[Part]) -> (Ty, Estimate) {
        if name == PATCHES_ONLY && self.env.objects.is_none() {
            return (self.issue(at, "undeclared reference to 'jsonpatch' (in container '')".to_owned()), (0, None));
        }
        let all = sig::overloads(name);
        if all.is_empty() {
            let text = format!("undeclared reference to '{name}' (in container '')");
            return (self.issue(at, text), (0, None));
        }
        let mut results: Vec<Ty> = Vec::new();
        let mut estimate: Estimate = (0, None);
        for overload in all.iter().filter(|o| o.member == member && o.args.len() == parts.len()) {
            let mut bindings = Bindings::default();
            if overload.args.iter().zip(parts).all(|(wanted, given)| bindings.fits(wanted, &given.ty)) {
                results.push(bindings.apply(&overload.result));
                let (cost, size) = estimate::call(name, member, &overload.args, parts);
                let size = estimate.1.zip(size).map(|(one, other)| one.union(other)).or(estimate.1).or(size);
                estimate = (estimate.0.max(cost), size);
            }
        }
        let ty = match results.len() {
            0 => {
                let shown: Vec<String> = parts.iter().map(|part| part.ty.to_string()).collect();
                let applied = match (member, shown.split_first()) {
                    (true, Some((target, args))) => format!("{target}.({})", args.join(", ")),
                    _ => format!("({})", shown.join(", ")),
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

    fn list(&mut self, items: &[(Expr, bool)]) -> Part {
        let mut types = Vec::new();
        let mut total = cost::LIST;
        let mut element: Option<Span> = None;
        for (item, optional) in items {
            let part = self.expr(item);
            total = total.saturating_add(part.cost);
            element = Some(element.map_or(part.span(), |known| known.union(part.span())));
            types.push((item.at, if *optional { inner_of(part.ty) } else { part.ty }));
        }
        let count = items.len() as u64;
        let ty = Ty::list(self.common(types), count);
        Part::new(ty, total, Some(Span::exactly(count))).of_elements(element.or(Some(Span::exactly(0))))
    }

    fn map(&mut self, entries: &[(Expr, Expr, bool)]) -> Part {
        let (mut keys, mut values) = (Vec::new(), Vec::new());
        let mut total = cost::MAP;
        let mut element: Option<Span> = None;
        for (key, value, optional) in entries {
            let (key_at, value_at) = (key.at, value.at);
            let (key, value) = (self.expr(key), self.expr(value));
            total = total.saturating_add(key.cost).saturating_add(value.cost);
            element = Some(element.map_or(value.span(), |known| known.union(value.span())));
            keys.push((key_at, key.ty));
            values.push((value_at, if *optional { inner_of(value.ty) } else { value.ty }));
        }
        let count = entries.len() as u64;
        let ty = Ty::map(self.common(keys), self.common(values), count);
        Part::new(ty, total, Some(Span::exactly(count))).of_elements(element.or(Some(Span::exactly(0))))
    }

    fn object(&mut self, at: usize, name: &str, fields: &[(String, Expr, bool)]) -> Part {
        let known = self.env.objects.as_ref().and_then(|objects| objects(name));
        let mut total = cost::OBJECT;
        for (field, value, optional) in fields {
            let part = self.expr(value);
            total = total.saturating_add(part.cost);
            let given = if *optional { inner_of(part.ty) } else { part.ty };
            let Some(object) = &known else { continue };
            match object.field(&names::unescape(field)) {
                None => {
                    self.issue(value.at, format!("undefined field '{field}'"));
                }
                Some(wanted) => {
                    if !Bindings::default().fits(&wanted, &given) {
                        let text =
                            format!("expected type of field '{field}' is '{wanted}' but provided type is '{given}'");
                        self.issue(value.at, text);
                    }
                }
            }
        }
        let ty = match known {
            Some(object) => Ty::Object(object),
            None => self.issue(at, format!("undeclared reference to '{name}' (in container '')")),
        };
        Part::new(ty, total, None)
    }

    /// What stands in the variables of a fold in each round.
    fn locals(&mut self, fold: &Fold, range: &Part) -> Vec<(String, Part)> {
        let (first, second) = match &range.ty {
            Ty::List(item, ..) if fold.second.is_some() => (Ty::Int, item.as_ref().clone()),
            Ty::List(item, ..) => (item.as_ref().clone(), Ty::Dyn),
            Ty::Map(key, value, _) => (key.as_ref().clone(), value.as_ref().clone()),
            Ty::Dyn | Ty::IntOrString(_) | Ty::Param(_) => (Ty::Dyn, Ty::Dyn),
            other => {
                let text = format!(
                    "expression of type '{other}' cannot be range of a comprehension (must be list, map, or dynamic)"
                );
                (self.issue(fold.range.at, text), Ty::Dyn)
            }
        };
        let step = match (&range.ty, &fold.second) {
            (Ty::List(..), Some(_)) => Step::Number,
            (Ty::List(..), None) => Step::Element,
            _ => Step::Key,
        };
        let variable = |ty: Ty, step: Step<'_>| Part::at(ty, 0, range.place.step(step, self.root()), range.element);
        let mut locals = vec![(fold.first.clone(), variable(first, step))];
        locals.extend(fold.second.clone().map(|name| (name, variable(second, Step::Element))));
        locals
    }

    fn fold(&mut self, at: usize, fold: &Fold) -> Part {
        let range = self.expr(&fold.range);
        let locals = self.locals(fold, &range);
        let first = locals[0].1.clone();
        let (condition, transform) = self.with(locals, |checker| {
            let condition = fold.condition.as_ref().map(|condition| (condition.at, checker.expr(condition)));
            (condition, fold.transform.as_ref().map(|transform| checker.expr(transform)))
        });
        let (taken, left_out) = cost::round(fold.kind);
        let mut round = taken.saturating_add(transform.as_ref().map_or(0, |transform| transform.cost)).max(left_out);
        let transformed = transform.as_ref().map_or(Ty::Dyn, |transform| transform.ty.clone());
        if let Some((condition_at, condition)) = condition {
            round = round.saturating_add(condition.cost);
            match fold.kind {
                FoldKind::All | FoldKind::Exists => self.truth(condition_at, &condition.ty),
                // The others choose by it, and fail as a choice does.
                kind => {
                    let made = match kind {
                        FoldKind::ExistsOne => Ty::Int,
                        FoldKind::Filter => Ty::list(first.ty.clone(), REQUEST_BYTES_MAX),
                        _ => Ty::list(transformed.clone(), REQUEST_BYTES_MAX),
                    };
                    let choice = [condition.ty, made.clone(), made].map(|ty| Part::new(ty, 0, None));
                    self.overload(at, "_?_:_", false, &choice);
                }
            }
        }
        let (count, max) = (range.span(), REQUEST_BYTES_MAX);
        let rounds = round.saturating_mul(count.max);
        let element = transform.as_ref().map_or(first.size, |transform| transform.size).map(|size| size.max);
        let (start, ty) = match fold.kind {
            FoldKind::All | FoldKind::Exists | FoldKind::ExistsOne => (0, Ty::Bool),
            FoldKind::Filter => match &range.ty {
                Ty::Map(key, _, _) => (cost::LIST, Ty::List(Arc::clone(key), max, None)),
                other => (cost::LIST, other.clone()),
            },
            FoldKind::SortBy => return sorted_by(&range, rounds, transformed),
            FoldKind::Map | FoldKind::TransformList => (cost::LIST, Ty::list(transformed, max)),
            FoldKind::TransformMap => (cost::MAP, Ty::map(first.ty, transformed, max)),
            FoldKind::TransformMapEntry => (cost::MAP, Ty::map(Ty::Dyn, Ty::Dyn, max)),
        };
        let around = range.cost.saturating_add(start + cost::result(fold.kind));
        let size = (start > 0).then_some(count);
        let element = if start == cost::LIST { Some(Span::up_to(element.unwrap_or(u64::MAX))) } else { None };
        Part::new(ty, around.saturating_add(rounds), size).of_elements(element)
    }

    /// `target.optMap(name, body)`, which looks at the target twice.
    fn opt_map(&mut self, target: &Expr, name: &str, body: &Expr, flat: bool) -> Part {
        let target = self.expr(target);
        let inner = match &target.ty {
            Ty::Optional(inner) => inner.as_ref().clone(),
            _ => Ty::Dyn,
        };
        let variable = (name.to_owned(), Part::new(inner, 0, None));
        let body = self.with(vec![variable], |checker| checker.expr(body));
        let bound = (cost::LIST + 1).saturating_add(target.cost).saturating_add(body.cost);
        let (ty, then) =
            if flat { (body.ty, bound) } else { (Ty::Optional(Arc::new(body.ty)), bound.saturating_add(1)) };
        Part::new(ty, target.cost.saturating_add(1).saturating_add(then), Some(Span::UNKNOWN))
    }
}

/// A list in the order of what a fold made of its items.
fn sorted_by(range: &Part, rounds: u64, keys: Ty) -> Part {
    // The list is bound to a name, which is used for the keys and for the list to sort.
    let bound = range.cost.saturating_add(cost::LIST + 1);
    let keys = Part::new(Ty::list(keys, 0), rounds.saturating_add(cost::LIST + 2), range.size);
    let (cost, size) = estimate::sort(&keys);
    Part::new(range.ty.clone(), bound.saturating_add(keys.cost).saturating_add(cost), size)
}

fn literal(literal: &Literal) -> Part {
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
    Part { number, ..Part::new(ty, 0, Some(Span::exactly(size))) }
}

fn inner_of(ty: Ty) -> Ty {
    match ty {
        Ty::Optional(inner) => inner.as_ref().clone(),
        other => other,
    }
}
