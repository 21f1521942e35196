//! `coracle kubectl`: the most common kubectl commands, with the same flags and messages.

mod apply;
mod auth;
mod certificate;
mod config;
mod connection;
mod copy;
mod create;
mod delete;
mod describe;
mod discovery;
mod drain;
mod edit;
mod exec;
mod explain;
mod expose;
mod generate;
mod generate_job;
mod generate_network;
mod generate_rbac;
mod get;
mod info;
mod jsonpath;
mod label;
mod logs;
pub mod manifest;
mod output;
mod patch;
mod pod;
mod port_forward;
mod rollout;
mod run;
mod scale;
mod selection;
mod server_error;
mod taint;
mod token;
mod top;
mod wait;
mod warnings;
mod write;

use std::process::ExitCode;

use clap::{Args, Subcommand};

pub use connection::{Connection, Flags};
pub use coracle_api_meta::yaml::to_yaml;
pub use discovery::{Discovery, Resource};
pub use drain::{Losses, Remaining, drain_round};
pub use exec::{start_command, upgrade};
pub use pod::selector;
pub use port_forward::forward_ports;
pub use selection::{Selected, select};
pub use server_error::{ServerError, kubectl_error};
pub use warnings::with_warnings;
pub use write::items;

/// kubectl's verbs.
#[derive(Debug, Args)]
pub struct Arguments {
    #[command(flatten)]
    connection: connection::Flags,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Shows objects.
    Get(get::Options),
    /// Creates or updates objects from a manifest.
    Apply(apply::Options),
    /// Creates objects from a manifest or from flags.
    Create(create::Options),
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
    /// Copies files and directories to or from a container, which must have `tar`.
    Cp(copy::Options),
    /// Changes the number of replicas.
    Scale(scale::Options),
    /// Describes the fields of a kind.
    Explain(explain::Options),
    /// Runs an image in a pod.
    Run(run::Options),
    /// Creates a Service for a pod or workload.
    Expose(expose::Options),
    /// Creates a HorizontalPodAutoscaler for a workload.
    Autoscale(expose::AutoscaleOptions),
    /// Changes one setting of objects.
    #[command(subcommand)]
    Set(patch::Set),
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
    /// Asks what a user may do.
    #[command(subcommand)]
    Auth(auth::Command),
    /// Reads and edits kubeconfig files.
    #[command(subcommand)]
    Config(config::Command),
    /// Prints the addresses of the control plane and the cluster's Services.
    ClusterInfo,
    /// Lists the API versions.
    ApiVersions,
    /// Lists the API resources.
    ApiResources(info::ResourcesOptions),
    /// Prints the versions of client and server.
    Version(info::VersionOptions),
    #[command(external_subcommand)]
    Other(Vec<String>),
}

/// Runs one verb.
#[coracle_tasks::boxed(?Send)]
pub async fn run(arguments: Arguments) -> anyhow::Result<ExitCode> {
    let flags = &arguments.connection;
    let open = || {
        Connection::open(flags)
            .map(|connection| Connection { client: warnings::printing(&connection.client), ..connection })
    };
    match &arguments.verb {
        Verb::Get(options) => get::run(&open()?, options).await,
        Verb::Apply(options) => apply::run(&open()?, options).await,
        Verb::Create(options) => create::run(&open()?, options).await,
        Verb::Delete(options) => delete::run(&open()?, options).await,
        Verb::Describe(options) => describe::run(&open()?, options).await,
        Verb::Logs(options) => logs::run(&open()?, options).await,
        Verb::Exec(options) => exec::run(&open()?, options).await,
        Verb::Scale(options) => scale::run(&open()?, options).await,
        Verb::Explain(options) => explain::run(&open()?, options).await,
        Verb::Run(options) => run::run(&open()?, options).await,
        Verb::Expose(options) => expose::run(&open()?, options).await,
        Verb::Autoscale(options) => expose::autoscale(&open()?, options).await,
        Verb::Set(command) => patch::set(&open()?, command).await,
        Verb::Rollout(command) => rollout::run(&open()?, command).await,
        Verb::Patch(options) => patch::run(&open()?, options).await,
        Verb::Label(options) => label::run(&open()?, options, label::Field::Labels).await,
        Verb::Annotate(options) => label::run(&open()?, options, label::Field::Annotations).await,
        Verb::Taint(options) => taint::run(&open()?, options).await,
        Verb::Cordon(options) => drain::cordon(&open()?, options, true).await,
        Verb::Uncordon(options) => drain::cordon(&open()?, options, false).await,
        Verb::Drain(options) => drain::run(&open()?, options).await,
        Verb::Wait(options) => wait::run(&open()?, options).await,
        Verb::Top(command) => top::run(&open()?, command).await,
        Verb::PortForward(options) => port_forward::run(&open()?, options).await,
        Verb::Edit(options) => edit::run(&open()?, options).await,
        Verb::Cp(options) => copy::run(open()?, options).await,
        Verb::Certificate(command) => certificate::run(&open()?, command).await,
        Verb::Auth(command) => auth::run(&open()?, command).await,
        Verb::Config(command) => config::run(flags, command),
        Verb::ClusterInfo => info::cluster_info(&open()?).await,
        Verb::ApiVersions => info::api_versions(&open()?).await,
        Verb::ApiResources(options) => info::api_resources(&open()?, options).await,
        Verb::Version(options) => info::version(flags, options).await,
        Verb::Other(words) => anyhow::bail!(
            "error: `coracle kubectl` has no command {:?}: use stock kubectl, which works with this cluster",
            words.first().map_or("", String::as_str)
        ),
    }
}
