//! Operators, conversions and library functions.

use std::{cmp::Ordering, mem::discriminant, sync::Arc};

use coracle_api_meta::Quantity;
use jiff::{Timestamp, Zoned, tz::TimeZone};

use crate::{
    cost::WorkBudget,
    error::EvalError,
    net, semver,
    strings::{self, TEXT_BYTES_MAX},
    val::{Result, Val, format_duration, parse_duration, timestamp},
};

/// Calls a function; for methods, the target is the first argument. The result is valid only if `work` was not
/// exceeded.
pub(crate) fn call<'a>(name: &str, member: bool, args: &[Val<'a>], work: &WorkBudget) -> Result<Val<'a>> {
    let result = match args {
        [a, b] => binary(name, a, b, work),
        [a] => unary(name, a),
        _ => None,
    };
    result
        .or_else(|| strings::call(name, args))
        .or_else(|| lists(name, args, work))
        .or_else(|| net::call(name, args))
        .or_else(|| quantities_and_versions(name, args))
        .or_else(|| optional(name, args))
        .or_else(|| dates(name, member, args))
        .unwrap_or(Err(EvalError::Overload))
}

type CallResult<'a> = Option<Result<Val<'a>>>;

fn binary<'a>(name: &str, a: &Val<'a>, b: &Val<'a>, work: &WorkBudget) -> CallResult<'a> {
    let ordered = |expected: fn(Ordering) -> bool| Some(a.compare(b).map(|order| Val::Bool(expected(order))));
    match name {
        "_==_" => Some(Ok(Val::Bool(a.equals(b, work)))),
        "_!=_" => Some(Ok(Val::Bool(!a.equals(b, work)))),
        "_<_" => ordered(Ordering::is_lt),
        "_<=_" => ordered(Ordering::is_le),
        "_>_" => ordered(Ordering::is_gt),
        "_>=_" => ordered(Ordering::is_ge),
        "@in" => Some(contains(a, b, work)),
        "_+_" | "_-_" | "_*_" | "_/_" | "_%_" => Some(arithmetic(name, a, b, work)),
        _ => None,
    }
}

fn contains<'a>(item: &Val<'a>, container: &Val<'a>, work: &WorkBudget) -> Result<Val<'a>> {
    if let Some(mut items) = container.iter_items() {
        return Ok(Val::Bool(items.any(|existing| existing.equals(item, work))));
    }
    if let (Val::Json(..), Val::Str(key)) = (container, item) {
        return Ok(Val::Bool(container.field(key).is_some()));
    }
    let mut entries = container.iter_entries().ok_or(EvalError::Overload)?;
    Ok(Val::Bool(entries.any(|(key, _)| key.is_same_key(item))))
}

fn arithmetic<'a>(name: &str, a: &Val<'a>, b: &Val<'a>, work: &WorkBudget) -> Result<Val<'a>> {
    match (a, b) {
        (Val::Int(a), Val::Int(b)) => integers(name, *a, *b).map(Val::Int),
        (Val::Uint(a), Val::Uint(b)) => unsigned(name, *a, *b).map(Val::Uint),
        (Val::Double(a), Val::Double(b)) => Ok(Val::Double(match name {
            "_+_" => a + b,
            "_-_" => a - b,
            "_*_" => a * b,
            "_/_" => a / b,
            _ => return Err(EvalError::Overload),
        })),
        (Val::Str(a), Val::Str(b)) if name == "_+_" => Ok(Val::text(format!("{a}{b}"))),
        (Val::Bytes(a), Val::Bytes(b)) if name == "_+_" => Ok(Val::Bytes([a.as_ref(), b.as_ref()].concat().into())),
        (Val::Duration(a), Val::Duration(b)) => {
            let sum = if name == "_+_" { a.checked_add(*b) } else { a.checked_sub(*b) };
            sum.map(Val::Duration).ok_or(EvalError::Overflow)
        }
        (Val::Timestamp(at), Val::Duration(by)) => shift(*at, if name == "_-_" { -by } else { *by }),
        (Val::Duration(by), Val::Timestamp(at)) if name == "_+_" => shift(*at, *by),
        (Val::Timestamp(a), Val::Timestamp(b)) if name == "_-_" => {
            i64::try_from(a.as_nanosecond() - b.as_nanosecond()).map(Val::Duration).map_err(|_| EvalError::Overflow)
        }
        _ if name == "_+_" => a.concat(b, work).map(Val::list).ok_or(EvalError::Overload),
        _ => Err(EvalError::Overload),
    }
}

