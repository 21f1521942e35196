//! The options of creates, updates and patches.

use coracle_api_meta::{FieldError, FieldPath, Gvk, Status};

use super::RequestCtx;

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
    /// A new object keeps its field managers, its generation and its status.
    pub recreate: bool,
}

const FIELD_MANAGER_BYTES_MAX: usize = 128;

impl WriteOptions {
    pub(crate) fn read(ctx: &RequestCtx) -> Result<Self, Status> {
        let kind = match ctx.info.verb.as_str() {
            "create" => "CreateOptions",
            "patch" => "PatchOptions",
            _ => "UpdateOptions",
        };
        Self::checked(ctx, kind, Vec::new())
    }

    /// Like [`Self::read`], for a patch. Apply requires `fieldManager`, and only apply accepts `force`.
    pub(crate) fn read_patch(ctx: &RequestCtx, is_apply: bool) -> Result<Self, Status> {
        let mut errors = Vec::new();
        if is_apply && ctx.query.get("fieldManager").is_empty() {
            errors.push(FieldError::required(&FieldPath::new("fieldManager"), "is required for apply patch"));
        }
        if !is_apply && ctx.query.has("force") {
            errors.push(FieldError::forbidden(&FieldPath::new("force"), "may not be specified for non-apply patch"));
        }
        Self::checked(ctx, "PatchOptions", errors)
    }

    fn checked(ctx: &RequestCtx, kind: &str, mut errors: Vec<FieldError>) -> Result<Self, Status> {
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
        Ok(Self { dry_run, validation, field_manager, force: ctx.query.flag("force"), recreate: false })
    }
}

/// Returns an Invalid status if there are any errors.
pub(crate) fn check_errors(kind: &str, errors: &[FieldError]) -> Result<(), Status> {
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

pub(crate) fn dry_run(values: &[&str], errors: &mut Vec<FieldError>) -> bool {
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
