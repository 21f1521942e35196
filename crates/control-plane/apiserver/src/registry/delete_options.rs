//! The options of deletions, from the query or the body.
//! Source: `metav1.{Create,Update,Patch,Delete}Options`.

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, FieldPath, Gate, Status, Value};

use super::Ctx;
use crate::request::negotiate::content_type;
use crate::request::options::{check_errors, dry_run};

const UNSAFE_DELETION: &str = "ignoreStoreReadErrorWithClusterBreakingPotential";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Propagation {
    Orphan,
    Background,
    Foreground,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct DeleteOptions {
    pub grace_period_seconds: Option<i64>,
    pub propagation: Option<Propagation>,
    /// The deprecated form of `propagation`, which reflects it.
    pub orphan_dependents: Option<bool>,
    pub uid: Option<String>,
    pub resource_version: Option<String>,
    pub dry_run: bool,
    /// The deletion is part of another request that was already admitted, such as an eviction.
    pub is_admitted: bool,
}

/// Source: `ValidateDeleteOptions`.
fn propagation(text: &str, orphan: Option<bool>, errors: &mut Vec<FieldError>) -> Option<Propagation> {
    let path = FieldPath::new("propagationPolicy");
    let found = match text {
        "" => None,
        "Orphan" => Some(Propagation::Orphan),
        "Background" => Some(Propagation::Background),
        "Foreground" => Some(Propagation::Foreground),
        other => {
            let supported = ["Foreground", "Background", "Orphan", "nil"];
            errors.push(FieldError::not_supported(&path, other, &supported));
            None
        }
    };
    if !text.is_empty() && orphan.is_some() {
        let message = "orphanDependents and deletionPropagation cannot be both set";
        errors.push(FieldError::invalid(&path, text, message));
    }
    found.or(orphan.map(orphaning))
}

impl DeleteOptions {
    /// Parses the options from the body, or from the query if the body is empty.
    pub(crate) fn read(ctx: &Ctx, body: &[u8]) -> Result<Self, Status> {
        let options = if body.is_empty() { Self::from_query(ctx)? } else { Self::from_body(ctx, body)? };
        let _ = ctx.delete_options.set(options.to_value());
        Ok(options)
    }

    /// Returns the options as webhooks and policies see them.
    fn to_value(&self) -> Value {
        let mut object = coracle_json::json!({"kind": "DeleteOptions", "apiVersion": "meta.k8s.io/v1"});
        let mut add = |field: &str, value: Value| object[field] = value;
        if let Some(seconds) = self.grace_period_seconds {
            add("gracePeriodSeconds", seconds.into());
        }
        if self.uid.is_some() || self.resource_version.is_some() {
            let mut preconditions = coracle_api_meta::Map::new();
            let fields = [("uid", &self.uid), ("resourceVersion", &self.resource_version)];
            for (field, value) in fields.into_iter().filter_map(|(field, value)| Some((field, value.as_ref()?))) {
                preconditions.insert(field.to_owned(), value.as_str().into());
            }
            add("preconditions", preconditions.into());
        }
        if let Some(orphan) = self.orphan_dependents {
            add("orphanDependents", orphan.into());
        } else if let Some(propagation) = self.propagation {
            add("propagationPolicy", format!("{propagation:?}").into());
        }
        if self.dry_run {
            add("dryRun", coracle_json::json!(["All"]));
        }
        object
    }

    fn from_query(ctx: &Ctx) -> Result<Self, Status> {
        refuse_unsafe_deletion(ctx, ctx.query.flag(UNSAFE_DELETION))?;
        let orphan = ctx.query.has("orphanDependents").then(|| ctx.query.flag("orphanDependents"));
        let seconds = super::list_options::number(&ctx.query, "gracePeriodSeconds")?;
        let mut errors = Vec::new();
        let propagation = propagation(ctx.query.get("propagationPolicy"), orphan, &mut errors);
        let dry_run = dry_run(&ctx.query.all("dryRun").collect::<Vec<_>>(), &mut errors);
        check_errors("DeleteOptions", &errors)?;
        Ok(Self { grace_period_seconds: seconds, propagation, orphan_dependents: orphan, dry_run, ..Self::default() })
    }

    fn from_body(ctx: &Ctx, body: &[u8]) -> Result<Self, Status> {
        const SCHEME: &str = "k8s.io/apimachinery/pkg/apis/meta/internalversion/scheme/register.go:27";
        let value = crate::storage::objects::decode_plain(content_type(&ctx.headers), body, "DeleteOptions")?;
        // As upstream, any `apiVersion` is accepted.
        let kind = value.kind();
        if !matches!(kind, "" | "DeleteOptions") {
            let version = if value.api_version().is_empty() { "meta.k8s.io/v1" } else { value.api_version() };
            return Err(Status::bad_request(format!(
                "no kind {kind:?} is registered for version {version:?} in scheme {SCHEME:?}"
            )));
        }
        ctx.audit.request(&value);
        refuse_unsafe_deletion(ctx, value[UNSAFE_DELETION] == true)?;
        Self::from_value(&value)
    }

    /// Parses a `DeleteOptions` object.
    pub(crate) fn from_value(value: &Value) -> Result<Self, Status> {
        let text = |path: &[&str]| value.at(path).and_then(Value::as_str).map(str::to_owned);
        let orphan = value.get("orphanDependents").and_then(Value::as_bool);
        let dry = value.get("dryRun").and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
        let dry: Vec<&str> = dry.iter().filter_map(Value::as_str).collect();
        let mut errors = Vec::new();
        let propagation = propagation(value.str_at(&["propagationPolicy"]), orphan, &mut errors);
        let dry_run = dry_run(&dry, &mut errors);
        check_errors("DeleteOptions", &errors)?;
        Ok(Self {
            grace_period_seconds: value.get("gracePeriodSeconds").and_then(Value::as_i64),
            propagation,
            orphan_dependents: orphan,
            uid: text(&["preconditions", "uid"]),
            resource_version: text(&["preconditions", "resourceVersion"]),
            dry_run,
            is_admitted: false,
        })
    }
}

/// The feature is absent. In versions that have its gate off, upstream ignores the option.
fn refuse_unsafe_deletion(ctx: &Ctx, is_requested: bool) -> Result<(), Status> {
    if !is_requested || !ctx.registry.storage.version().has(Gate::AllowUnsafeMalformedObjectDeletion) {
        return Ok(());
    }
    check_errors("DeleteOptions", &[FieldError::forbidden(&FieldPath::new(UNSAFE_DELETION), "is not supported")])
}

fn orphaning(orphan: bool) -> Propagation {
    if orphan { Propagation::Orphan } else { Propagation::Background }
}
