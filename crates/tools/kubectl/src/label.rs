//! `label` and `annotate`.

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::Patch;
use coracle_json::json;

use crate::fields::{set_some, split_changes};
use crate::output::escape_control;
use crate::selection::Selection;
use crate::session::Session;
use crate::target::Target;
use crate::write::{ChangeFlags, Writer};

/// A key and its new value, which is `None` for a removal.
type Change<'a> = (&'a str, Option<&'a str>);

#[derive(Debug, Args)]
pub struct Options {
    /// The objects, then `KEY=VALUE` to set and `KEY-` to remove: `pod web tier=front old-`.
    #[arg(value_name = "ARGUMENTS")]
    what: Vec<String>,
    /// Allows changing a value that is set.
    #[arg(long)]
    overwrite: bool,
    /// Prints the keys and values, and changes nothing.
    #[arg(long)]
    list: bool,
    /// Fails unless the object has this version.
    #[arg(long, value_name = "VERSION")]
    resource_version: Option<String>,
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    change: ChangeFlags,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Field {
    Labels,
    Annotations,
}

impl Field {
    fn noun(self) -> &'static str {
        if self == Self::Labels { "label" } else { "annotation" }
    }
}

pub async fn run(session: &Session, options: &Options, field: Field) -> Result<()> {
    let (what, changes) = split_changes(&options.what);
    let changes = parse(changes, field)?;
    let writer = options.change.writer(if field == Field::Labels { "kubectl-label" } else { "kubectl-annotate" })?;
    ensure!(options.list || !changes.is_empty(), "at least one {} update is required", field.noun());
    ensure!(!options.list || writer.printer.is_default(), "--list and --output may not be specified together");

    let found = options.selection.load(session, what, options.change.needs()).await?;
    let is_single = found.targets.len() == 1 && !options.selection.is_bulk();
    ensure!(
        is_single || options.resource_version.is_none(),
        "--resource-version may only be used with a single resource"
    );
    let change = async |mut target: Target| {
        let outcome = if changes.is_empty() { "" } else { options.save(&mut target, &changes, field, &writer).await? };
        if !options.list {
            return writer.report(&target.object, outcome);
        }

        let name = format!("{}s", field.noun());
        if !is_single {
            println!("Listing {name} for {}.{}/{}:", target.resource.kind, target.resource.gvr.group, target.name());
        }
        for (key, value) in target.object["metadata"][&name].as_object().into_iter().flatten() {
            println!(
                "{}{key}={}",
                if is_single { "" } else { " " },
                escape_control(value.as_str().unwrap_or_default())
            );
        }
        Ok(())
    };
    found.each(change).await
}

impl Options {
    async fn save(
        &self,
        target: &mut Target,
        changes: &[Change<'_>],
        field: Field,
        writer: &Writer,
    ) -> Result<&'static str> {
        let name = format!("{}s", field.noun());
        let before = target.object["metadata"][&name].as_object().cloned().unwrap_or_default();
        let mut after = before.clone();
        let mut patch =
            writer.change_cause(&target.object).map_or(Value::Null, |cause| crate::target::body(&cause).clone());
        for (key, value) in changes {
            match (before.get(key).and_then(Value::as_str), value) {
                (Some(old), Some(new)) if old != *new && !self.overwrite && *key != crate::write::CHANGE_CAUSE => {
                    bail!(conflict(field, key, old))
                }
                (None, None) if field == Field::Labels && !writer.is_offline => println!("label {key:?} not found."),
                (_, None) => drop(after.remove(key)),
                (_, Some(new)) => drop(after.insert((*key).to_owned(), (*new).into())),
            }
            patch["metadata"][&name][*key] = json!(value);
        }

        set_some(&mut patch["metadata"], "resourceVersion", json!(&self.resource_version));
        // A listing changes nothing.
        match self.list {
            true => target.object.set_meta(&name, after.clone()),
            false => writer.patch(target, &Patch::Merge(patch)).await?,
        }
        Ok(match field {
            Field::Annotations => "annotated",
            Field::Labels if after == before => "not labeled",
            Field::Labels if after.len() < before.len() => "unlabeled",
            Field::Labels => "labeled",
        })
    }
}

fn parse(arguments: &[String], field: Field) -> Result<Vec<Change<'_>>> {
    let noun = field.noun();
    let mut changes = Vec::new();
    for text in arguments {
        let change = text
            .split_once('=')
            .map(|(key, value)| (key, Some(value)))
            .or_else(|| Some((text.strip_suffix('-')?, None)));
        changes.push(change.with_context(|| format!("all resources must be specified before {noun} changes: {text}"))?);
    }

    for (key, value) in &changes {
        let Some(value) = value else { continue };
        ensure!(!changes.contains(&(key, None)), "can not both modify and remove a {noun} in the same command");
        let reasons = coracle_api_meta::names::is_label_value(value).join(";");
        ensure!(field == Field::Annotations || reasons.is_empty(), "invalid label value: \"{key}={value}\": {reasons}");
    }
    Ok(changes)
}

fn conflict(field: Field, key: &str, value: &str) -> String {
    match field {
        Field::Labels => format!("'{key}' already has a value ({value}), and --overwrite is false"),
        Field::Annotations => format!(
            "--overwrite is false but found the following declared annotation(s): '{key}' already has a value ({value})"
        ),
    }
}