fn shift<'a>(at: Timestamp, by: i64) -> Result<Val<'a>> {
    let moved = Timestamp::from_nanosecond(at.as_nanosecond() + i128::from(by));
    moved.map(Val::Timestamp).map_err(|_| EvalError::other("timestamp overflow"))
}

fn integers(name: &str, a: i64, b: i64) -> Result<i64> {
    let result = match name {
        "_+_" => a.checked_add(b),
        "_-_" => a.checked_sub(b),
        "_*_" => a.checked_mul(b),
        "_/_" if b == 0 => return Err(EvalError::DivideByZero),
        "_%_" if b == 0 => return Err(EvalError::ModulusByZero),
        "_/_" => a.checked_div(b),
        _ => a.checked_rem(b),
    };
    result.ok_or(EvalError::Overflow)
}

fn unsigned(name: &str, a: u64, b: u64) -> Result<u64> {
    let result = match name {
        "_+_" => a.checked_add(b),
        "_-_" => a.checked_sub(b),
        "_*_" => a.checked_mul(b),
        "_/_" if b == 0 => return Err(EvalError::DivideByZero),
        "_%_" if b == 0 => return Err(EvalError::ModulusByZero),
        "_/_" => a.checked_div(b),
        _ => a.checked_rem(b),
    };
    result.ok_or(EvalError::other("unsigned integer overflow"))
}

fn unary<'a>(name: &str, a: &Val<'a>) -> CallResult<'a> {
    Some(match name {
        "!_" => a.as_bool().map(|set| Val::Bool(!set)),
        "-_" => match a {
            Val::Int(value) => value.checked_neg().map(Val::Int).ok_or(EvalError::Overflow),
            Val::Double(value) => Ok(Val::Double(-value)),
            _ => Err(EvalError::Overload),
        },
        "size" => size(a),
        "type" => Ok(Val::Type(a.type_name())),
        "dyn" => Ok(a.clone()),
        "int" => to_int(a).map(Val::Int),
        "uint" => to_uint(a).map(Val::Uint),
        "double" => to_double(a).map(Val::Double),
        "string" => to_text(a).map(Val::text),
        "bytes" => match a {
            Val::Str(text) => Ok(Val::Bytes(text.as_bytes().into())),
            Val::Bytes(_) => Ok(a.clone()),
            _ => Err(EvalError::Overload),
        },
        "bool" => match a {
            Val::Bool(_) => Ok(a.clone()),
            Val::Str(text) => match text.as_ref() {
                "true" | "TRUE" | "True" | "t" | "1" => Ok(Val::Bool(true)),
                "false" | "FALSE" | "False" | "f" | "0" => Ok(Val::Bool(false)),
                _ => Err(EvalError::other("type conversion error from 'string' to 'bool'")),
            },
            _ => Err(EvalError::Overload),
        },
        "duration" => match a {
            Val::Duration(_) => Ok(a.clone()),
            Val::Int(seconds) => seconds.checked_mul(1_000_000_000).map(Val::Duration).ok_or(EvalError::Overflow),
            Val::Str(text) => parse_duration(text)
                .map(Val::Duration)
                .ok_or_else(|| EvalError::other(format!("time: invalid duration {text:?}"))),
            _ => Err(EvalError::Overload),
        },
        "timestamp" => match a {
            Val::Timestamp(_) => Ok(a.clone()),
            Val::Int(seconds) => Timestamp::from_second(*seconds).map(Val::Timestamp).map_err(|_| EvalError::Overflow),
            Val::Str(text) => timestamp(text)
                .map(Val::Timestamp)
                .ok_or_else(|| EvalError::other(format!("invalid timestamp {text:?}"))),
            _ => Err(EvalError::Overload),
        },
        _ => return None,
    })
}

