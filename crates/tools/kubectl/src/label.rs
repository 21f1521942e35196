//! `label` and `annotate`.

use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Args;
use coracle_api_meta::Value;
use coracle_client::Patch;
use coracle_json::json;

use super::connection::Connection;
use super::discovery::Discovery;
use super::write::{TargetFlags, WriteFlags, split_changes};

#[derive(Debug, Args)]
pub struct Options {
    /// The objects, then `KEY=VALUE` to set and `KEY-` to remove: `pod web tier=front old-`.
    arguments: Vec<String>,
    /// Allows changing a value that is set.
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    targets: TargetFlags,
    #[command(flatten)]
    write: WriteFlags,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Field {
    Labels,
    Annotations,
}

pub async fn run(connection: &Connection, options: &Options, field: Field) -> Result<ExitCode> {
    let (name, noun, manager) = match field {
        Field::Labels => ("labels", "label", "kubectl-label"),
        Field::Annotations => ("annotations", "annotation", "kubectl-annotate"),
    };
    let (what, changes) = split_changes(&options.arguments);
    if changes.is_empty() {
        bail!("error: at least one {noun} update is required");
    }
    let parse = |change| {
        parse(change)
            .ok_or_else(|| anyhow::anyhow!("error: all resources must be specified before {noun} changes: {change}"))
    };
    let changes: Vec<_> = changes.iter().map(|change| parse(change.as_str())).collect::<Result<_>>()?;
    for (key, value) in &changes {
        if value.is_some() && changes.contains(&(key, None)) {
            bail!("error: can not both modify and remove a {noun} in the same command");
        }
        let reasons =
            value.filter(|_| field == Field::Labels).map(coracle_api_meta::names::is_label_value).unwrap_or_default();
        if !reasons.is_empty() {
            bail!("error: invalid label value: \"{key}={}\": {}", value.unwrap_or_default(), reasons.join(";"));
        }
    }
    let discovery = Discovery::load(&connection.client).await?;
    for mut target in options.targets.load(connection, &discovery, what).await? {
        let before = target.object["metadata"][name].as_object().cloned().unwrap_or_default();
        let (mut after, mut patch) = (before.clone(), json!({}));
        for (key, value) in &changes {
            match (before.get(key).and_then(Value::as_str), value) {
                (Some(old), Some(new)) if old != *new && !options.overwrite => bail!(conflict(field, key, old)),
                (None, None) if field == Field::Labels => println!("label {key:?} not found."),
                (_, None) => drop(after.remove(key)),
                (_, Some(new)) => drop(after.insert((*key).to_owned(), (*new).into())),
            }
            patch[*key] = json!(value);
        }
        let outcome = match field {
            Field::Annotations => "annotated",
            Field::Labels if after == before => "not labeled",
            Field::Labels if after.len() < before.len() => "unlabeled",
            Field::Labels => "labeled",
        };
        target.object["metadata"][name] = Value::Object(after);
        target.save(Patch::Merge(json!({"metadata": {name: patch}})), &options.write, manager, outcome).await?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the key and its new value, which is `None` for a removal.
fn parse(change: &str) -> Option<(&str, Option<&str>)> {
    match change.split_once('=') {
        Some((key, value)) => Some((key, Some(value))),
        None => Some((change.strip_suffix('-')?, None)),
    }
}

fn conflict(field: Field, key: &str, value: &str) -> String {
    match field {
        Field::Labels => format!("error: '{key}' already has a value ({value}), and --overwrite is false"),
        Field::Annotations => format!(
            "error: --overwrite is false but found the following declared annotation(s): '{key}' already has a value ({value})"
        ),
    }
}
