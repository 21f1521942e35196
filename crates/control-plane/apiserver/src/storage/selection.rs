//! Label and field selection for list, watch and deletecollection.

use std::borrow::Cow;
use std::sync::Arc;

use coracle_api_meta::selector::{FieldTerm, Requirement};
use coracle_api_meta::{FieldSelector, LabelSelector, Status, Value};
use coracle_store::{Entry, Indexed, Range, Watch};

use super::entry_cache::{EntryCache, tags};
use super::resources::{Custom, Resource, Target, object_key};
use super::{conversion, objects};
use crate::request::query::Query;
use crate::storage;

/// The parsed selectors of a request.
pub(crate) struct Selection {
    labels: LabelSelector,
    /// Terms on name and namespace, which the key alone decides.
    names: FieldSelector,
    fields: FieldSelector,
    /// The prefix of all matching keys.
    pub prefix: String,
}

impl Selection {
    /// Parses the selectors. A non-empty `name`, from the path or the field selector, is the only object that was
    /// authorized, so the selection is restricted to it.
    /// Source: `ListResource` of the handlers.
    pub(crate) fn read(target: &Target, query: &Query, name: &str) -> Result<Self, Status> {
        let resource = &target.resource;
        let label_text = query.get("labelSelector");
        let labels = LabelSelector::parse(label_text).map_err(|error| Status::bad_request(error.to_string()))?;
        let mut fields =
            FieldSelector::parse(query.get("fieldSelector")).map_err(|error| Status::bad_request(error.to_string()))?;
        if !name.is_empty() && fields.is_everything() {
            fields.terms.push(FieldTerm { field: "metadata.name".to_owned(), value: name.to_owned(), equal: true });
        } else if !name.is_empty() && fields.required("metadata.name") != Some(name) {
            return Err(Status::bad_request("fieldSelector metadata.name doesn't match requested name"));
        }
        for term in &mut fields.terms {
            term.field = objects::selectable_field(resource, &term.field)
                .ok_or_else(|| Status::bad_request(objects::not_selectable(resource, &term.field)))?;
        }
        let prefix = prefix(target, &fields);
        let (names, rest) = fields.terms.into_iter().partition(|term| is_name(&term.field));
        Ok(Self { labels, names: FieldSelector { terms: names }, fields: FieldSelector { terms: rest }, prefix })
    }

    pub(crate) fn is_everything(&self) -> bool {
        self.labels.is_everything() && self.fields.is_everything() && self.names.is_everything()
    }

    /// Returns the range of the store that can contain matches.
    pub(crate) fn range(&self, resource: &Resource) -> Range {
        let required = self.labels.requirements.iter().filter_map(|requirement| match requirement {
            Requirement::Equals(key, value) => Some((key.as_str(), value.as_str())),
            _ => None,
        });
        let collection = Arc::clone(&resource.collection);
        Range {
            collection,
            prefix: self.prefix.clone(),
            tags: tags(required),
            indexed: self.node(resource),
            ..Range::default()
        }
    }

    /// Returns the index lookup for a selection of the pods of one node.
    pub(crate) fn node(&self, resource: &Resource) -> Option<Indexed> {
        let is_pods = resource.group.is_empty() && resource.plural == "pods";
        let node = self.fields.required("spec.nodeName").filter(|node| is_pods && !node.is_empty())?;
        Some(on_node(node))
    }

    /// Keeps changes of other objects, or on other nodes, from waking a watch.
    pub(crate) fn narrow(&self, resource: &Resource, watch: Watch) -> Watch {
        if self.names.required("metadata.name").is_some_and(|name| !name.is_empty()) && !self.prefix.is_empty() {
            return watch.only_name(&self.prefix);
        }
        match self.node(resource) {
            Some(node) => watch.only_indexed(node),
            None => watch,
        }
    }

    pub(crate) fn matches(&self, resource: &Resource, entry: &Entry) -> bool {
        if !self.names_match(entry.name()) {
            return false;
        }
        if self.labels.is_everything() && self.fields.is_everything() {
            return true;
        }
        let cache = EntryCache::of(entry);
        if !self.labels.is_everything() && !cache.match_labels(entry, &self.labels) {
            return false;
        }
        match &resource.custom {
            Some(custom) if !self.fields.is_everything() => self.custom_fields_match(custom, entry),
            _ => self.fields.matches_with(|field| Cow::Borrowed(cache.field(resource, entry, field))),
        }
    }

    /// Matches the fields in the requested version of a custom resource.
    fn custom_fields_match(&self, custom: &Custom, entry: &Entry) -> bool {
        let values = EntryCache::custom_fields(entry, custom, || {
            let object = conversion::served(custom, entry).and_then(|bytes| storage::parse(&bytes))?;
            Ok(objects::custom_values(custom, &object))
        });
        let value = |field: &str| values.iter().find(|(name, _)| name == field).map_or("", |(_, value)| value.as_str());
        self.fields.matches_with(|field| Cow::Borrowed(value(field)))
    }

    fn names_match(&self, item: &str) -> bool {
        if self.names.is_everything() {
            return true;
        }
        let (namespace, name) = item.split_once('/').unwrap_or(("", item));
        self.names.matches_with(|field| Cow::Borrowed(if field == "metadata.name" { name } else { namespace }))
    }
}

/// Returns the index lookup for the pods of a node.
pub(crate) fn on_node(node: &str) -> Indexed {
    Indexed::new(node_name, node)
}

fn node_name(pod: &[u8]) -> String {
    let pod = Value::parse_lazy(pod, "spec").unwrap_or_default();
    pod["spec"]["nodeName"].as_str().unwrap_or_default().to_owned()
}

fn is_name(field: &str) -> bool {
    matches!(field, "metadata.name" | "metadata.namespace")
}

/// Returns the longest key prefix of all matches. An exact name also stays in the selector, because longer names share
/// the prefix.
fn prefix(target: &Target, fields: &FieldSelector) -> String {
    let mut namespace = target.namespace.clone();
    if namespace.is_empty() && target.resource.namespaced {
        fields.required("metadata.namespace").unwrap_or_default().clone_into(&mut namespace);
    }
    let name = fields.required("metadata.name").unwrap_or_default();
    if !target.resource.namespaced {
        return name.to_owned();
    }
    if namespace.is_empty() { String::new() } else { object_key(&namespace, name) }
}