fn size<'a>(value: &Val<'a>) -> Result<Val<'a>> {
    let size = match value {
        Val::Str(text) => text.chars().count() as u64,
        Val::Bytes(_) | Val::List(_) | Val::Map(_) | Val::MapOfMaps(_) | Val::Json(..) => value.size(),
        _ => return Err(EvalError::Overload),
    };
    Ok(Val::Int(i64::try_from(size).unwrap_or(i64::MAX)))
}

#[allow(clippy::cast_possible_truncation)]
fn to_int(value: &Val<'_>) -> Result<i64> {
    match value {
        Val::Int(value) => Ok(*value),
        Val::Uint(value) => i64::try_from(*value).map_err(|_| EvalError::Overflow),
        Val::Double(value) if value.abs() < 9.223_372_036_854_775e18 => Ok(*value as i64),
        Val::Double(_) => Err(EvalError::Overflow),
        Val::Str(text) => text.parse().map_err(|_| EvalError::other("type conversion error from 'string' to 'int'")),
        Val::Timestamp(timestamp) => Ok(timestamp.as_second()),
        Val::Duration(nanos) => Ok(*nanos),
        _ => Err(EvalError::Overload),
    }
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
fn to_uint(value: &Val<'_>) -> Result<u64> {
    let overflow = || EvalError::other("unsigned integer overflow");
    match value {
        Val::Uint(value) => Ok(*value),
        Val::Int(value) => u64::try_from(*value).map_err(|_| overflow()),
        Val::Double(value) if *value >= 0.0 && *value < 1.844_674_407_370_955e19 => Ok(*value as u64),
        Val::Double(_) => Err(overflow()),
        Val::Str(text) => text.parse().map_err(|_| EvalError::other("type conversion error from 'string' to 'uint'")),
        _ => Err(EvalError::Overload),
    }
}

#[allow(clippy::cast_precision_loss)]
fn to_double(value: &Val<'_>) -> Result<f64> {
    match value {
        Val::Double(value) => Ok(*value),
        Val::Int(value) => Ok(*value as f64),
        Val::Uint(value) => Ok(*value as f64),
        Val::Str(text) => text.parse().map_err(|_| EvalError::other("type conversion error from 'string' to 'double'")),
        _ => Err(EvalError::Overload),
    }
}

/// Formats like Go's `%g`.
fn go_float(value: f64) -> String {
    if value.is_infinite() {
        return if value > 0.0 { "+Inf" } else { "-Inf" }.to_owned();
    }
    let text = format!("{value:e}");
    let Some((digits, exponent)) = text.split_once('e') else { return text };
    match exponent.parse::<i32>() {
        Ok(-4..=5) | Err(_) => value.to_string(),
        Ok(exponent) => format!("{digits}e{}{:02}", if exponent < 0 { '-' } else { '+' }, exponent.abs()),
    }
}

fn to_text(value: &Val<'_>) -> Result<String> {
    Ok(match value {
        Val::Str(text) => text.to_string(),
        Val::Bool(set) => set.to_string(),
        Val::Int(value) => value.to_string(),
        Val::Uint(value) => value.to_string(),
        Val::Double(value) => go_float(*value),
        Val::Bytes(bytes) => std::str::from_utf8(bytes)
            .map_err(|_| EvalError::other("invalid UTF-8 in bytes, cannot convert to string"))?
            .to_owned(),
        Val::Timestamp(timestamp) => timestamp.to_string(),
        Val::Duration(nanos) => format_duration(*nanos),
        Val::Ip(ip) => ip.to_string(),
        Val::Cidr(ip, bits) => format!("{ip}/{bits}"),
        Val::Url(url) => url.to_string(),
        Val::Quantity(quantity) => quantity.to_string(),
        _ => return Err(EvalError::Overload),
    })
}

/// Formats a value for an error or `format`. Output stops at the string size limit.
pub(crate) fn display(value: &Val<'_>) -> String {
    let mut out = String::new();
    write_value(value, &mut out);
    out
}

fn write_value(value: &Val<'_>, out: &mut String) {
    let text = match value {
        Val::Null => Ok("null".to_owned()),
        Val::Type(name) => Ok(name.clone()),
        value => to_text(value),
    };
    if let Ok(text) = text {
        out.push_str(&text);
    } else if let Some(items) = value.iter_items() {
        out.push('[');
        for (index, item) in items.enumerate() {
            if out.len() > TEXT_BYTES_MAX {
                return;
            }
            out.push_str(if index > 0 { ", " } else { "" });
            write_value(&item, out);
        }
        out.push(']');
    } else if let Some(mut entries) = value.entries() {
        entries.sort_by_cached_key(|(key, _)| to_text(key).unwrap_or_default());
        out.push('{');
        for (index, (key, value)) in entries.iter().enumerate() {
            if out.len() > TEXT_BYTES_MAX {
                return;
            }
            out.push_str(if index > 0 { ", " } else { "" });
            write_value(key, out);
            out.push_str(": ");
            write_value(value, out);
        }
        out.push('}');
    }
}

fn lists<'a>(name: &str, args: &[Val<'a>], work: &WorkBudget) -> CallResult<'a> {
    if name == "lists.range" {
        return Some(
            args.first()?.as_int().map(|count| Val::list((0..count.clamp(0, 1_000_000)).map(Val::Int).collect())),
        );
    }
    if let ("first" | "last", [list]) = (name, args)
        && list.is_list()
    {
        let at = if name == "first" { 0 } else { usize::try_from(list.size()).ok()?.wrapping_sub(1) };
        return Some(Ok(Val::Optional(list.item(at).map(Box::new))));
    }
    let items = args.first()?.items()?;
    let equal = |left: &[Val<'a>], right: &[Val<'a>]| left.iter().all(|a| right.iter().any(|b| a.equals(b, work)));
    Some(match (name, args) {
        ("isSorted", [_]) => sorted(&items),
        ("sum", [_]) => {
            let mut rest = items.iter();
            let first = rest.next().cloned().unwrap_or(Val::Int(0));
            rest.try_fold(first, |sum, item| match item {
                Val::Int(_) | Val::Uint(_) | Val::Double(_) | Val::Duration(_) => arithmetic("_+_", &sum, item, work),
                _ => Err(EvalError::Overload),
            })
        }
        ("min" | "max", [_]) => min_or_max(&items, name == "max"),
        ("reverse", [_]) => Ok(Val::list(items.into_iter().rev().collect())),
        ("distinct", [_]) => {
            let mut out: Vec<Val<'a>> = Vec::new();
            for item in items {
                if !out.iter().any(|existing| existing.equals(&item, work)) {
                    out.push(item);
                }
            }
            Ok(Val::list(out))
        }
        ("sort", [_]) => {
            let order = order(&items.iter().collect::<Vec<_>>());
            let mut items = items;
            order.map(|order| {
                items.sort_by(order);
                Val::list(items)
            })
        }
        ("flatten", [list]) => flatten(list, 1, work),
        ("flatten", [list, Val::Int(depth)]) => match u32::try_from(*depth) {
            Ok(depth) => flatten(list, depth, work),
            Err(_) => Err(EvalError::other("level must be non-negative")),
        },
        ("optional.unwrap" | "unwrapOpt", [_]) => Ok(Val::list(
            items
                .into_iter()
                .filter_map(|item| if let Val::Optional(inner) = item { inner.map(|i| *i) } else { None })
                .collect(),
        )),
        ("slice", [_, Val::Int(start), Val::Int(end)]) => slice(items, *start, *end),
        ("indexOf", [_, expected]) => Ok(index_or_minus_one(items.iter().position(|item| item.equals(expected, work)))),
        ("lastIndexOf", [_, expected]) => {
            Ok(index_or_minus_one(items.iter().rposition(|item| item.equals(expected, work))))
        }
        ("sets.contains", [_, other]) => Ok(Val::Bool(equal(&other.items()?, &items))),
        ("sets.equivalent", [_, other]) => {
            let other = other.items()?;
            Ok(Val::Bool(equal(&other, &items) && equal(&items, &other)))
        }
        ("sets.intersects", [_, other]) => {
            let other = other.items()?;
            Ok(Val::Bool(items.iter().any(|a| other.iter().any(|b| a.equals(b, work)))))
        }
        _ => return None,
    })
}

