//! `scale`.

use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Args;
use coracle_api_meta::{Value, object::ObjectExt as _};
use coracle_client::{Error, ListParams, Patch, PatchParams};
use coracle_json::json;

use super::connection::Connection;
use super::discovery::Discovery;
use super::selection::select;
use super::write::DryRun;
use crate::kubectl_error;

#[derive(Debug, Args)]
pub struct Options {
    /// Objects to scale, such as `deployment web` or `deploy/web rs/other`.
    what: Vec<String>,
    /// Desired number of replicas.
    #[arg(long)]
    replicas: u32,
    /// Scales only if the current number of replicas matches.
    #[arg(long)]
    current_replicas: Option<u64>,
    /// Label selector.
    #[arg(long, short = 'l', default_value = "")]
    selector: String,
    /// With `client`, only prints what would happen. With `server`, submits the request without persisting anything.
    #[arg(long, value_name = "HOW", default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    dry_run: DryRun,
}

pub async fn run(connection: &Connection, options: &Options) -> Result<ExitCode> {
    let discovery = Discovery::load(&connection.client).await?;
    for selection in select(&discovery, &options.what, !options.selector.is_empty())? {
        if !selection.resource.subresources.iter().any(|name| name == "scale") {
            bail!("error: {} cannot be scaled", selection.resource.gvr.resource);
        }
        let api = selection.resource.api(&connection.client, &connection.namespace);
        let mut names = selection.names;
        if names.is_empty() && !options.selector.is_empty() {
            let params = ListParams::default().labels(&options.selector);
            names =
                api.list(&params).await.map_err(kubectl_error)?.iter().map(|object| object.name().to_owned()).collect();
        }
        if names.is_empty() {
            bail!("error: no objects passed to scale");
        }
        for name in names {
            if let Some(expected) = options.current_replicas {
                let scale: Value =
                    coracle_json::from_slice(&api.get_subresource(&name, "scale").await.map_err(kubectl_error)?)?;
                let now = scale.pointer("/spec/replicas").and_then(Value::as_u64).unwrap_or_default();
                if now != expected {
                    bail!("error: Expected replicas to be {expected}, was {now}");
                }
            }
            // kubectl gets the objects first, and has its own message for missing ones.
            if let Err(Error::Api(status)) = api.get(&name).await
                && status.code == 404
            {
                bail!("error: no objects passed to scale {}", status.message);
            }
            let patch = Patch::Merge(json!({"spec": {"replicas": options.replicas}}));
            let mut params = PatchParams::default();
            params.write.dry_run = options.dry_run == DryRun::Server;
            if options.dry_run != DryRun::Client {
                api.patch(&name, "scale", &patch, &params).await.map_err(kubectl_error)?;
            }
            println!("{} scaled{}", selection.resource.qualified_name(&name), options.dry_run.suffix());
        }
    }
    Ok(ExitCode::SUCCESS)
}
