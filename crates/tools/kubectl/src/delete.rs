//! `delete`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use coracle_api_meta::{Value, object::ObjectExt as _};
use coracle_client::{DeleteParams, DynamicApi, ListParams, WatchEvent};

use super::connection::Connection;
use super::discovery::{Discovery, Resource};
use super::manifest;
use super::selection::select;
use super::write::DryRun;
use crate::kubectl_error;

#[derive(Debug, Args)]
pub struct Options {
    /// Objects to delete, such as `pod NAME` or `deploy/web svc/web`.
    what: Vec<String>,
    /// Manifests of the objects to delete.
    #[arg(long = "filename", short = 'f', value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Label selector.
    #[arg(long, short = 'l', default_value = "")]
    selector: String,
    /// Deletes all objects of the resource type in the namespace.
    #[arg(long)]
    all: bool,
    /// Seconds that the object is given to terminate gracefully.
    #[arg(long, allow_negative_numbers = true)]
    grace_period: Option<i64>,
    /// Skips graceful termination; use with --grace-period=0.
    #[arg(long)]
    force: bool,
    /// Cascading strategy: `background`, `foreground` or `orphan`.
    #[arg(long, default_value = "background")]
    cascade: String,
    #[arg(long)]
    ignore_not_found: bool,
    /// Waits until the objects are deleted.
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set)]
    wait: bool,
    /// With `client`, only prints what would happen. With `server`, submits the request without persisting anything.
    #[arg(long, value_name = "HOW", default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    dry_run: DryRun,
}

struct Target<'a> {
    resource: &'a Resource,
    namespace: String,
    api: DynamicApi,
    name: String,
}

impl Target<'_> {
    /// Returns a message such as `pod "web" force deleted from default namespace`.
    fn deleted(&self, forced: bool) -> String {
        let kind = self.resource.qualified_name("").trim_end_matches('/').to_owned();
        let forced = if forced { " force" } else { "" };
        let from = if self.resource.namespaced { format!(" from {} namespace", self.namespace) } else { String::new() };
        format!("{kind} {:?}{forced} deleted{from}", self.name)
    }
}

pub async fn run(connection: &Connection, options: &Options) -> Result<ExitCode> {
    let discovery = Discovery::load(&connection.client).await?;
    let targets = targets(connection, options, &discovery).await?;
    let params = delete_params(options)?;
    if targets.is_empty() {
        println!("No resources found");
    }
    let ignore_missing = options.ignore_not_found || by_selector(options);
    let mut code = ExitCode::SUCCESS;
    let mut gone = Vec::new();
    for target in targets {
        let result = match options.dry_run {
            DryRun::Client => target.api.get(&target.name).await,
            DryRun::None | DryRun::Server => target.api.delete(&target.name, &params).await,
        };
        match result {
            Ok(response) => {
                println!("{}{}", target.deleted(options.force), options.dry_run.suffix());
                let response: Value = coracle_json::from_slice(&response)?;
                gone.push((target, response));
            }
            Err(error) if error.is_not_found() && ignore_missing => {}
            Err(error) => {
                eprintln!("{}", kubectl_error(error));
                code = ExitCode::FAILURE;
            }
        }
    }
    if options.wait && !options.force && options.dry_run == DryRun::None {
        for (target, response) in gone {
            wait_deleted(&target, &response).await?;
        }
    }
    Ok(code)
}

fn by_selector(options: &Options) -> bool {
    options.all || !options.selector.is_empty()
}

fn delete_params(options: &Options) -> Result<DeleteParams> {
    let policy = match options.cascade.as_str() {
        "background" | "true" => "Background",
        "foreground" => "Foreground",
        "orphan" | "false" => "Orphan",
        other => bail!("error: invalid cascade value ({other}). Must be \"background\", \"foreground\", or \"orphan\""),
    };
    let mut params = DeleteParams::default().propagation(policy);
    params.dry_run.extend((options.dry_run == DryRun::Server).then(|| "All".to_owned()));
    // A negative value selects the object's own grace period.
    let grace = options.grace_period.filter(|seconds| *seconds >= 0);
    params.grace_period_seconds = match grace {
        Some(1..) if options.force => {
            bail!("error: --force and --grace-period greater than 0 cannot be specified together")
        }
        _ if options.force => {
            eprintln!(
                "Warning: Immediate deletion does not wait for confirmation that the running resource has been terminated. The resource may continue to run on the cluster indefinitely."
            );
            Some(0)
        }
        // Immediate deletion can leave two pods running under one name, so it requires --force.
        Some(0) => Some(1),
        grace => grace,
    };
    Ok(params)
}

