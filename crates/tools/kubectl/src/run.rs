//! `run`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::DeleteParams;
use coracle_json::json;

use super::connection::Connection;
use super::discovery::Discovery;
use super::wait::{POLL_INTERVAL, duration};
use super::write::{DryRun, WriteFlags, pairs, set_some};
use super::{exec, pod};
use crate::kubectl_error;

#[derive(Debug, Args)]
pub struct Options {
    /// Name of the pod.
    name: String,
    /// Arguments of the container, or with --command its command.
    arguments: Vec<String>,
    /// Image to run.
    #[arg(long)]
    image: String,
    /// Uses the arguments as the container's command.
    #[arg(long)]
    command: bool,
    /// An environment variable.
    #[arg(long, value_name = "KEY=VALUE")]
    env: Vec<String>,
    /// Labels of the pod [default: run=NAME].
    #[arg(long, short, value_name = "KEY=VALUE", value_delimiter = ',')]
    labels: Vec<String>,
    /// Port that the container exposes.
    #[arg(long)]
    port: Option<u16>,
    /// Restart policy.
    #[arg(long, default_value = "Always", value_parser = ["Always", "OnFailure", "Never"])]
    restart: String,
    /// Image pull policy.
    #[arg(long, value_name = "POLICY", value_parser = ["Always", "IfNotPresent", "Never"])]
    image_pull_policy: Option<String>,
    /// Attaches to the container and passes standard input to it.
    #[arg(long, short = 'i')]
    stdin: bool,
    /// Allocates a TTY.
    #[arg(long, short, requires = "stdin")]
    tty: bool,
    /// Attaches to the container.
    #[arg(long)]
    attach: bool,
    /// Deletes the pod when the attached container has exited.
    #[arg(long)]
    rm: bool,
    /// How long to wait for the container to start before attaching.
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = duration)]
    pod_running_timeout: Duration,
    #[command(flatten)]
    write: WriteFlags,
}

pub async fn run(connection: &Connection, options: &Options) -> Result<ExitCode> {
    let attaches = options.attach || options.stdin;
    ensure!(attaches || !options.rm, "error: --rm should only be used for attached containers");
    ensure!(
        !attaches || options.write.dry_run == DryRun::None,
        "error: --dry-run can't be used with attached containers options (--attach, --stdin, or --tty)"
    );
    let discovery = Discovery::load(&connection.client).await?;
    let resource = discovery.find("pods")?;
    let created = options.write.create(connection, resource, options.pod()?, ("kubectl-run", kubectl_error)).await?;
    if !attaches {
        return options.write.report(resource, &created, "created").map(|()| ExitCode::SUCCESS);
    }
    let result = tokio::select! {
        result = attach(connection, options) => result,
        _ = tokio::signal::ctrl_c() => Ok(ExitCode::FAILURE),
    };
    if options.rm {
        pod::api(connection).delete(&options.name, &DeleteParams::uid(created.uid())).await.map_err(kubectl_error)?;
        println!("pod {:?} deleted from {} namespace", options.name, connection.namespace);
    }
    result
}

impl Options {
    fn pod(&self) -> Result<Value> {
        let mut container = json!({"name": &self.name, "image": &self.image, "resources": {}});
        let variable = |pair: &String| {
            let (name, value) = pair.split_once('=').with_context(|| format!("error: invalid env: {pair}"))?;
            let mut variable = json!({"name": name});
            set_some(&mut variable, "value", json!(value));
            Ok(variable)
        };
        set_some(&mut container, "env", self.env.iter().map(variable).collect::<Result<Vec<_>>>()?.into());
        set_some(&mut container, if self.command { "command" } else { "args" }, json!(&self.arguments));
        set_some(&mut container, "ports", json!(self.port.map(|port| [json!({"containerPort": port})])));
        set_some(&mut container, "imagePullPolicy", json!(&self.image_pull_policy));
        for (field, is_set) in [("stdin", self.stdin), ("stdinOnce", self.stdin), ("tty", self.tty)] {
            set_some(&mut container, field, json!(is_set.then_some(true)));
        }
        let labels = if self.labels.is_empty() { json!({"run": &self.name}) } else { pairs("--labels", &self.labels)? };
        let spec = json!({"containers": [container], "dnsPolicy": "ClusterFirst", "restartPolicy": &self.restart});
        Ok(
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": &self.name, "labels": labels}, "spec": spec, "status": {}}),
        )
    }
}

/// Waits until the container has a state that `is_reached` accepts, and returns its status.
async fn container_status(connection: &Connection, options: &Options, is_reached: fn(&Value) -> bool) -> Result<Value> {
    let begin = tokio::time::Instant::now();
    loop {
        let pod: Value =
            coracle_json::from_slice(&pod::api(connection).get(&options.name).await.map_err(kubectl_error)?)?;
        let status = &pod["status"]["containerStatuses"][0];
        if is_reached(status) {
            return Ok(status.clone());
        }
        if begin.elapsed() > options.pod_running_timeout {
            bail!("error: timed out waiting for the condition");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn exit_code(status: &Value) -> Option<i64> {
    ["state", "lastState"].iter().find_map(|state| status[*state]["terminated"]["exitCode"].as_i64())
}

async fn attach(connection: &Connection, options: &Options) -> Result<ExitCode> {
    let has_started = |status: &Value| status["state"].get("running").is_some() || exit_code(status).is_some();
    let status = container_status(connection, options, has_started).await?;
    // Without input the log is followed instead, which also has what was printed before this point.
    if options.stdin && exit_code(&status).is_none() {
        if options.tty {
            eprintln!("If you don't see a command prompt, try pressing enter.");
        }
        exec::attach(connection, &options.name, options.tty).await?;
    } else {
        super::logs::follow(connection, &options.name).await?;
    }
    if options.restart != "Never" {
        return Ok(ExitCode::SUCCESS);
    }
    let status = container_status(connection, options, |status| exit_code(status).is_some()).await?;
    Ok(ExitCode::from(u8::try_from(exit_code(&status).unwrap_or(1)).unwrap_or(1)))
}
