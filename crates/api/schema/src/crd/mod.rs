//! Custom resources: a version's `openAPIV3Schema`, checked and compiled to what requests need.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/apiserver/schema` (structural schemas) and `.../validation`. Rules in CEL
//! (`x-kubernetes-validations`) are kept but not evaluated here.

mod embedded;
mod format;
mod model;
mod node;
mod openapi;
mod rules;
mod shape;
mod structural;
mod validate;

use std::{collections::BTreeSet, sync::Arc};

use coracle_api_cel::{Env, RULE_COST_MAX};
use coracle_api_meta::{FieldError, FieldPath, Value, regexp::Room};

use crate::{
    decode::{DecodeError, strict_problem},
    model::{Schemas, TypeId},
};
use node::Node;

/// A version of a custom resource, ready for requests.
#[derive(Debug, Clone)]
pub struct Compiled {
    /// Types for patching and applying; `root` is the object.
    pub schemas: Arc<Schemas>,
    pub root: TypeId,
    node: Node,
    /// Objects may hold others.
    holds_objects: bool,
}

/// What the patterns of all versions of a definition take together.
const PATTERNS_BYTES_MAX: usize = 512 << 20;

/// What the versions of a definition share: room for their regular expressions, in patterns and in rules.
#[derive(Debug)]
pub struct Shared {
    patterns: Room,
    rules: Env,
}

impl Default for Shared {
    fn default() -> Self {
        Self { patterns: Room::new(PATTERNS_BYTES_MAX), rules: Env::default() }
    }
}

/// Compiles the schema of a version. Errors are those of creating the definition, at `path` (`...openAPIV3Schema`).
pub fn compile(schema: &Value, path: &FieldPath) -> Result<Compiled, Vec<FieldError>> {
    compile_with(&Shared::default(), schema, path, false)
}

/// As [`compile`], for one of many versions. No rule of a schema that the definition has already costs too much by itself.
pub fn compile_with(
    shared: &Shared,
    schema: &Value,
    path: &FieldPath,
    is_known: bool,
) -> Result<Compiled, Vec<FieldError>> {
    let mut node = Node::read(schema, &shared.patterns);
    let mut errors = structural::check(&node, path);
    if errors.is_empty() {
        shape::check_defaults(&node, path, &mut errors);
    }
    openapi::check(schema, path, &mut errors);
    if errors.is_empty() {
        errors = rules::compile(&mut node, path, if is_known { u64::MAX } else { RULE_COST_MAX }, &shared.rules);
    }
    if errors.is_empty() {
        errors = rules::check_defaults(&node, path);
    }
    if errors.is_empty() { Ok(Compiled::of(node)) } else { Err(errors) }
}

/// Formats in a schema that mean nothing, and are passed over.
#[must_use]
pub fn unknown_formats(schema: &Value) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    format::unknown(schema, &mut found);
    found
}

/// Compiles without checks, for definitions that were stored before; what is not understood accepts everything.
#[must_use]
pub fn compile_stored(schema: &Value) -> Compiled {
    let shared = Shared::default();
    let mut node = Node::read(schema, &shared.patterns);
    rules::compile(&mut node, &FieldPath::default(), u64::MAX, &shared.rules);
    Compiled::of(node)
}

/// A version without schema: every field is kept.
#[must_use]
pub fn schemaless() -> Compiled {
    Compiled::of(Node { preserve_unknown: true, ty: "object".to_owned(), ..Node::default() })
}

impl Compiled {
    fn of(node: Node) -> Self {
        let (schemas, root) = model::build(&node);
        Self { schemas: Arc::new(schemas), root, holds_objects: embedded::may_hold(&node), node }
    }

    /// Brings a decoded object into shape: metadata as Go leaves it, unknown fields dropped, nulls and defaults. Gives the
    /// strict problems (`unknown field "spec.foo"`).
    pub fn admit(&self, object: &mut Value) -> Result<Vec<String>, DecodeError> {
        let mut problems = Vec::new();
        if let Some(metadata) = object.get_mut("metadata") {
            let decoded = embedded::read_metadata(metadata, &FieldPath::new("metadata"))?;
            *metadata = decoded.value;
            problems = decoded.strict;
        }
        problems.extend(self.prune_schema(object));
        let mut inner = Vec::new();
        for (path, pointer) in self.places(object) {
            let found = object.pointer_mut(&pointer).map(|own| embedded::coerce(own, &path));
            inner.extend(found.transpose()?.unwrap_or_default());
        }
        inner.sort();
        problems.extend(inner);
        self.default(object);
        Ok(problems)
    }

    /// Drops the fields of a stored or converted object that the schema does not know.
    pub fn prune(&self, object: &mut Value) {
        self.prune_schema(object);
        for (path, pointer) in self.places(object) {
            // What has the wrong shape was stored under another schema, and stays.
            let _ = object.pointer_mut(&pointer).map(|inner| embedded::coerce(inner, &path));
        }
    }

    fn prune_schema(&self, object: &mut Value) -> Vec<String> {
        let mut paths = Vec::new();
        shape::prune_root(object, &self.node, &mut paths);
        paths.sort();
        paths.iter().map(|path| strict_problem("unknown", path)).collect()
    }

    fn places(&self, object: &Value) -> Vec<embedded::Place> {
        if self.holds_objects { embedded::places(&self.node, object) } else { Vec::new() }
    }

    /// Drops nulls that no schema allows and fills in defaults.
    pub fn default(&self, object: &mut Value) {
        shape::drop_nulls(object, Some(&self.node));
        shape::default(object, &self.node);
    }

    /// Gives a new object the status that it has by default.
    pub fn default_status(&self, object: &mut Value) {
        if self.node.properties.get("status").is_some_and(|status| status.default.is_some()) {
            self.default(object);
        }
    }

    /// Holds an object against the schema, its rules apart. What is as in `old` may stay invalid.
    #[must_use]
    pub fn validate(&self, object: &Value, old: Option<&Value>) -> Vec<FieldError> {
        validate::value(&self.node, object, old, &FieldPath::default())
    }

    /// As [`Compiled::validate`], for a write of the status, which alone is held against the schema.
    #[must_use]
    pub fn validate_status(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        let status = self.node.properties.get("status").zip(object.get("status"));
        let path = FieldPath::new("status");
        status.map(|(node, status)| validate::value(node, status, old.get("status"), &path)).unwrap_or_default()
    }

    /// The objects inside an object, with their paths.
    #[must_use]
    pub fn embedded<'v>(&self, object: &'v Value) -> Vec<(FieldPath, &'v Value)> {
        self.places(object).into_iter().filter_map(|(path, pointer)| Some((path, object.pointer(&pointer)?))).collect()
    }

    /// Uniqueness in lists, and rules in CEL; some of what was `found` before makes these pointless. Rules that `old` broke in the
    /// same way give `warnings`.
    #[must_use]
    pub fn validate_rules(
        &self,
        object: &Value,
        old: Option<&Value>,
        found: &[FieldError],
        warnings: &mut Vec<String>,
    ) -> Vec<FieldError> {
        let mut errors = Vec::new();
        if old.is_none_or(|old| shape::duplicates(&self.node, old).is_empty()) {
            errors = shape::duplicates(&self.node, object);
        }
        errors.extend(rules::hold(&self.node, object, old, found, warnings));
        errors
    }
}
