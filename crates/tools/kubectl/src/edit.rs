//! `edit`: sends what the user changes in an editor as a patch. Source: `kubectl/pkg/cmd/util/editor`.

use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_json::json;

use crate::errors::{Failures, status};
use crate::output::{compact, indented, list, without_managed_fields};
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
    /// Objects to edit, such as `deployment web`. Several open as one list.
    what: Vec<String>,
    #[command(flatten)]
    selection: Selection,
    /// Format of the text to edit [default: yaml]. Also prints the result in it.
    #[arg(long, short, value_name = "FORMAT", value_parser = ["yaml", "json"])]
    output: Option<String>,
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

/// The objects in the editor, each as it was last shown or saved.
struct Editing<'a> {
    targets: Vec<Target>,
    options: &'a Options,
    writer: Writer,
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    let mut flags = WriteFlags::default();
    flags.print.output = options.output.clone().unwrap_or_default();
    let format = options.output.as_deref().unwrap_or("yaml");
    let writer = flags.writer(&options.field_manager)?;
    let writer = writer.validating(&options.validate).recording(&options.record).saving(&options.save);
    let needs = Needs { implies_all: true, ..Source::Server.into() };
    let mut targets = options.selection.load(session, &options.what, needs).await?.all()?;
    ensure!(!targets.is_empty(), "edit cancelled, no objects found");

    for target in &mut targets {
        if let Some(subresource) = &options.subresource {
            target.subresource.clone_from(subresource);
            target.refresh().await?;
        }
        target.object = without_managed_fields(&target.object);
    }

    let shown = match targets.as_slice() {
        [one] => one.object.clone(),
        all => list(all.iter().map(|target| target.object.clone()).collect(), json!({})),
    };
    let original = if format == "json" { indented(&shown, "    ")? } else { format!("{HEADING}{}", to_yaml(&shown)) };

    // Only its owner can read it, for an object may be a Secret.
    let file = tempfile::Builder::new().prefix("kubectl-edit-").suffix(&format!(".{format}")).tempfile();
    let path = file.context("create a file for the editor")?.into_temp_path();
    std::fs::write(&path, &original)?;

    let result = Editing { targets, options, writer }.edit(&path).await;
    if result.is_err() && std::fs::read(&path).is_ok_and(|text| text != original.as_bytes()) {
        eprintln!("A copy of your changes has been stored to {:?}", path.keep()?.display().to_string());
    }
    result
}

impl Editing<'_> {
    /// Opens the editor until the text is accepted, or the user leaves a rejected text as it is.
    async fn edit(&mut self, path: &Path) -> Result<()> {
        let mut rejected = None;
        loop {
            launch(path)?;
            let text = manifest::read_file(path)?;
            // Only the heading is dropped: further down, a line that begins with `#` may be part of a value.
            let text: String = text.split_inclusive('\n').skip_while(|line| line.starts_with('#')).collect();
            ensure!(rejected.as_ref() != Some(&text), "Edit cancelled, no valid changes were saved.");

            let reasons = self.save(&text).await?;
            if reasons.is_empty() {
                return Ok(());
            }

            reasons.iter().for_each(|reason| eprintln!("error: {reason}"));
            let comment: String = reasons.join("\n").lines().map(|line| format!("# {line}\n")).collect();
            std::fs::write(path, format!("{HEADING}{comment}#\n{text}"))?;
            rejected = Some(text);
        }
    }

    /// Saves each object that has changed. Returns the faults that the user can correct.
    async fn save(&mut self, text: &str) -> Result<Vec<String>> {
        let originals: Vec<&Value> = self.targets.iter().map(|target| &target.object).collect();
        let edits = match pair(&originals, text) {
            Ok(edits) => edits,
            Err(error) => return Ok(vec![error.to_string()]),
        };
        if edits.iter().all(|(index, edited)| originals[*index] == edited) {
            eprintln!("Edit cancelled, {}.", if edits.is_empty() { "saved file was empty" } else { "no changes made" });
            return Ok(Vec::new());
        }

        let mut reasons = Vec::new();
        let mut failures = Failures::default();
        for (index, edited) in edits {
            match self.save_one(index, edited).await {
                Ok(()) => {}
                Err(error) if status(&error).is_some_and(|it| matches!(it.code, 400 | 422)) => {
                    reasons.push(error.to_string());
                }
                Err(error) => failures.0.push(error),
            }
        }
        if !failures.is_empty() {
            failures.0.extend(reasons.drain(..).map(anyhow::Error::msg));
        }
        failures.finish().map(|()| reasons)
    }

    /// Sends the user's changes alone, so that what others changed meanwhile stays.
    async fn save_one(&mut self, index: usize, edited: Value) -> Result<()> {
        let target = &mut self.targets[index];
        if edited == target.object {
            return self.writer.report(&edited, "skipped");
        }

        let mut annotated = edited.clone();
        self.writer.annotate(&mut annotated)?;
        let patch = difference(&target.object, &annotated)?;
        if self.options.output_patch {
            println!("Patch: {}", compact(body(&patch)));
        }

        let mut saved = target.clone();
        self.writer.patch(&mut saved, &patch).await?;
        target.object = edited;
        self.writer.report(&saved.object, "edited")
    }
}

fn launch(path: &Path) -> Result<()> {
    let named = |variable: &str| std::env::var(variable).ok().filter(|editor| !editor.is_empty());
    let editor = named("KUBE_EDITOR").or_else(|| named("EDITOR")).unwrap_or_else(|| "vi".to_owned());
    let status = std::process::Command::new("sh").args(["-c", &format!("{editor} \"$1\""), "sh"]).arg(path).status();
    ensure!(status?.success(), "there was a problem with the editor {editor:?}");
    Ok(())
}

/// Returns the objects of the edited text, each with the index of its original. One that the user removed stays as it is.
fn pair(originals: &[&Value], text: &str) -> Result<Vec<(usize, Value)>> {
    let mut edits: Vec<(usize, Value)> = Vec::new();
    for manifest::Document { object, .. } in manifest::parse(text, "the edited file")? {
        let is_same =
            |original: &&Value| original.gvk() == object.gvk() && original.object_key() == object.object_key();
        let Some(index) = originals.iter().position(is_same).filter(|_| manifest::is_well_formed(&object)) else {
            bail!("at least one of apiVersion, kind, namespace and name was changed");
        };

        let is_repeated = edits.iter().any(|(other, edited)| *other == index && *edited != object);
        ensure!(!is_repeated, "the edited file has two versions of {:?}", object.name());
        edits.push((index, object));
    }
    Ok(edits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edited_objects_are_paired_with_their_originals() -> Result<()> {
        let [a, b] = ["a", "b"].map(|name| crate::fields::named("v1", "ConfigMap", name));
        let pair = |text: &str| pair(&[&a, &b], text);
        assert_eq!(pair("")?, []);
        assert_eq!(pair(&to_yaml(&list(vec![b.clone(), a.clone()], json!({}))))?, [(1, b.clone()), (0, a.clone())]);

        let text = to_yaml(&a);
        for invalid in [text.replace("name: a", "name: c"), format!("{text}---\n{text}data: {{}}"), "a: [".to_owned()] {
            assert!(pair(&invalid).is_err(), "{invalid}");
        }
        Ok(())
    }
}
