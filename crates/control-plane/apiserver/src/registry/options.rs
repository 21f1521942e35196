//! Options of writes, from the query or the body. Source: `metav1.{Create,Update,Patch,Delete}Options`.

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, FieldPath, Gvk, Status, Value};

use crate::http::Ctx;
use crate::http::negotiate::content_type;

/// What is done about unknown and duplicate fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FieldValidation {
    Ignore,
    Warn,
    Strict,
}

#[derive(Debug, Clone)]
pub(crate) struct WriteOptions {
    pub dry_run: bool,
    pub validation: FieldValidation,
    pub field_manager: String,
    pub force: bool,
}

const FIELD_MANAGER_BYTES_MAX: usize = 128;

impl WriteOptions {
    pub(crate) fn read(ctx: &Ctx) -> Result<Self, Status> {
        let kind = match ctx.info.verb.as_str() {
            "create" => "CreateOptions",
            "patch" => "PatchOptions",
            _ => "UpdateOptions",
        };
        Self::checked(ctx, kind, Vec::new())
    }

    /// As [`Self::read`], for a patch: applying wants a manager, and only applying knows force.
    pub(crate) fn read_patch(ctx: &Ctx, is_apply: bool) -> Result<Self, Status> {
        let mut errors = Vec::new();
        if is_apply && ctx.query.get("fieldManager").is_empty() {
            errors.push(FieldError::required(&FieldPath::new("fieldManager"), "is required for apply patch"));
        }
        if !is_apply && ctx.query.has("force") {
            errors.push(FieldError::forbidden(&FieldPath::new("force"), "may not be specified for non-apply patch"));
        }
        Self::checked(ctx, "PatchOptions", errors)
    }

    fn checked(ctx: &Ctx, kind: &str, mut errors: Vec<FieldError>) -> Result<Self, Status> {
        let sent = ctx.query.get("fieldManager");
        field_manager(sent, &mut errors);
        let dry_run = dry_run(&ctx.query.all("dryRun").collect::<Vec<_>>(), &mut errors);
        let validation = match ctx.query.get("fieldValidation") {
            "" | "Warn" => FieldValidation::Warn,
            "Strict" => FieldValidation::Strict,
            "Ignore" => FieldValidation::Ignore,
            other => {
                let supported = ["", "Ignore", "Strict", "Warn"];
                errors.push(FieldError::not_supported(&FieldPath::new("fieldValidation"), other, &supported));
                FieldValidation::Warn
            }
        };
        refuse(kind, &errors)?;
        let field_manager = if sent.is_empty() { manager_of(ctx.user_agent()) } else { sent.to_owned() };
        Ok(Self { dry_run, validation, field_manager, force: ctx.query.flag("force") })
    }
}

/// The answer to options that do not hold.
fn refuse(kind: &str, errors: &[FieldError]) -> Result<(), Status> {
    if errors.is_empty() {
        return Ok(());
    }
    Err(Status::invalid(&Gvk::new("meta.k8s.io", "v1", kind), "", errors))
}

fn field_manager(name: &str, errors: &mut Vec<FieldError>) {
    let path = || FieldPath::new("fieldManager");
    if name.len() > FIELD_MANAGER_BYTES_MAX {
        errors.push(FieldError::too_long(&path(), FIELD_MANAGER_BYTES_MAX));
    }
    for (position, letter) in name.char_indices().filter(|(_, letter)| letter.is_control()) {
        let text = format!("invalid character U+{:04X} (at position {position})", letter as u32);
        errors.push(FieldError::invalid(&path(), name, text));
    }
}

fn dry_run(values: &[&str], errors: &mut Vec<FieldError>) -> bool {
    if values.iter().any(|value| *value != "All") {
        errors.push(FieldError::not_supported(&FieldPath::new("dryRun"), values.to_vec(), &["All"]));
    }
    !values.is_empty()
}