type Order = for<'a> fn(&Val<'a>, &Val<'a>) -> Ordering;

/// Returns a total order for the values, or an error if they are not all comparable, because sorting would panic.
pub(crate) fn order(values: &[&Val<'_>]) -> Result<Order> {
    let [first, rest @ ..] = values else { return Ok(compare_exact) };
    let is_number = |value: &&Val<'_>| match value {
        Val::Int(_) | Val::Uint(_) => true,
        Val::Double(value) => !value.is_nan(),
        _ => false,
    };
    if rest.iter().all(|value| discriminant(*value) == discriminant(*first) && value.compare(first).is_ok()) {
        Ok(compare_exact)
    } else if values.iter().all(is_number) {
        Ok(compare_as_double)
    } else {
        Err(EvalError::Overload)
    }
}

fn compare_exact<'a>(a: &Val<'a>, b: &Val<'a>) -> Ordering {
    a.compare(b).unwrap_or(Ordering::Equal)
}

/// Compares numbers of mixed types as doubles. Mixed comparison is not transitive for large values.
fn compare_as_double<'a>(a: &Val<'a>, b: &Val<'a>) -> Ordering {
    let double = |value| to_double(value).unwrap_or_default();
    double(a).total_cmp(&double(b))
}

/// Flattens nested lists up to `depth` levels. Counts the result before allocating it: nested lists may share their
/// items, so it can be far larger than its input.
fn flatten<'a>(list: &Val<'a>, depth: u32, work: &WorkBudget) -> Result<Val<'a>> {
    let len = flattened_len(list, depth, work).filter(|len| work.can_pay_for_items(*len)).ok_or(EvalError::Cost)?;
    let mut items = Vec::with_capacity(usize::try_from(len).map_err(|_| EvalError::Cost)?);
    flatten_into(list, depth, &mut items);
    Ok(Val::list(items))
}

