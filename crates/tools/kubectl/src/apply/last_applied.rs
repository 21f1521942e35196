//! The annotation in which client-side apply keeps the manifest.

use anyhow::{Context as _, Result, ensure};
use clap::Subcommand;
use coracle_api_merge::{ThreeWay, create_three_way_json_merge_patch, create_three_way_merge_patch};
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::Patch;
use coracle_json::json;

use crate::manifest::Files;
use crate::output::{compact, indented};
use crate::selection::{Selection, Source};
use crate::session::Session;
use crate::target::{Target, schema_of};
use crate::write::WriteFlags;

pub const ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Prints the manifests that were last applied.
    ViewLastApplied {
        /// Objects, such as `deployment web`.
        what: Vec<String>,
        #[command(flatten)]
        selection: Selection,
        /// Output format.
        #[arg(long, short, value_name = "FORMAT", default_value = "yaml", value_parser = ["yaml", "json"])]
        output: String,
    },
    /// Records manifests as applied, and changes nothing else.
    SetLastApplied {
        #[command(flatten)]
        files: Files,
        /// Also does so for objects that were never applied.
        #[arg(long)]
        create_annotation: bool,
        #[command(flatten)]
        write: WriteFlags,
    },
}

pub async fn run(session: &Session, command: &Command) -> Result<()> {
    let missing =
        |target: &Target| format!("no last-applied-configuration annotation found on resource: {}", target.name());
    match command {
        Command::ViewLastApplied { what, selection, output } => {
            for target in selection.load(session, what, Source::Server.into()).await?.all()? {
                let manifest = coracle_json::from_str(text(&target.object).with_context(|| missing(&target))?)?;
                print!("{}", if output == "json" { indented(&manifest, "  ")? } else { crate::to_yaml(&manifest) });
            }
        }
        Command::SetLastApplied { files, create_annotation, write } => {
            let writer = write.writer("kubectl")?;
            for mut target in Selection::of(files, "").load(session, &[], Source::Manifest.into()).await?.all()? {
                let manifest = compact(&target.object) + "\n";
                target.refresh().await?;
                ensure!(
                    *create_annotation || text(&target.object).is_some(),
                    "{}, to create the annotation, run the command with --create-annotation",
                    missing(&target)
                );
                if text(&target.object) == Some(&manifest) {
                    println!("set-last-applied {}: no changes required.", target.name());
                    continue;
                }
                writer
                    .patch(&mut target, &Patch::Merge(json!({"metadata": {"annotations": {ANNOTATION: manifest}}})))
                    .await?;
                writer.report(&target.object, "configured")?;
            }
        }
    }
    Ok(())
}

pub fn text(object: &Value) -> Option<&str> {
    object["metadata"]["annotations"][ANNOTATION].as_str()
}

/// Removes the annotation, and leaves `annotations` at least empty. Stored manifests have that field, so a patch for a
/// manifest without it would remove all annotations.
pub fn clear(object: &mut Value) {
    let mut annotations = object.annotations().cloned().unwrap_or_default();
    annotations.shift_remove(ANNOTATION);
    object.set_meta("annotations", annotations);
}

/// Stores the object's JSON in the annotation, in the same bytes as stock kubectl.
pub fn store(object: &mut Value) {
    clear(object);
    let manifest = compact(object) + "\n";
    object["metadata"]["annotations"][ANNOTATION] = manifest.into();
}

/// Brings the annotation up to date if the object has it.
pub fn refresh(object: &mut Value) {
    if text(object).is_some() {
        store(object);
    }
}

/// Computes a strategic merge patch for built-in kinds, or a merge patch for custom resources.
pub fn three_way(desired: &Value, live: &Value, overwrite: bool) -> Result<Patch> {
    let last = text(live).filter(|text| !text.is_empty()).map(coracle_json::from_str::<Value>).transpose();
    let last = last.context("read the last applied configuration")?.unwrap_or_default();
    let Some(schema) = schema_of(desired) else {
        return Ok(Patch::Merge(create_three_way_json_merge_patch(&last, desired, live)));
    };

    let mode = if overwrite { ThreeWay::Overwrite } else { ThreeWay::Reject };
    let patch = create_three_way_merge_patch(coracle_api_schema::builtin(), schema, &last, desired, live, mode);
    Ok(Patch::Strategic(patch.with_context(|| format!("create the patch for {:?}", live.name()))?))
}
