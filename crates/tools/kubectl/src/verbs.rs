//! The list of verbs, and which module runs each.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use coracle_client::Kubeconfig;

use crate::connection::{Flags, Overrides};
use crate::session::Session;
use crate::{
    apply, attach, auth, autoscale, certificate, completion, config, copy, create, debug, delete, describe, diff,
    drain, dump, edit, errors, events, exec, explain, expose, get, info, label, logs, patch, plugins, port_forward,
    proxy, replace, rollout, scale, set, taint, top, wait,
};

/// Controls a Kubernetes cluster.
#[derive(Debug, Args)]
pub struct Arguments {
    #[command(flatten)]
    pub(crate) connection: Flags,
    #[command(flatten)]
    pub(crate) overrides: Box<Overrides>,
    #[command(subcommand)]
    verb: Box<Verb>,
}

// There is one of these, behind a box.
#[allow(clippy::large_enum_variant)]
#[derive(Debug, Subcommand)]
enum Verb {
    /// Shows objects.
    Get(get::Options),
    /// Creates or updates objects from a manifest.
    Apply(apply::Options),
    /// Creates objects from a manifest or from flags.
    Create(create::Options),
    /// Shows what `apply` would change. Exits with 1 if there are differences.
    Diff(diff::Options),
    /// Replaces objects with those of a manifest.
    Replace(replace::Options),
    /// Changes objects in the editor that KUBE_EDITOR or EDITOR names.
    Edit(edit::Options),
    /// Deletes objects.
    Delete(delete::Options),
    /// Shows details of an object, with related objects and events.
    Describe(describe::Options),
    /// Prints the logs of a container.
    Logs(logs::Options),
    /// Runs a command in a container.
    Exec(exec::Options),
    /// Connects to the input and output of a running container.
    Attach(attach::Options),
    /// Adds a container to a pod or to a copy of it, or runs one on a node.
    Debug(debug::Options),
    /// Lists Events, the oldest first.
    Events(events::Options),
    /// Serves the API on a local port, with your credentials.
    Proxy(proxy::Options),
    /// Copies files and directories to or from a container, which must have `tar`.
    Cp(copy::Options),
    /// Changes the number of replicas.
    Scale(scale::Options),
    /// Describes the fields of a kind.
    Explain(explain::Options),
    /// Runs an image in a pod.
    Run(crate::run::Options),
    /// Creates a Service for a pod or workload.
    Expose(expose::Options),
    /// Creates a HorizontalPodAutoscaler for a workload.
    Autoscale(autoscale::Options),
    /// Changes one setting of objects.
    #[command(subcommand)]
    Set(set::Command),
    /// Manages the rollouts of Deployments, DaemonSets and StatefulSets.
    #[command(subcommand)]
    Rollout(rollout::Command),
    /// Changes fields of objects.
    Patch(patch::Options),
    /// Changes the labels of objects.
    Label(label::Options),
    /// Changes the annotations of objects.
    Annotate(label::Options),
    /// Changes the taints of nodes.
    Taint(taint::Options),
    /// Stops scheduling pods on nodes.
    Cordon(drain::CordonOptions),
    /// Allows scheduling pods on nodes again.
    Uncordon(drain::CordonOptions),
    /// Cordons nodes and evicts their pods.
    Drain(drain::Options),
    /// Waits for a condition of objects.
    Wait(wait::Options),
    /// Shows CPU and memory use.
    #[command(subcommand)]
    Top(top::Command),
    /// Forwards local ports to a pod.
    PortForward(port_forward::Options),
    /// Approves or denies CertificateSigningRequests.
    #[command(subcommand)]
    Certificate(certificate::Command),
    /// Asks what a user may do, or reconciles roles and bindings.
    #[command(subcommand)]
    Auth(auth::Command),
    /// Reads and edits kubeconfig files.
    #[command(subcommand)]
    Config(config::Command),
    /// Prints the addresses of the control plane and the cluster's Services.
    ClusterInfo {
        #[command(subcommand)]
        dump: Option<dump::Command>,
    },
    /// Lists the API versions.
    ApiVersions,
    /// Lists the API resources.
    ApiResources(info::ResourcesOptions),
    /// Prints the versions of client and server.
    Version(info::VersionOptions),
    /// Runs `kustomize build`, or else the `kustomize` of a stock kubectl on the PATH.
    Kustomize {
        /// The directory, and flags of that program.
        #[arg(allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Finds programs named `kubectl-VERB`, which add verbs.
    #[command(subcommand)]
    Plugin(plugins::Command),
    /// Prints a script that completes `kubectl` in a shell.
    Completion {
        /// The shell.
        shell: completion::Shell,
    },
    /// Lists the flags that all verbs have.
    Options,
}

/// Runs one verb, and prints its error if it fails.
#[coracle_tasks::boxed(?Send)]
pub async fn run(arguments: Arguments) -> ExitCode {
    let Err(error) = try_run(&arguments).await else { return ExitCode::SUCCESS };
    let code = errors::report(&error);
    if let Some(advice) = how_to_start(&error, &arguments.connection) {
        eprintln!("tip: {advice}");
    }
    code
}

/// Replaces the error of a refused connection with why the cluster is stopped, if that is one of this machine.
pub fn explain_stopped(error: anyhow::Error, flags: &Flags) -> anyhow::Error {
    how_to_start(&error, flags).map_or(error, anyhow::Error::msg)
}

fn how_to_start(error: &anyhow::Error, flags: &Flags) -> Option<String> {
    let dir = errors::is_refused(error).then(|| data_dir(flags))??;
    coracle_bootstrap::named::why_stopped(&coracle_bootstrap::DataDir::new(&dir))
}

fn data_dir(flags: &Flags) -> Option<PathBuf> {
    let of_context = || {
        coracle_bootstrap::data_dir_of(&Kubeconfig::load_all(&flags.kubeconfig_paths()).ok()?, flags.context.as_deref())
    };
    flags.data_dir.clone().or_else(of_context)
}

async fn try_run(Arguments { connection, overrides, verb }: &Arguments) -> Result<()> {
    let session = Session::new(connection, overrides);
    if overrides.match_server_version {
        info::require_same_version(&session).await?;
    }
    dispatch(&session, connection, verb).await?;

    match session.warnings() {
        count @ 1.. if overrides.warnings_as_errors => {
            bail!("{count} warning{} received", if count == 1 { "" } else { "s" })
        }
        _ => Ok(()),
    }
}

async fn dispatch(session: &Session, flags: &Flags, verb: &Verb) -> Result<()> {
    match verb {
        Verb::Get(options) => get::run(session, options).await?,
        Verb::Apply(options) => apply::run(session, options).await?,
        Verb::Create(options) => create::run(session, options).await?,
        Verb::Diff(options) => diff::run(session, options).await?,
        Verb::Replace(options) => replace::run(session, options).await?,
        Verb::Edit(options) => edit::run(session, options).await?,
        Verb::Delete(options) => delete::run(session, options).await?,
        Verb::Describe(options) => describe::run(session, options).await?,
        Verb::Logs(options) => logs::run(session, options).await?,
        Verb::Exec(options) => exec::run(session, options).await?,
        Verb::Attach(options) => attach::run(session, options).await?,
        Verb::Debug(options) => debug::run(session, options).await?,
        Verb::Events(options) => events::run(session, options).await?,
        Verb::Proxy(options) => proxy::run(session, options).await?,
        Verb::Scale(options) => scale::run(session, options).await?,
        Verb::Explain(options) => explain::run(session, options).await?,
        Verb::Run(options) => crate::run::run(session, options).await?,
        Verb::Expose(options) => expose::run(session, options).await?,
        Verb::Autoscale(options) => autoscale::run(session, options).await?,
        Verb::Set(options) => set::run(session, options).await?,
        Verb::Rollout(options) => rollout::run(session, options).await?,
        Verb::Patch(options) => patch::run(session, options).await?,
        Verb::Taint(options) => taint::run(session, options).await?,
        Verb::Drain(options) => drain::run(session, options).await?,
        Verb::Wait(options) => wait::run(session, options).await?,
        Verb::Top(options) => top::run(session, options).await?,
        Verb::Certificate(options) => certificate::run(session, options).await?,
        Verb::Auth(options) => auth::run(session, options).await?,
        Verb::Cp(options) => copy::run(session, options).await?,
        Verb::PortForward(options) => port_forward::run(session, options).await?,
        Verb::Label(options) => label::run(session, options, label::Field::Labels).await?,
        Verb::Annotate(options) => label::run(session, options, label::Field::Annotations).await?,
        Verb::Cordon(options) => drain::cordon(session, options, true).await?,
        Verb::Uncordon(options) => drain::cordon(session, options, false).await?,
        Verb::Config(command) => config::run(flags, command)?,
        Verb::ClusterInfo { dump: None } => info::cluster_info(session).await?,
        Verb::ClusterInfo { dump: Some(command) } => dump::run(session, command).await?,
        Verb::ApiVersions => info::api_versions(session).await?,
        Verb::ApiResources(options) => info::api_resources(session, options).await?,
        Verb::Version(options) => info::version(session, options).await?,
        Verb::Kustomize { arguments } => print!("{}", crate::kustomize::build(arguments)?),
        Verb::Plugin(command) => plugins::run(command)?,
        Verb::Completion { shell } => println!("{}", shell.script()),
        Verb::Options => crate::command().help_template("{options}").print_help()?,
    }
    Ok(())
}