/// Returns `None` when counting alone exceeds the work limit.
fn flattened_len(list: &Val<'_>, depth: u32, work: &WorkBudget) -> Option<u64> {
    let Some(depth) = depth.checked_sub(1) else { return Some(list.size()) };
    let mut items = list.iter_items().filter(|_| work.try_spend(list.size()))?;
    items.try_fold(0_u64, |len, item| {
        Some(len.saturating_add(if item.is_list() { flattened_len(&item, depth, work)? } else { 1 }))
    })
}

fn flatten_into<'a>(list: &Val<'a>, depth: u32, out: &mut Vec<Val<'a>>) {
    for item in list.iter_items().into_iter().flatten() {
        match depth.checked_sub(1).filter(|_| item.is_list()) {
            Some(depth) => flatten_into(&item, depth, out),
            None => out.push(item),
        }
    }
}

fn slice<'a>(items: Vec<Val<'a>>, start: i64, end: i64) -> Result<Val<'a>> {
    let bounds = usize::try_from(start).ok().zip(usize::try_from(end).ok());
    match bounds.and_then(|(start, end)| items.get(start..end)) {
        Some(slice) => Ok(Val::list(slice.to_vec())),
        None => Err(EvalError::other(format!("cannot slice({start}, {end}), list is length {}", items.len()))),
    }
}

fn sorted<'a>(items: &[Val<'a>]) -> Result<Val<'a>> {
    for pair in items.windows(2) {
        if pair[0].compare(&pair[1])?.is_gt() {
            return Ok(Val::Bool(false));
        }
    }
    Ok(Val::Bool(true))
}

