//! `run`.

use anyhow::{Result, ensure};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::DeleteParams;
use coracle_json::json;

use crate::attach::{self, termination};
use crate::delete;
use crate::errors::{Exit, Failures, usage};
use crate::fields::{named, pairs, typed, variables};
use crate::patch::OverrideFlags;
use crate::pod::{self, PodFlags};
use crate::session::Session;
use crate::stream::{StreamFlags, interrupted};
use crate::write::{DryRun, SaveFlag, WriteFlags};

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
    /// An annotation of the pod.
    #[arg(long, value_name = "KEY=VALUE")]
    annotations: Vec<String>,
    /// Runs the container with all privileges.
    #[arg(long)]
    privileged: bool,
    /// Also creates a Service for --port.
    #[arg(long)]
    expose: bool,
    /// Attaches to the container [default: with --stdin].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    attach: Option<bool>,
    /// Keeps the container's input open for a later `attach`.
    #[arg(long)]
    leave_stdin_open: bool,
    /// Deletes the pod when the attached container has exited.
    #[arg(long)]
    rm: bool,
    #[command(flatten)]
    stream: StreamFlags,
    #[command(flatten)]
    finding: PodFlags,
    #[command(flatten)]
    overrides: OverrideFlags,
    #[command(flatten)]
    save: SaveFlag,
    #[command(flatten)]
    write: WriteFlags,
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    let attaches = options.attach.unwrap_or(options.stream.stdin);
    let writer = options.write.writer("kubectl-run")?.saving(&options.save);
    options.validate(attaches, writer.dry_run)?;

    let mut created = vec![writer.create_generated(session, options.overrides.apply(options.pod()?)?).await?];
    if options.expose {
        created.push(writer.create_generated(session, options.service()?).await?);
        writer.report(&created[1].object, "created")?;
    }
    if !attaches {
        return writer.report(&created[0].object, "created");
    }

    let result = tokio::select! {
        result = options.follow(session, &created[0].object) => result,
        error = interrupted() => Err(error),
    };
    let mut failures = Failures::default();
    for target in created.iter().filter(|_| options.rm) {
        let params = DeleteParams::uid(target.object.uid());
        let Some(uid) = failures.note(delete::request(target, &params).await) else { continue };
        if !options.stream.quiet {
            println!("{}", delete::deleted(target, &params));
        }
        // The name is free for the next run, unless the user will not wait.
        tokio::select! {
            waited = delete::wait(target, &uid, options.finding.pod_running_timeout) => failures.0.extend(waited.err()),
            _ = interrupted() => {}
        }
    }
    failures.ignore_not_found();
    failures.finish().and(result)
}

impl Options {
    fn validate(&self, attaches: bool, dry_run: DryRun) -> Result<()> {
        let repository =
            self.image.rsplit('/').next().and_then(|rest| rest.split([':', '@']).next()).unwrap_or_default();
        let is_valid =
            !repository.is_empty() && repository.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '.' | '_' | '-'));
        ensure!(is_valid, "Invalid image name {:?}: invalid reference format", self.image);

        let rules = [
            (self.stream.tty && !self.stream.stdin, "-i/--stdin is required for containers with -t/--tty=true"),
            (self.expose && self.port.is_none(), "--port must be set when exposing a service"),
            (self.rm && !attaches, "--rm should only be used for attached containers"),
            (
                attaches && dry_run != DryRun::None,
                "--dry-run=[server|client] can't be used with attached containers options (--attach, --stdin, or --tty)",
            ),
        ];
        rules.iter().find(|(is_broken, _)| *is_broken).map_or(Ok(()), |(_, message)| Err(usage("run", message)))
    }

    fn pod_labels(&self) -> Result<Value> {
        if self.labels.is_empty() { Ok(json!({"run": &self.name})) } else { pairs("--labels", &self.labels) }
    }

    fn pod(&self) -> Result<Value> {
        let StreamFlags { stdin, tty, .. } = self.stream;
        let field = if self.command { "command" } else { "args" };
        let container = json!({
            "name": &self.name, "image": &self.image, "imagePullPolicy": &self.image_pull_policy, field: &self.arguments,
            "env": variables(&self.env)?, "ports": self.port.map(|port| [json!({"containerPort": port})]),
            "stdin": stdin, "stdinOnce": stdin && !self.leave_stdin_open, "tty": tty,
            "securityContext": self.privileged.then(|| json!({"privileged": true})),
        });

        let mut pod = named("v1", "Pod", &self.name);
        pod.set_meta("labels", self.pod_labels()?);
        pod.set_meta("annotations", pairs("--annotations", &self.annotations)?);
        pod["spec"] = json!({"containers": [container], "dnsPolicy": "ClusterFirst", "restartPolicy": &self.restart});
        typed(&pod)
    }

    fn service(&self) -> Result<Value> {
        let mut service = named("v1", "Service", &self.name);
        service.set_meta("labels", pairs("--labels", &self.labels)?);
        service["spec"] = json!({"selector": self.pod_labels()?, "ports": [{"port": self.port, "protocol": "TCP", "targetPort": self.port}]});
        typed(&service)
    }

    /// Relays the container's streams. If it is not restarted, its exit code becomes ours.
    async fn follow(&self, session: &Session, pod: &Value) -> Result<()> {
        let name = pod::container(None, pod, true)?;
        attach::join(session, pod, &name, self.stream, self.finding.pod_running_timeout).await?;
        if pod["spec"]["restartPolicy"] != "Never" || self.leave_stdin_open {
            return Ok(());
        }

        let mut has_ended = |status: &Value| termination(status).is_some();
        let status = attach::wait_for_status(session, pod, &name, std::time::Duration::MAX, &mut has_ended).await?;
        let Some(end) = termination(&status).filter(|end| end["exitCode"].as_i64() != Some(0)) else { return Ok(()) };
        let text =
            format!("pod {} terminated ({})\n{}", pod.object_key(), end.str_at(&["reason"]), end.str_at(&["message"]));
        eprintln!("{}", crate::output::escape_control(text.trim_end()));
        Err(Exit(end["exitCode"].as_u64().and_then(|code| code.try_into().ok()).unwrap_or(1)).into())
    }
}
