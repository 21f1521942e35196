//! The annotations of a Node through which the control plane asks for work on directories, and the node responds.
//!
//! Both are JSON objects, keyed by the name of a directory in the volumes directory. A request stays until its PV has
//! changed, and a result until its request is gone. Every operation can be repeated.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

pub(crate) use coracle_api_access::admission::node_isolation::VOLUME_REQUESTS as REQUESTS_ANNOTATION;
use coracle_api_types::Object as _;
use coracle_json::{Value, json};
use coracle_well_known::{names, volume_dirs};
use k8s_openapi::api::core::v1::Node;

/// The annotation in which a node that serves requests names its volumes directory.
pub const DIRECTORY_ANNOTATION: &str = names::VOLUMES_DIRECTORY;
pub(crate) const RESULTS_ANNOTATION: &str = names::VOLUME_RESULTS;
/// Begins a request for a named disk.
const ON_DISK: &str = "on disk: ";
const PATH_BYTES_MAX: usize = 3072;
const ERROR_CHARS_MAX: usize = 400;

/// What a node is to do with a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    /// Create it, with this limit in bytes.
    Create(u64),
    /// Change its limit to these bytes.
    Resize(u64),
    /// Remove it with its contents.
    Remove,
    /// Remove it if it is empty: no PV was created for it.
    Discard,
}

/// An operation that a node has tried.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Outcome {
    pub operation: Operation,
    /// Why it failed. The node keeps trying.
    pub error: Option<String>,
}

pub(crate) type Requests = BTreeMap<String, Operation>;
pub(crate) type Results = BTreeMap<String, Outcome>;

impl Operation {
    fn parse(text: &str) -> Option<Self> {
        match text.split_once(' ') {
            Some(("create", bytes)) => bytes.parse().ok().map(Self::Create),
            Some(("resize", bytes)) => bytes.parse().ok().map(Self::Resize),
            None if text == "remove" => Some(Self::Remove),
            None if text == "discard" => Some(Self::Discard),
            _ => None,
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Create(bytes) => write!(formatter, "create {bytes}"),
            Self::Resize(bytes) => write!(formatter, "resize {bytes}"),
            Self::Remove => formatter.write_str("remove"),
            Self::Discard => formatter.write_str("discard"),
        }
    }
}

impl Outcome {
    pub fn new(operation: Operation, error: Option<&str>) -> Self {
        Self { operation, error: error.map(|error| error.chars().take(ERROR_CHARS_MAX).collect()) }
    }
}

/// Returns the node's volumes directory, unless it has named none that a PV can have.
pub(crate) fn directory_of(node: &Node) -> Option<&Path> {
    let path = Path::new(node.annotation(DIRECTORY_ANNOTATION).filter(|path| path.len() <= PATH_BYTES_MAX)?);
    path.is_absolute().then_some(path)
}

pub(crate) fn requests_of(node: &Node) -> Requests {
    entries(node, REQUESTS_ANNOTATION, |request| Operation::parse(request.as_str()?.trim_start_matches(ON_DISK)))
}

pub(crate) fn results_of(node: &Node) -> Results {
    let outcome =
        |result: &Value| Some(Outcome::new(Operation::parse(result["request"].as_str()?)?, result["error"].as_str()));
    entries(node, RESULTS_ANNOTATION, outcome)
}

/// Returns a merge patch of the Node.
pub(crate) fn requests_patch(requests: &Requests) -> Value {
    patch(REQUESTS_ANNOTATION, requests, |name, operation| {
        format!("{}{operation}", volume_dirs::disk_of(name).map_or("", |_| ON_DISK)).into()
    })
}

/// Returns a merge patch of the Node.
pub(crate) fn results_patch(results: &Results) -> Value {
    patch(
        RESULTS_ANNOTATION,
        results,
        |_, outcome| json!({"request": outcome.operation.to_string(), "error": outcome.error}),
    )
}

/// Skips what is unreadable, and names that would lead out of the volumes directory.
fn entries<T>(node: &Node, annotation: &str, parse: impl Fn(&Value) -> Option<T>) -> BTreeMap<String, T> {
    let all: Option<Value> =
        node.annotation(annotation).and_then(|text| coracle_json::from_slice(text.as_bytes()).ok());
    let all = all.iter().filter_map(Value::as_object).flatten();
    let named = all.filter(|(name, _)| Path::new(name.as_str()).file_name().is_some_and(|file| file == name.as_str()));
    named.filter_map(|(name, value)| Some((name.clone(), parse(value)?))).collect()
}

fn patch<T>(annotation: &str, entries: &BTreeMap<String, T>, encode: impl Fn(&str, &T) -> Value) -> Value {
    let object: Value = entries.iter().map(|(name, entry)| (name.clone(), encode(name, entry))).collect();
    json!({"metadata": {"annotations": {(annotation): (!entries.is_empty()).then(|| object.to_string())}}})
}