fn min_or_max<'a>(items: &[Val<'a>], greatest: bool) -> Result<Val<'a>> {
    let mut rest = items.iter();
    let name = if greatest { "max" } else { "min" };
    let mut best = rest.next().ok_or_else(|| EvalError::other(format!("{name} called on empty list")))?;
    for item in rest {
        let order = item.compare(best)?;
        if (greatest && order.is_gt()) || (!greatest && order.is_lt()) {
            best = item;
        }
    }
    Ok(best.clone())
}

pub(crate) fn index_or_minus_one<'a>(at: Option<usize>) -> Val<'a> {
    Val::Int(at.and_then(|at| i64::try_from(at).ok()).unwrap_or(-1))
}

fn quantities_and_versions<'a>(name: &str, args: &[Val<'a>]) -> CallResult<'a> {
    let quantity = |text: &str| Quantity::parse(text).map_err(|error| EvalError::other(error.to_string()));
    let version = |text: &str, lenient: bool| {
        let parsed = semver::Semver::parse(text, lenient);
        parsed.ok_or_else(|| EvalError::other(format!("invalid semver {text:?}")))
    };
    Some(match (name, args) {
        ("quantity", [Val::Str(text)]) => quantity(text).map(Val::Quantity),
        ("isQuantity", [Val::Str(text)]) => Ok(Val::Bool(quantity(text).is_ok())),
        ("sign", [Val::Quantity(q)]) => Ok(Val::Int(q.cmp(&Quantity::ZERO) as i64)),
        ("isInteger", [Val::Quantity(q)]) => Ok(Val::Bool(as_integer(q).is_some())),
        ("asInteger", [Val::Quantity(q)]) => {
            as_integer(q).map(Val::Int).ok_or_else(|| EvalError::other("cannot convert value to integer"))
        }
        #[allow(clippy::cast_precision_loss)]
        ("asApproximateFloat", [Val::Quantity(q)]) => Ok(Val::Double(q.milli_value() as f64 / 1000.0)),
        ("add", [Val::Quantity(a), b]) => operand(b).map(|b| Val::Quantity(a.plus(&b))),
        ("sub", [Val::Quantity(a), b]) => operand(b).map(|b| Val::Quantity(a.minus(&b))),
        ("isGreaterThan", [a @ (Val::Quantity(_) | Val::Semver(_)), b]) => a.compare(b).map(|o| Val::Bool(o.is_gt())),
        ("isLessThan", [a @ (Val::Quantity(_) | Val::Semver(_)), b]) => a.compare(b).map(|o| Val::Bool(o.is_lt())),
        ("compareTo", [a @ (Val::Quantity(_) | Val::Semver(_)), b]) => a.compare(b).map(|o| Val::Int(o as i64)),
        ("semver", [Val::Str(text)]) => version(text, false).map(|v| Val::Semver(Arc::new(v))),
        ("semver", [Val::Str(text), Val::Bool(lenient)]) => version(text, *lenient).map(|v| Val::Semver(Arc::new(v))),
        ("isSemver", [Val::Str(text)]) => Ok(Val::Bool(version(text, false).is_ok())),
        ("isSemver", [Val::Str(text), Val::Bool(lenient)]) => Ok(Val::Bool(version(text, *lenient).is_ok())),
        ("major", [Val::Semver(v)]) => Ok(Val::Int(i64::try_from(v.major).unwrap_or(i64::MAX))),
        ("minor", [Val::Semver(v)]) => Ok(Val::Int(i64::try_from(v.minor).unwrap_or(i64::MAX))),
        ("patch", [Val::Semver(v)]) => Ok(Val::Int(i64::try_from(v.patch).unwrap_or(i64::MAX))),
        _ => return None,
    })
}

fn operand(value: &Val<'_>) -> Result<Quantity> {
    match value {
        Val::Quantity(quantity) => Ok(*quantity),
        Val::Int(units) => Ok(Quantity::from_units(*units, coracle_api_meta::quantity::Format::DecimalSi)),
        _ => Err(EvalError::Overload),
    }
}

