//! `kubectl apply`: client-side three-way merge, or server-side apply.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::Args;
use coracle_api_meta::{Value, object::ObjectExt as _, reason};
use coracle_api_schema::builtin;
use coracle_client::{Error, Patch, PatchParams, WriteParams};

use super::connection::Connection;
use super::create::write_params;
use super::discovery::{Discovery, Resource};
use super::manifest::{self, Document};
use super::output::sorted;
use super::write::{DryRun, WriteFlags};
use crate::kubectl_error;
use crate::server_error::with_file_name;

/// The annotation in which client-side apply stores the last applied configuration.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// Advice printed after a list of field conflicts.
const CONFLICT_ADVICE: &str = "\
Please review the fields above--they currently have other managers. Here
are the ways you can resolve this warning:
* If you intend to manage all of these fields, please re-run the apply
  command with the `--force-conflicts` flag.
* If you do not intend to manage all of the fields, please edit your
  manifest to remove references to the fields that should keep their
  current managers.
* You may co-own fields by updating your manifest to match the existing
  value; in this case, you'll become the manager if the other manager(s)
  stop managing the field (remove it from their configuration).
See https://kubernetes.io/docs/reference/using-api/server-side-apply/#conflicts";

#[derive(Debug, Args)]
pub struct Options {
    /// Manifest file, directory or URL, or `-` for standard input.
    #[arg(long = "filename", short = 'f', value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Reads directories recursively.
    #[arg(long, short = 'R')]
    recursive: bool,
    /// Uses server-side apply, which tracks field ownership.
    #[arg(long)]
    server_side: bool,
    /// Takes ownership of conflicting fields; use with --server-side.
    #[arg(long)]
    force_conflicts: bool,
    /// Name of the field manager; use with --server-side.
    #[arg(long, default_value = "kubectl")]
    field_manager: String,
    /// How to handle unknown fields: `strict`, `warn` or `ignore`.
    #[arg(long, value_name = "HOW", default_value = "strict")]
    validate: String,
    #[command(flatten)]
    write: WriteFlags,
}

pub async fn run(connection: &Connection, options: &Options) -> Result<ExitCode> {
    let discovery = Discovery::load(&connection.client).await?;
    let mut code = ExitCode::SUCCESS;
    for document in manifest::read(&options.files, options.recursive).await? {
        let (resource, namespace) = document.resolve(&discovery, connection)?;
        let applied = if options.write.dry_run == DryRun::Client {
            match resource.api(&connection.client, &namespace).get(document.name()?).await {
                Err(error) if error.is_not_found() => Ok("created"),
                found => found.map(|_| "configured").map_err(kubectl_error),
            }
        } else if options.server_side {
            server_side(connection, options, &document, resource, &namespace).await
        } else {
            client_side(connection, options, &document, resource, &namespace).await
        };
        match applied {
            Ok(what) if options.write.output.is_none() || options.write.dry_run != DryRun::None => {
                options.write.report(resource, &document.object, what)?;
            }
            Ok(what) => {
                let stored = resource.api(&connection.client, &namespace).get(document.object.name()).await;
                options.write.report(resource, &coracle_json::from_slice(&stored.map_err(kubectl_error)?)?, what)?;
            }
            Err(error) => {
                eprintln!("{:#}", with_file_name(error, "applying", &document.origin));
                code = ExitCode::FAILURE;
            }
        }
    }
    Ok(code)
}

async fn server_side(
    connection: &Connection,
    options: &Options,
    document: &Document,
    resource: &Resource,
    namespace: &str,
) -> Result<&'static str> {
    let write = write_params(options.write.dry_run, &options.validate, &options.field_manager)?;
    let params = PatchParams { write, force: options.force_conflicts };
    let api = resource.api(&connection.client, namespace);
    let patch = Patch::Apply(document.object.clone());
    let after = api.patch(document.object.name(), "", &patch, &params).await.map_err(apply_error)?;
    warn(deletion_warning(&coracle_json::from_slice(&after)?));
    Ok("serverside-applied")
}

fn apply_error(error: Error) -> anyhow::Error {
    match error {
        Error::Api(status) if status.is(reason::CONFLICT) => {
            anyhow::anyhow!("error: {}\n{CONFLICT_ADVICE}", status.message)
        }
        other => kubectl_error(other),
    }
}

fn warn(text: Option<String>) {
    if let Some(text) = text {
        eprintln!("Warning: {text}");
    }
}

fn deletion_warning(object: &Value) -> Option<String> {
    let text = || format!("Detected changes to resource {} which is currently being deleted.", object.name());
    (!object.meta_str("deletionTimestamp").is_empty()).then(text)
}

/// Returns the warning for an object without the last-applied annotation. `resource` is a plural such as `configmaps`.
fn missing_annotation_warning(live: &Value, resource: &str) -> Option<String> {
    let text = || {
        format!(
            "resource {resource}/{} is missing the {LAST_APPLIED} annotation which is required by kubectl apply. kubectl apply should only be used on resources created declaratively by either kubectl create --save-config or kubectl apply. The missing annotation will be patched automatically.",
            live.name()
        )
    };
    let applied = live.annotations().is_some_and(|annotations| annotations.contains_key(LAST_APPLIED));
    (!applied).then(text)
}

