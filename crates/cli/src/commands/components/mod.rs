//! The subcommands that run one component alone, with the flags and configuration files of its upstream counterpart.

mod cloud;
mod common;
pub mod compat;
mod config_file;
mod control_plane;
mod kubelet;
mod networking;
mod runtime;
pub mod scheduler_config;
mod signers;
pub mod tables;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::Subcommand;
use coracle_supervisor::standalone::{self, Component};

use compat::Compat;
pub use config_file::Sources;

/// Makes the OOM killer prefer pods to this process. Source: kubelet `--oom-score-adj`.
const OOM_SCORE: i32 = -999;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Runs only the API server, with the flags of kube-apiserver.
    #[command(args_override_self = true)]
    Apiserver(Box<control_plane::StandaloneApiFlags>),
    /// Runs only the controllers, with the flags of kube-controller-manager.
    #[command(args_override_self = true)]
    ControllerManager(Box<control_plane::ControllerManagerFlags>),
    /// Runs the controllers of a cloud provider, with the built-in load balancer as that provider.
    #[command(args_override_self = true)]
    CloudControllerManager(Box<cloud::CloudControllerManagerFlags>),
    /// Runs only the scheduler, with the flags of kube-scheduler.
    #[command(args_override_self = true)]
    Scheduler(Box<control_plane::SchedulerFlags>),
    /// Runs only the kubelet and its container runtime. Pods get their addresses from `coracle network`.
    #[command(args_override_self = true)]
    Kubelet(Box<kubelet::KubeletFlags>),
    /// Runs only the container runtime, and serves the CRI to crictl and to any kubelet.
    #[command(args_override_self = true)]
    Runtime(Box<runtime::RuntimeServerFlags>),
    /// Runs only the service proxy, with the flags of kube-proxy.
    #[command(args_override_self = true)]
    Proxy(Box<networking::ProxyFlags>),
    /// Runs only cluster DNS.
    #[command(args_override_self = true)]
    Dns(Box<networking::DnsFlags>),
    /// Manages the networks of containers. Without a command, it runs only the pod network of a node that runs `coracle kubelet`.
    #[command(args_override_self = true, args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
    Network(Box<networking::NetworkFlags>),
}

/// The flags of a command line after [`translate`].
#[derive(Debug)]
pub struct CommandLine {
    pub arguments: Vec<String>,
    pub warnings: Vec<String>,
}

/// Returns the subcommand that the binary is under the name of one of upstream's programs.
pub fn command_of_program(program: &str) -> Option<&'static str> {
    match Path::new(program).file_name()?.to_str()? {
        "kube-apiserver" => Some("apiserver"),
        "kube-controller-manager" => Some("controller-manager"),
        "kube-scheduler" => Some("scheduler"),
        "kubelet" => Some("kubelet"),
        "kube-proxy" => Some("proxy"),
        _ => None,
    }
}

/// Rewrites the flags of a component for clap. Returns `None` if `command` is not a component.
pub fn translate(command: &str, arguments: &[String]) -> Option<Result<CommandLine, String>> {
    let compat: &Compat = match command {
        "apiserver" => &tables::API_SERVER,
        "controller-manager" => &tables::CONTROLLER_MANAGER,
        "cloud-controller-manager" => &tables::CLOUD_CONTROLLER_MANAGER,
        "scheduler" => &tables::SCHEDULER,
        "kubelet" => &tables::KUBELET,
        "proxy" => &tables::PROXY,
        "dns" | "network" => &tables::OTHER,
        _ => return None,
    };
    Some(compat.translate(arguments).and_then(|mut translated| {
        if command == "apiserver" {
            control_plane::expand_cert_dir(&mut translated);
        }
        let mut arguments = Vec::new();
        for flag in translated.flags {
            if command == "apiserver" && !control_plane::API_SERVER_FLAGS.contains(&flag.name.as_str()) {
                match crate::flags::upstream::strip(&[flag.to_argument()]) {
                    Ok(kept) => arguments.extend(kept),
                    Err(error) if tables::API_SERVER_RESTRICTIONS.contains(&flag.name.as_str()) => return Err(error),
                    Err(error) => translated.warnings.push(format!("{error}; it has no effect")),
                }
            } else {
                arguments.push(flag.to_argument());
            }
        }
        Ok(CommandLine { arguments, warnings: translated.warnings })
    }))
}

/// Reads the KubeletConfiguration of `up`, `init` or `join` as flags of `coracle kubelet`.
pub fn read_agent_kubelet_config(sources: &Sources) -> Result<CommandLine, String> {
    let translated = tables::AGENT_KUBELET_FILE.translate_file(sources)?;
    let arguments = translated.flags.iter().map(compat::Flag::to_argument).collect();
    Ok(CommandLine { arguments, warnings: translated.warnings })
}

/// Checks and removes the kubelet's flags that `up`, `init` and `join` do not implement. Returns the warnings.
pub fn strip_agent_kubelet_flags(arguments: &mut Vec<String>) -> Result<Vec<String>, String> {
    crate::flags::hardening::join_values(arguments);
    tables::AGENT_KUBELET.strip(arguments)
}

pub async fn run(command: Command) -> Result<ExitCode> {
    crate::log::init(command.log().filter())?;
    let mut signals = crate::signals::Signals::new()?;
    coracle_host::process::raise_open_files();
    if matches!(command, Command::Kubelet(_) | Command::Runtime(_) | Command::Proxy(_) | Command::Network(_)) {
        prepare_node_process()?;
    }
    if let Command::Kubelet(flags) = &command {
        flags.preflight()?;
        // Its start may wait for an API server that is one of its static pods.
        crate::commands::service::notify_ready();
    }
    let shutdown = async {
        signals.received().await;
    };
    standalone::run(command.component()?, crate::commands::service::notify_ready, shutdown).await?;
    Ok(ExitCode::SUCCESS)
}

impl Command {
    fn log(&self) -> &common::LogFlags {
        match self {
            Self::Apiserver(flags) => &flags.log,
            Self::ControllerManager(flags) => &flags.log,
            Self::CloudControllerManager(flags) => &flags.log,
            Self::Scheduler(flags) => &flags.log,
            Self::Kubelet(flags) => &flags.log,
            Self::Runtime(flags) => &flags.log,
            Self::Proxy(flags) => &flags.log,
            Self::Dns(flags) => &flags.log,
            Self::Network(flags) => &flags.log,
        }
    }

    fn component(self) -> Result<Component> {
        Ok(match self {
            Self::Apiserver(flags) => Component::ApiServer(flags.config()?.into()),
            Self::ControllerManager(flags) => Component::ControllerManager(flags.config()?.into()),
            Self::CloudControllerManager(flags) => Component::CloudControllerManager(flags.config()?.into()),
            Self::Scheduler(flags) => Component::Scheduler(flags.config()?.into()),
            Self::Kubelet(flags) => Component::Kubelet(flags.config()?.into()),
            Self::Runtime(flags) => Component::Runtime(flags.config()?.into()),
            Self::Proxy(flags) => Component::Proxy(flags.config()?),
            Self::Dns(flags) => Component::Dns(flags.config()?),
            Self::Network(flags) => Component::Network(flags.config()?),
        })
    }
}

fn prepare_node_process() -> Result<()> {
    ensure!(coracle_instance::is_root(), "this component changes the host: run it as root");
    // Container users must be able to enter their root directory. Secret files set their own mode.
    coracle_host::process::set_umask(0o022);
    if let Err(error) = coracle_host::process::set_oom_score(OOM_SCORE) {
        tracing::debug!(%error, "failed to set the OOM score adjustment");
    }
    Ok(())
}