fn as_integer(quantity: &Quantity) -> Option<i64> {
    let units = quantity.value();
    let same = Quantity::from_units(units, quantity.format()) == *quantity;
    same.then_some(units)
}

fn optional<'a>(name: &str, args: &[Val<'a>]) -> CallResult<'a> {
    Some(match (name, args) {
        ("optional.none", []) => Ok(Val::Optional(None)),
        ("optional.of", [value]) => Ok(Val::some(value.clone())),
        ("optional.ofNonZeroValue", [value]) => {
            let zero = match value {
                Val::Null => true,
                Val::Bool(set) => !set,
                Val::Int(value) => *value == 0,
                Val::Uint(value) => *value == 0,
                Val::Double(value) => *value == 0.0,
                Val::Str(_) | Val::Bytes(_) | Val::List(_) | Val::Map(_) | Val::Json(..) => value.size() == 0,
                _ => false,
            };
            Ok(if zero { Val::Optional(None) } else { Val::some(value.clone()) })
        }
        ("hasValue", [Val::Optional(inner)]) => Ok(Val::Bool(inner.is_some())),
        ("value", [Val::Optional(inner)]) => inner
            .as_ref()
            .map(|inner| inner.as_ref().clone())
            .ok_or_else(|| EvalError::other("optional.none() dereference")),
        _ => return None,
    })
}

/// Accessors of timestamps and durations.
fn dates<'a>(name: &str, member: bool, args: &[Val<'a>]) -> CallResult<'a> {
    if !member || !name.starts_with("get") {
        return None;
    }
    if let [Val::Duration(nanos)] = args {
        let divisor = match name {
            "getHours" => 3_600_000_000_000,
            "getMinutes" => 60_000_000_000,
            "getSeconds" => 1_000_000_000,
            "getMilliseconds" => 1_000_000,
            _ => return None,
        };
        return Some(Ok(Val::Int(nanos / divisor)));
    }
    let (at, zone) = match args {
        [Val::Timestamp(at)] => (*at, TimeZone::UTC),
        [Val::Timestamp(at), Val::Str(zone)] => match time_zone(zone) {
            Some(zone) => (*at, zone),
            None => return Some(Err(EvalError::other(format!("unknown time zone {zone}")))),
        },
        _ => return None,
    };
    let local = Zoned::new(at, zone);
    Some(Ok(Val::Int(match name {
        "getFullYear" => i64::from(local.year()),
        "getMonth" => i64::from(local.month()) - 1,
        "getDate" => i64::from(local.day()),
        "getDayOfMonth" => i64::from(local.day()) - 1,
        "getDayOfWeek" => i64::from(local.weekday().to_sunday_zero_offset()),
        "getDayOfYear" => i64::from(local.day_of_year()) - 1,
        "getHours" => i64::from(local.hour()),
        "getMinutes" => i64::from(local.minute()),
        "getSeconds" => i64::from(local.second()),
        "getMilliseconds" => i64::from(local.millisecond()),
        _ => return None,
    })))
}

/// Parses an offset (`+02:00`) or an IANA zone name.
fn time_zone(name: &str) -> Option<TimeZone> {
    if matches!(name, "UTC" | "Z" | "") {
        return Some(TimeZone::UTC);
    }
    if !name.contains(':') {
        // Go's zone names are case-sensitive.
        return TimeZone::get(name).ok().filter(|zone| zone.iana_name() == Some(name));
    }
    let (negative, rest) = match name.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, name.strip_prefix('+').unwrap_or(name)),
    };
    let (hours, minutes) = rest.split_once(':')?;
    let seconds = hours.parse::<i32>().ok()? * 3600 + minutes.parse::<i32>().ok()? * 60;
    let offset = jiff::tz::Offset::from_seconds(if negative { -seconds } else { seconds }).ok()?;
    Some(TimeZone::fixed(offset))
}

pub(crate) fn string_list<'a>(items: impl Iterator<Item = String>) -> Val<'a> {
    Val::list(items.map(Val::text).collect())
}
