//! `taint`.

use anyhow::{Result, bail};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::Patch;
use coracle_json::json;

use crate::fields::set_some;
use crate::selection::{Selection, Source};
use crate::session::Session;
use crate::write::WriteFlags;

const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];

#[derive(Debug, Args)]
pub struct Options {
    /// The nodes, then `KEY[=VALUE]:EFFECT` to add and `KEY[:EFFECT]-` to remove: `nodes a gpu=true:NoSchedule`.
    arguments: Vec<String>,
    /// Allows changing the value of a taint.
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    write: WriteFlags,
}

struct Change<'a> {
    text: &'a str,
    key: &'a str,
    value: &'a str,
    effect: &'a str,
    removes: bool,
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    let first = options.arguments.iter().position(|argument| argument.contains([':', '=']) || argument.ends_with('-'));
    let Some((what, changes)) = first.map(|first| options.arguments.split_at(first)) else {
        bail!("at least one taint update is required");
    };
    let changes: Vec<Change<'_>> = changes.iter().map(|text| parse(text)).collect::<Result<_>>()?;
    let writer = options.write.writer("kubectl-taint")?;
    for mut target in options.selection.load(session, what, Source::Server.into()).await?.all()? {
        if target.resource.kind != "Node" {
            bail!("invalid resource type {}, only node types are supported", target.resource.gvr.resource);
        }
        let taints = apply(&target.object, &changes, options.overwrite)?;
        let outcome = match changes.iter().all(|change| change.removes) {
            _ if options.overwrite => "modified",
            true => "untainted",
            false if changes.iter().any(|change| change.removes) => "modified",
            false => "tainted",
        };
        // The list is replaced as a whole, so it must not have changed meanwhile.
        let patch =
            json!({"metadata": {"resourceVersion": target.object.resource_version()}, "spec": {"taints": &taints}});
        writer.patch(&mut target, &Patch::Merge(patch)).await?;
        writer.report(&target.object, outcome)?;
    }
    Ok(())
}

fn parse(argument: &str) -> Result<Change<'_>> {
    let (text, removes) = argument.strip_suffix('-').map_or((argument, false), |text| (text, true));
    let (pair, effect) = text.split_once(':').unwrap_or((text, ""));
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
    if effect.is_empty() && !removes {
        bail!("invalid taint spec: {text}");
    }
    if !effect.is_empty() && !EFFECTS.contains(&effect) {
        bail!("invalid taint effect: {effect}, unsupported taint effect");
    }
    Ok(Change { text, key, value, effect, removes })
}

fn apply(node: &Value, changes: &[Change<'_>], overwrite: bool) -> Result<Vec<Value>> {
    let mut added = Vec::new();
    let mut kept = node["spec"]["taints"].items().to_vec();
    for Change { text, key, value, effect, removes } in changes {
        let count = kept.len();
        kept.retain(|taint| taint["key"] != *key || !effect.is_empty() && taint["effect"] != *effect);
        match (removes, kept.len() < count) {
            (true, false) => bail!("taint {text:?} not found"),
            (true, true) => {}
            (false, true) if !overwrite => {
                bail!("node {} already has {key} taint(s) with same effect(s) and --overwrite is false", node.name())
            }
            (false, _) => {
                let mut taint = json!({"key": key, "effect": effect});
                set_some(&mut taint, "value", json!(value));
                added.push(taint);
            }
        }
    }
    added.append(&mut kept);
    Ok(added)
}
