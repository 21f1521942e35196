//! Server-side apply, which also takes over the fields of an earlier client-side apply.

use anyhow::{Result, anyhow};
use coracle_api_merge::{FieldSet, PathElement};
use coracle_api_meta::{ObjectExt as _, Value, reason};
use coracle_client::{Patch, WriteParams};
use coracle_json::json;

use super::last_applied::{self, ANNOTATION};
use crate::ServerError;
use crate::fields::named;
use crate::target::Target;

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

pub async fn apply(target: &mut Target, params: &WriteParams, force: bool) -> Result<()> {
    let manifest = Patch::Apply(target.object.clone());
    target.patch(&manifest, params, force).await.map_err(|error| {
        match ServerError::has_reason(&error, reason::CONFLICT) {
            true => anyhow!("{error}\n{CONFLICT_ADVICE}"),
            false => error,
        }
    })?;

    if params.dry_run || !target.subresource.is_empty() || !entries(&target.object).iter().any(is_client_side) {
        return Ok(());
    }
    match take_over(target, params).await {
        // This removes the fields that only the old manifest had.
        Ok(()) => target.patch(&manifest, params, force).await?,
        Err(error) => {
            eprintln!("Warning: the fields of client-side apply keep their manager until the next apply: {error:#}")
        }
    }
    Ok(())
}

fn entries(object: &Value) -> &[Value] {
    object["metadata"]["managedFields"].items()
}

fn is_client_side(entry: &Value) -> bool {
    let path = ["metadata", "annotations", ANNOTATION].map(PathElement::field);
    entry["operation"] == "Update" && FieldSet::from_value(&entry["fieldsV1"]).is_ok_and(|fields| fields.has(&path))
}

/// Source: `client-go/util/csaupgrade`.
async fn take_over(target: &mut Target, params: &WriteParams) -> Result<()> {
    // The server keeps the annotation current for this manager, so that client-side apply still works.
    if params.field_manager == "kubectl" {
        let mut holder = named(target.object.api_version(), target.object.kind(), target.name());
        holder.set_meta("annotations", json!({ANNOTATION: last_applied::text(&target.object)}));
        let params = WriteParams { field_manager: "kubectl-last-applied".to_owned(), ..params.clone() };
        target.patch(&Patch::Apply(holder), &params, false).await?;
    }

    let mut conflicts = 0;
    loop {
        let (old, mut kept): (Vec<Value>, Vec<Value>) =
            entries(&target.object).iter().cloned().partition(is_client_side);
        let is_own = |it: &&mut Value| {
            it["manager"] == *params.field_manager && it["operation"] == "Apply" && it["subresource"].is_null()
        };
        for own in kept.iter_mut().filter(is_own) {
            for entry in &old {
                own["fieldsV1"] = FieldSet::from_value(&own["fieldsV1"])?
                    .union(&FieldSet::from_value(&entry["fieldsV1"])?)
                    .to_value();
            }
        }
        let patch = json!({"metadata": {"managedFields": kept, "resourceVersion": target.object.resource_version()}});
        match target.patch(&Patch::Merge(patch), params, false).await {
            Err(error) if ServerError::has_reason(&error, reason::CONFLICT) && conflicts < super::CONFLICTS_MAX => {
                conflicts += 1
            }
            result => return result,
        }
        target.refresh().await?;
    }
}
