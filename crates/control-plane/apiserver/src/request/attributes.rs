//! Describes a request to authorizers and to the audit policy.

use coracle_api_access::{Attributes, Requirement, Selectors};
use coracle_api_meta::{FieldSelector, LabelSelector, selector};

use super::RequestCtx;
use super::query::Query;
use super::request_info::RequestInfo;

/// Returns the request's selectors, if any. Invalid ones are left for the handler to reject.
pub(crate) fn selectors(info: &RequestInfo, query: &Query) -> Option<Selectors> {
    if !info.is_resource || !matches!(info.verb.as_str(), "list" | "watch" | "deletecollection") {
        return None;
    }
    read_selectors(query.get("fieldSelector"), query.get("labelSelector"))
}

pub(crate) fn read_selectors(field: &str, label: &str) -> Option<Selectors> {
    if field.is_empty() && label.is_empty() {
        return None;
    }
    Some(Selectors {
        field: FieldSelector::parse(field).map(|selector| field_terms(&selector)).unwrap_or_default(),
        label: LabelSelector::parse(label).map(|selector| label_terms(&selector)).unwrap_or_default(),
    })
}

pub(crate) fn field_terms(selector: &FieldSelector) -> Vec<Requirement> {
    let term = |term: &selector::FieldTerm| Requirement {
        key: term.field.clone(),
        operator: if term.equal { "In" } else { "NotIn" },
        values: vec![term.value.clone()],
    };
    selector.terms.iter().map(term).collect()
}

pub(crate) fn label_terms(selector: &LabelSelector) -> Vec<Requirement> {
    use selector::Requirement as Label;
    let term = |term: &Label| {
        let (operator, values) = match term {
            Label::Equals(_, value) => ("In", vec![value.clone()]),
            Label::NotEquals(_, value) => ("NotIn", vec![value.clone()]),
            Label::In(_, values) => ("In", values.iter().cloned().collect()),
            Label::NotIn(_, values) => ("NotIn", values.iter().cloned().collect()),
            Label::Exists(_) => ("Exists", Vec::new()),
            Label::NotExists(_) => ("DoesNotExist", Vec::new()),
            // Authorizers do not support ordering operators.
            Label::GreaterThan(..) | Label::LessThan(..) => return None,
        };
        Some(Requirement { key: term.key().to_owned(), operator, values })
    };
    selector.requirements.iter().filter_map(term).collect()
}

/// Returns the request's authorization attributes.
pub(crate) fn attributes(ctx: &RequestCtx) -> Attributes<'_> {
    let attributes = attributes_of(&ctx.info, &ctx.user, ctx.selectors.as_ref());
    if ctx.reads_history { Attributes { subresource: "history", ..attributes } } else { attributes }
}

pub(crate) fn attributes_of<'a>(
    info: &'a RequestInfo,
    user: &'a coracle_api_meta::UserInfo,
    selectors: Option<&'a Selectors>,
) -> Attributes<'a> {
    if !info.is_resource {
        return Attributes { path: Some(&info.path), ..Attributes::resource(user, &info.verb, "", "") };
    }
    Attributes {
        subresource: &info.subresource,
        namespace: &info.namespace,
        name: &info.name,
        version: &info.version,
        selectors,
        ..Attributes::resource(user, &info.verb, &info.group, &info.resource)
    }
}