async fn targets<'a>(connection: &Connection, options: &Options, discovery: &'a Discovery) -> Result<Vec<Target<'a>>> {
    let mut found = Vec::new();
    if !options.files.is_empty() {
        for document in manifest::read_matching(&options.files, &options.selector).await? {
            let (resource, namespace) = document.resolve(discovery, connection)?;
            let api = resource.api(&connection.client, &namespace);
            found.push(Target { resource, namespace, api, name: document.name()?.to_owned() });
        }
        return Ok(found);
    }
    if options.all && !options.selector.is_empty() {
        bail!("error: setting 'all' parameter but found a non empty selector. ");
    }
    for selection in select(discovery, &options.what, by_selector(options))? {
        let resource = selection.resource;
        let api = resource.api(&connection.client, &connection.namespace);
        let mut names = selection.names;
        if names.is_empty() {
            if !by_selector(options) {
                bail!("error: resource(s) were provided, but no name was specified");
            }
            let params = ListParams::default().labels(&options.selector);
            let objects = api.list(&params).await.map_err(kubectl_error)?;
            names = objects.iter().map(|object| object.name().to_owned()).collect();
        }
        let target = |name| Target { resource, namespace: connection.namespace.clone(), api: api.clone(), name };
        found.extend(names.into_iter().map(target));
    }
    Ok(found)
}

/// Waits until the object with this UID is deleted.
async fn wait_deleted(target: &Target<'_>, response: &Value) -> Result<()> {
    /// Maximum number of times to restart a watch that the server closed.
    const WATCHES_MAX: usize = 1000;
    let uid = if response.kind() == "Status" { response.str_at(&["details", "uid"]) } else { response.uid() };
    for _ in 0..WATCHES_MAX {
        match target.api.get(&target.name).await {
            Ok(bytes) => {
                let live: Value = coracle_json::from_slice(&bytes)?;
                if live.uid() != uid {
                    return Ok(());
                }
                let mut params = ListParams::default().fields(&format!("metadata.name={}", target.name));
                live.resource_version().clone_into(&mut params.resource_version);
                let mut stream = target.api.watch(&params).await.map_err(kubectl_error)?;
                while let Some(event) = stream.next().await.map_err(kubectl_error)? {
                    if matches!(event, WatchEvent::Deleted(_)) {
                        return Ok(());
                    }
                }
            }
            Err(error) if error.is_not_found() => return Ok(()),
            Err(error) => return Err(kubectl_error(error)),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    bail!("error: timed out waiting for {} to be deleted", target.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        options: Options,
    }

    #[test]
    fn accepts_negative_grace_period() {
        let line = <Line as clap::Parser>::try_parse_from(["delete", "pods", "a", "--grace-period", "-1"]);
        assert_eq!(line.expect("options").options.grace_period, Some(-1));
    }

    #[test]
    fn immediate_deletion_requires_force() {
        let grace = |grace_period, force| {
            let options = Options {
                dry_run: DryRun::None,
                what: Vec::new(),
                files: Vec::new(),
                selector: String::new(),
                all: false,
                grace_period,
                force,
                cascade: "background".to_owned(),
                ignore_not_found: false,
                wait: true,
            };
            delete_params(&options).ok().map(|params| params.grace_period_seconds)
        };
        assert_eq!([grace(None, false), grace(Some(-1), false)], [Some(None), Some(None)]);
        assert_eq!([grace(Some(0), false), grace(Some(7), false)], [Some(Some(1)), Some(Some(7))]);
        assert_eq!(
            [grace(None, true), grace(Some(0), true), grace(Some(7), true)],
            [Some(Some(0)), Some(Some(0)), None]
        );
    }
}