async fn client_side(
    connection: &Connection,
    options: &Options,
    document: &Document,
    resource: &Resource,
    namespace: &str,
) -> Result<&'static str> {
    let write: WriteParams = write_params(options.write.dry_run, &options.validate, "kubectl-client-side-apply")?;
    let api = resource.api(&connection.client, namespace);
    let mut desired = document.object.clone();
    if resource.namespaced {
        desired.set_meta("namespace", namespace);
    }
    annotate(&mut desired)?;
    let name = desired.name().to_owned();
    let live: Value = match api.get(&name).await {
        Ok(bytes) => coracle_json::from_slice(&bytes)?,
        Err(error) if error.is_not_found() => {
            let created = api.create(desired.to_string().into_bytes(), &write).await.map_err(kubectl_error);
            created.map_err(|error| with_file_name(error, "creating", &document.origin))?;
            return Ok("created");
        }
        Err(error) => return Err(kubectl_error(error)),
    };
    warn(missing_annotation_warning(&live, &resource.gvr.resource));
    let patch = three_way(&desired, &live)?;
    if patch_value(&patch).as_object().is_none_or(coracle_json::Map::is_empty) {
        warn(deletion_warning(&live));
        return Ok("unchanged");
    }
    let before = live.resource_version().to_owned();
    let params = PatchParams { write, force: false };
    let after: Value = coracle_json::from_slice(&api.patch(&name, "", &patch, &params).await.map_err(kubectl_error)?)?;
    warn(deletion_warning(&after));
    Ok(if after.resource_version() == before && !params.write.dry_run { "unchanged" } else { "configured" })
}

fn patch_value(patch: &Patch) -> &Value {
    let (Patch::Json(value) | Patch::Merge(value) | Patch::Strategic(value) | Patch::Apply(value)) = patch;
    value
}

/// Stores the object's JSON, excluding the last-applied annotation, in that annotation.
fn annotate(object: &mut Value) -> Result<()> {
    let mut stripped = object.clone();
    let annotations = |object: &mut Value| -> Option<coracle_json::Map<String, Value>> {
        object.get("metadata")?.get("annotations")?.as_object().cloned()
    };
    let mut entries = annotations(&mut stripped).unwrap_or_default();
    entries.shift_remove(LAST_APPLIED);
    stripped.set_meta("annotations", entries.clone());
    let text = format!("{}\n", escape_like_go(&coracle_json::to_string(&sorted(&stripped))?));
    entries.insert(LAST_APPLIED.to_owned(), text.into());
    object.set_meta("annotations", entries);
    Ok(())
}

/// Escapes JSON like Go, so that upstream kubectl sees no difference. Source: `encoding/json.HTMLEscape`.
fn escape_like_go(json: &str) -> String {
    let mut text = String::with_capacity(json.len());
    for c in json.chars() {
        match c {
            // These characters can only occur inside strings.
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => text.push_str(&format!("\\u{:04x}", u32::from(c))),
            other => text.push(other),
        }
    }
    text
}

/// Computes a strategic merge patch for built-in kinds, or a merge patch for custom resources.
fn three_way(desired: &Value, live: &Value) -> Result<Patch> {
    let last = live.annotations().and_then(|annotations| annotations.get(LAST_APPLIED)).and_then(Value::as_str);
    let last: Value = match last {
        Some(text) => coracle_json::from_str(text).context("read the last applied configuration")?,
        None => Value::Null,
    };
    let schemas = builtin();
    match desired.gvk().and_then(|gvk| schemas.kind(&gvk)) {
        Some(ty) => {
            let mode = coracle_api_merge::ThreeWay::Overwrite;
            let patch = coracle_api_merge::create_three_way_merge_patch(schemas, ty, &last, desired, live, mode)
                .map_err(|error| anyhow::anyhow!("create the patch: {error}"))?;
            Ok(Patch::Strategic(patch))
        }
        None => Ok(Patch::Merge(coracle_api_merge::create_three_way_json_merge_patch(&last, desired, live))),
    }
}

#[cfg(test)]
mod tests {
    use coracle_api_meta::Status;
    use coracle_json::json;

    use super::*;

    #[test]
    fn warns_about_missing_annotation_and_pending_deletion() {
        let live = json!({"metadata": {"name": "a"}});
        let text = missing_annotation_warning(&live, "configmaps").expect("a warning");
        assert!(text.starts_with("resource configmaps/a is missing the kubectl.kubernetes.io/last-applied-"), "{text}");
        assert_eq!(deletion_warning(&live), None);
        let terminating = json!({"metadata": {"name": "a", "deletionTimestamp": "2026-01-01T00:00:00Z",
            "annotations": {LAST_APPLIED: "{}"}}});
        assert_eq!(missing_annotation_warning(&terminating, "configmaps"), None);
        let text = deletion_warning(&terminating).expect("a warning");
        assert_eq!(text, "Detected changes to resource a which is currently being deleted.");
    }

    #[test]
    fn conflict_errors_include_advice() {
        let status = Status { reason: reason::CONFLICT.into(), message: "Apply failed".into(), ..Status::default() };
        let text = apply_error(Error::Api(Box::new(status))).to_string();
        assert!(text.starts_with("error: Apply failed\nPlease review the fields above--"), "{text}");
    }
}
