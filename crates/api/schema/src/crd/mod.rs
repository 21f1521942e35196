//! Custom resources: validates a CRD version's `openAPIV3Schema` and compiles it for handling requests.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/apiserver/schema` (structural schemas) and `.../validation`. CEL rules
//! (`x-kubernetes-validations`) are evaluated by [`CompiledSchema::validate_rules`].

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
use coracle_api_meta::{FieldError, FieldPath, KubeVersion, Value, regexp::SizeBudget};

use crate::{Capped as _, REPORTS_MAX};
use crate::{
    decode::{DecodeError, strict_problem},
    model::{Schemas, TypeId},
};
use node::Node;

/// The compiled schema of one CRD version.
#[derive(Debug, Clone)]
pub struct CompiledSchema {
    /// Types for patch and server-side apply; `root` is the type of the object.
    pub schemas: Arc<Schemas>,
    /// The type of the whole object, in `schemas`.
    pub root: TypeId,
    node: Node,
    /// Whether the schema declares embedded resources.
    has_embedded: bool,
}

/// Maximum total size of the compiled patterns in all versions of a CRD.
const PATTERNS_BYTES_MAX: usize = 512 << 20;

/// State shared by the versions of a CRD: the size budgets for regular expressions in patterns and in rules.
#[derive(Debug)]
pub struct CompileContext {
    patterns: SizeBudget,
    rules: Env,
}

impl CompileContext {
    /// Creates a context whose rules may use the CEL functions of a Kubernetes version.
    #[must_use]
    pub fn new(version: KubeVersion) -> Self {
        Self { patterns: SizeBudget::new(PATTERNS_BYTES_MAX), rules: Env { version, ..Env::default() } }
    }
}

impl Default for CompileContext {
    fn default() -> Self {
        Self::new(KubeVersion::NEWEST)
    }
}

/// Validates and compiles the schema of a version. Errors are those of CRD creation, under `path`
/// (`...openAPIV3Schema`).
pub fn compile(schema: &Value, path: &FieldPath) -> Result<CompiledSchema, Vec<FieldError>> {
    compile_with(&CompileContext::default(), schema, path, false)
}

/// Like [`compile`], for one of several versions. If the CRD already has this schema (`is_stored`), the cost limit for
/// a single rule does not apply.
pub fn compile_with(
    shared: &CompileContext,
    schema: &Value,
    path: &FieldPath,
    is_stored: bool,
) -> Result<CompiledSchema, Vec<FieldError>> {
    let mut node = Node::read(schema, &shared.patterns);
    let mut errors = structural::check(&node, path);
    if errors.is_empty() {
        shape::check_defaults(&node, path, &mut errors);
    }
    openapi::check(schema, path, &mut errors);
    if errors.is_empty() {
        errors = rules::compile(&mut node, path, if is_stored { u64::MAX } else { RULE_COST_MAX }, &shared.rules);
    }
    if errors.is_empty() {
        errors = rules::check_defaults(&node, path);
    }
    if errors.is_empty() { Ok(CompiledSchema::new(node)) } else { Err(errors) }
}

/// Returns the formats in a schema that are not recognized and therefore ignored.
#[must_use]
pub fn unknown_formats(schema: &Value) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    format::collect_unknown(schema, &mut found);
    found
}

/// Compiles the schema of a stored CRD without validating it. Unsupported constructs accept any value.
#[must_use]
pub fn compile_stored(schema: &Value) -> CompiledSchema {
    let shared = CompileContext::default();
    let mut node = Node::read(schema, &shared.patterns);
    rules::compile(&mut node, &FieldPath::default(), u64::MAX, &shared.rules);
    CompiledSchema::new(node)
}

/// Returns the schema for a version that has none, which preserves all fields.
#[must_use]
pub fn schemaless() -> CompiledSchema {
    CompiledSchema::new(Node { preserve_unknown: true, ty: "object".to_owned(), ..Node::default() })
}

