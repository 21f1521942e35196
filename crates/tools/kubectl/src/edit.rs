//! `edit`: sends what the user changes in an editor as a patch. Source: `kubectl/pkg/cmd/util/editor`.

use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::Patch;

use crate::output::{compact, indented, without_managed_fields};
use crate::selection::{Needs, Selection, Source};
use crate::session::Session;
use crate::target::{Target, body, difference};
use crate::write::{RecordFlag, SaveFlag, ValidateFlag, WriteFlags, Writer};
use crate::{manifest, to_yaml};

const HEADING: &str = "\
# Please edit the object below. Lines beginning with a '#' will be ignored,
# and an empty file will abort the edit. If an error occurs while saving this file will be
# reopened with the relevant failures.
#
";

#[derive(Debug, Args)]
pub struct Options {
    /// Objects to edit, such as `deployment web`. Each opens in turn.
    what: Vec<String>,
    #[command(flatten)]
    selection: Selection,
    /// Format of the text to edit.
    #[arg(long, short, value_name = "FORMAT", default_value = "yaml", value_parser = ["yaml", "json"])]
    output: String,
    /// Prints the patch.
    #[arg(long)]
    output_patch: bool,
    /// Edits a subresource, such as `status`.
    #[arg(long, value_name = "NAME")]
    subresource: Option<String>,
    /// Name under which the server records who owns the fields.
    #[arg(long, value_name = "NAME", default_value = "kubectl-edit")]
    field_manager: String,
    #[command(flatten)]
    validate: ValidateFlag,
    #[command(flatten)]
    record: RecordFlag,
    #[command(flatten)]
    save: SaveFlag,
}

/// What became of the text that the editor left.
enum Outcome {
    Saved,
    Unchanged,
    /// The user can correct this.
    Invalid(String),
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    let writer = WriteFlags::default().writer(&options.field_manager)?;
    let writer = writer.validating(&options.validate).recording(&options.record).saving(&options.save);
    let needs = Needs { implies_all: true, ..Source::Server.into() };
    let targets = options.selection.load(session, &options.what, needs).await?.all()?;
    ensure!(!targets.is_empty(), "edit cancelled, no objects found");

    for mut target in targets {
        if let Some(subresource) = &options.subresource {
            target.subresource.clone_from(subresource);
            target.refresh().await?;
        }
        let object = without_managed_fields(&target.object);
        let original = if options.output == "json" {
            indented(&object, "    ")?
        } else {
            format!("{HEADING}{}", to_yaml(&object))
        };
        // Only its owner can read it, for the object may be a Secret.
        let file = tempfile::Builder::new().prefix("kubectl-edit-").suffix(&format!(".{}", options.output)).tempfile();
        let path = file.context("create a file for the editor")?.into_temp_path();
        std::fs::write(&path, &original)?;

        let result = edit(&target, &path, options, &writer).await;
        if result.is_err() && std::fs::read(&path).is_ok_and(|text| text != original.as_bytes()) {
            eprintln!("A copy of your changes has been stored to {:?}", path.keep()?.display().to_string());
        }
        result?;
    }
    Ok(())
}

/// Opens the editor until the text is accepted, or the user leaves a rejected text as it is.
async fn edit(target: &Target, path: &Path, options: &Options, writer: &Writer) -> Result<()> {
    let mut rejected: Option<(String, String)> = None;
    loop {
        launch(path)?;
        let text = manifest::read_file(path)?;
        // Only the heading is dropped: further down, a line that begins with `#` may be part of a value.
        let text: String = text.split_inclusive('\n').skip_while(|line| line.starts_with('#')).collect();
        if let Some((_, reason)) = rejected.filter(|(before, _)| *before == text) {
            bail!("{reason}\nerror: Edit cancelled, no valid changes were saved.");
        }
        match save(target, &text, options, writer).await? {
            Outcome::Saved => println!("{} edited", target.qualified_name()),
            Outcome::Unchanged => eprintln!("Edit cancelled, no changes made."),
            Outcome::Invalid(reason) => {
                let comment: String = reason.lines().map(|line| format!("# {line}\n")).collect();
                std::fs::write(path, format!("{HEADING}{comment}#\n{text}"))?;
                rejected = Some((text, reason));
                continue;
            }
        }
        return Ok(());
    }
}

fn launch(path: &Path) -> Result<()> {
    let named = |variable: &str| std::env::var(variable).ok().filter(|editor| !editor.is_empty());
    let editor = named("KUBE_EDITOR").or_else(|| named("EDITOR")).unwrap_or_else(|| "vi".to_owned());
    let status = std::process::Command::new("sh").args(["-c", &format!("{editor} \"$1\""), "sh"]).arg(path).status();
    ensure!(status?.success(), "there was a problem with the editor {editor:?}");
    Ok(())
}

async fn save(target: &Target, text: &str, options: &Options, writer: &Writer) -> Result<Outcome> {
    let patch = match patch(&without_managed_fields(&target.object), text, writer) {
        Ok(Some(patch)) => patch,
        Ok(None) => return Ok(Outcome::Unchanged),
        Err(error) => return Ok(Outcome::Invalid(error.to_string())),
    };
    if options.output_patch {
        println!("Patch: {}", compact(body(&patch)));
    }
    match writer.patch(&mut target.clone(), &patch).await {
        Err(error) if crate::errors::status(&error).is_some_and(|it| matches!(it.code, 400 | 422)) => {
            Ok(Outcome::Invalid(error.to_string()))
        }
        result => result.map(|()| Outcome::Saved),
    }
}

/// Returns the user's changes alone, so that what others changed meanwhile stays. `None` if there are none.
fn patch(original: &Value, text: &str, writer: &Writer) -> Result<Option<Patch>> {
    let documents = manifest::parse(text, "the edited file")?;
    let edited = match documents.as_slice() {
        [] => return Ok(None),
        [one] => &one.object,
        _ => bail!("the edited file has more than one object"),
    };
    ensure!(
        manifest::is_well_formed(edited)
            && edited.gvk() == original.gvk()
            && edited.object_key() == original.object_key(),
        "at least one of apiVersion, kind, namespace and name was changed"
    );
    if edited == original {
        return Ok(None);
    }
    let mut edited = edited.clone();
    writer.annotate(&mut edited)?;
    difference(original, &edited).map(Some)
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn the_patch_holds_only_the_changes() -> Result<()> {
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a", "resourceVersion": "7"},
            "data": {"script": "#!/bin/sh\n# old\n", "gone": "1"}});
        let writer = WriteFlags::default().writer("")?;
        let patch = |original: &Value, text: &str| patch(original, text, &writer);
        let text = to_yaml(&map);
        assert_eq!((patch(&map, &text)?, patch(&map, "")?), (None, None));
        let edited = text.replace("# old", "# new").replace("  gone: \"1\"\n", "");
        let expected = json!({"data": {"script": "#!/bin/sh\n# new\n", "gone": null}});
        assert_eq!(patch(&map, &edited)?, Some(Patch::Strategic(expected)));
        for invalid in [text.replace("name: a", "name: b"), format!("{text}---\n{text}"), "a: [".to_owned()] {
            assert!(patch(&map, &invalid).is_err(), "{invalid}");
        }
        Ok(())
    }
}
