//! The options of write requests, from the query or the body.
//! Source: `metav1.{Create,Update,Patch,Delete}Options`.

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, FieldPath, Gate, Gvk, Status, Value};

use crate::http::Ctx;
use crate::http::negotiate::content_type;

const UNSAFE_DELETION: &str = "ignoreStoreReadErrorWithClusterBreakingPotential";

/// How unknown and duplicate fields are handled.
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

    /// Like [`Self::read`], for a patch. Apply requires `fieldManager`, and only apply accepts `force`.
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
        check_errors(kind, &errors)?;
        let field_manager = if sent.is_empty() { manager_of(ctx.user_agent()) } else { sent.to_owned() };
        Ok(Self { dry_run, validation, field_manager, force: ctx.query.flag("force") })
    }
}

/// Returns an Invalid status if there are any errors.
fn check_errors(kind: &str, errors: &[FieldError]) -> Result<(), Status> {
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
    for (position, character) in name.char_indices().filter(|(_, character)| character.is_control()) {
        let text = format!("invalid character U+{:04X} (at position {position})", character as u32);
        errors.push(FieldError::invalid(&path(), name, text));
    }
}

fn dry_run(values: &[&str], errors: &mut Vec<FieldError>) -> bool {
    if values.iter().any(|value| *value != "All") {
        errors.push(FieldError::not_supported(&FieldPath::new("dryRun"), values.to_vec(), &["All"]));
    }
    !values.is_empty()
}

/// Returns the default field manager: the user agent up to its first slash.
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
        let value = super::objects::decode_plain(content_type(&ctx.headers), body, "DeleteOptions")?;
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
    if !is_requested || !ctx.server.version().has(Gate::AllowUnsafeMalformedObjectDeletion) {
        return Ok(());
    }
    check_errors("DeleteOptions", &[FieldError::forbidden(&FieldPath::new(UNSAFE_DELETION), "is not supported")])
}

fn orphaning(orphan: bool) -> Propagation {
    if orphan { Propagation::Orphan } else { Propagation::Background }
}