impl CompiledSchema {
    fn new(node: Node) -> Self {
        let (schemas, root) = model::build(&node);
        Self { schemas: Arc::new(schemas), root, has_embedded: embedded::has_embedded(&node), node }
    }

    /// Normalizes the metadata of a decoded object, prunes unknown fields and nulls, and applies defaults. Returns the
    /// strict decoding errors (`unknown field "spec.foo"`).
    pub fn prune_and_default(&self, object: &mut Value) -> Result<Vec<String>, DecodeError> {
        let mut problems = Vec::new();
        if let Some(metadata) = object.get_mut("metadata") {
            let decoded = embedded::read_metadata(metadata, &FieldPath::new("metadata"))?;
            *metadata = decoded.value;
            problems = decoded.strict_errors;
        }
        problems.extend(self.prune_schema(object));
        let mut inner = Vec::new();
        for (path, pointer) in self.locations(object) {
            let found = object.pointer_mut(&pointer).map(|resource| embedded::coerce(resource, &path));
            inner.extend_capped(found.transpose()?.unwrap_or_default());
        }
        inner.sort();
        problems.extend(inner);
        self.default(object);
        Ok(problems)
    }

    /// Prunes unknown fields from a stored or converted object.
    pub fn prune(&self, object: &mut Value) {
        self.prune_schema(object);
        for (path, pointer) in self.locations(object) {
            // Malformed values were stored under another schema and are kept.
            let _ = object.pointer_mut(&pointer).map(|inner| embedded::coerce(inner, &path));
        }
    }

    fn prune_schema(&self, object: &mut Value) -> Vec<String> {
        let mut paths = Vec::new();
        shape::prune_root(object, &self.node, &mut paths);
        paths.sort();
        paths.iter().take(REPORTS_MAX).map(|path| strict_problem("unknown", path)).collect()
    }

    fn locations(&self, object: &Value) -> Vec<embedded::EmbeddedLocation> {
        if self.has_embedded { embedded::locations(&self.node, object) } else { Vec::new() }
    }

    /// Drops nulls that the schema does not allow, and applies defaults.
    pub fn default(&self, object: &mut Value) {
        shape::drop_nulls(object, Some(&self.node));
        shape::default(object, &self.node);
    }

    /// Applies defaults to a new object if its status has a default.
    pub fn default_status(&self, object: &mut Value) {
        if self.node.properties.get("status").is_some_and(|status| status.default.is_some()) {
            self.default(object);
        }
    }

    /// Validates an object against the schema, except for CEL rules. Values unchanged from `old` are ratcheted.
    #[must_use]
    pub fn validate(&self, object: &Value, old: Option<&Value>) -> Vec<FieldError> {
        let mut errors = validate::value(&self.node, object, old, &FieldPath::default());
        errors.extend(old.into_iter().flat_map(|old| validate::type_meta(&self.node, object, old)));
        errors
    }

    /// Like [`CompiledSchema::validate`], but only for `status`, for writes to that subresource.
    #[must_use]
    pub fn validate_status(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        let status = self.node.properties.get("status").zip(object.get("status"));
        let path = FieldPath::new("status");
        status.map(|(node, status)| validate::value(node, status, old.get("status"), &path)).unwrap_or_default()
    }

    /// Returns the embedded resources of an object with their paths.
    #[must_use]
    pub fn embedded<'v>(&self, object: &'v Value) -> Vec<(FieldPath, &'v Value)> {
        self.locations(object)
            .into_iter()
            .filter_map(|(path, pointer)| Some((path, object.pointer(&pointer)?)))
            .collect()
    }

    /// Validates list uniqueness and CEL rules. Some kinds of earlier errors in `found` cause the rules to be skipped.
    /// Ratcheted rule failures are added to `warnings`.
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
        errors.extend(rules::evaluate(&self.node, object, old, found, warnings));
        errors
    }
}