/// The part of a user agent before its first slash.
fn manager_of(agent: &str) -> String {
    let name = agent.split('/').next().unwrap_or_default();
    let mut short = String::with_capacity(name.len().min(FIELD_MANAGER_BYTES_MAX));
    short.extend(name.chars().filter(|c| !c.is_control()).take(FIELD_MANAGER_BYTES_MAX));
    if short.is_empty() { "unknown".to_owned() } else { short }
}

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
    /// The older way to say it, which is also in `propagation`.
    pub orphan_dependents: Option<bool>,
    pub uid: Option<String>,
    pub resource_version: Option<String>,
    pub dry_run: bool,
    /// Admission saw another request that the deletion is part of.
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
        let why = "orphanDependents and deletionPropagation cannot be both set";
        errors.push(FieldError::invalid(&path, text, why));
    }
    found.or(orphan.map(orphaning))
}

impl DeleteOptions {
    /// From the body when there is one, else from the query.
    pub(crate) fn read(ctx: &Ctx, body: &[u8]) -> Result<Self, Status> {
        let options = if body.is_empty() { Self::from_query(ctx)? } else { Self::from_body(ctx, body)? };
        let _ = ctx.delete_options.set(options.shown());
        Ok(options)
    }

    /// As hooks and policies see them.
    fn shown(&self) -> Value {
        let mut shown = coracle_json::json!({"kind": "DeleteOptions", "apiVersion": "meta.k8s.io/v1"});
        let mut add = |field: &str, value: Value| shown[field] = value;
        if let Some(seconds) = self.grace_period_seconds {
            add("gracePeriodSeconds", seconds.into());
        }
        if self.uid.is_some() || self.resource_version.is_some() {
            let mut preconditions = coracle_api_meta::Map::new();
            let said = [("uid", &self.uid), ("resourceVersion", &self.resource_version)];
            for (field, value) in said.into_iter().filter_map(|(field, value)| Some((field, value.as_ref()?))) {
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
        shown
    }

    fn from_query(ctx: &Ctx) -> Result<Self, Status> {
        let orphan = ctx.query.has("orphanDependents").then(|| ctx.query.flag("orphanDependents"));
        let seconds = super::list_options::number(&ctx.query, "gracePeriodSeconds")?;
        let mut errors = Vec::new();
        let propagation = propagation(ctx.query.get("propagationPolicy"), orphan, &mut errors);
        let dry_run = dry_run(&ctx.query.all("dryRun").collect::<Vec<_>>(), &mut errors);
        refuse("DeleteOptions", &errors)?;
        Ok(Self { grace_period_seconds: seconds, propagation, orphan_dependents: orphan, dry_run, ..Self::default() })
    }

    fn from_body(ctx: &Ctx, body: &[u8]) -> Result<Self, Status> {
        const SCHEME: &str = "k8s.io/apimachinery/pkg/apis/meta/internalversion/scheme/register.go:27";
        let value = super::objects::decode_plain(content_type(&ctx.headers), body, "DeleteOptions")?;
        // Of any group and version, as upstream takes them.
        let kind = value.kind();
        if !matches!(kind, "" | "DeleteOptions") {
            let version = if value.api_version().is_empty() { "meta.k8s.io/v1" } else { value.api_version() };
            return Err(Status::bad_request(format!(
                "no kind {kind:?} is registered for version {version:?} in scheme {SCHEME:?}"
            )));
        }
        ctx.trail.request(&value);
        Self::from_value(&value)
    }

    /// From a `DeleteOptions` object.
    pub(crate) fn from_value(value: &Value) -> Result<Self, Status> {
        let text = |path: &[&str]| value.at(path).and_then(Value::as_str).map(str::to_owned);
        let orphan = value.get("orphanDependents").and_then(Value::as_bool);
        let dry = value.get("dryRun").and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
        let dry: Vec<&str> = dry.iter().filter_map(Value::as_str).collect();
        let mut errors = Vec::new();
        let propagation = propagation(value.str_at(&["propagationPolicy"]), orphan, &mut errors);
        let dry_run = dry_run(&dry, &mut errors);
        refuse("DeleteOptions", &errors)?;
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

fn orphaning(orphan: bool) -> Propagation {
    if orphan { Propagation::Orphan } else { Propagation::Background }
}
