//! `coracle net`: inspects the pod network.

use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand};
use coracle_net_trace::{Proto, Request};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Shows this node's network backend, MTU and routes, and tests whether each other node is reachable. Fails if one
    /// is not, or if the node reports a problem.
    Status(coracle_location::ClusterLocation),
    /// Shows which Service rule, NetworkPolicies and route decide a connection from a pod, and whether anything listens
    /// at its end. Fails if the connection is dropped or refused. Run it on a control plane.
    Trace(TraceOptions),
}

#[derive(Debug, Args)]
pub struct TraceOptions {
    /// The pod that connects, or a workload such as `deployment/[NAMESPACE/]NAME`.
    #[arg(value_name = "[NAMESPACE/]POD")]
    from: String,
    /// A pod, a workload, `[svc/][NAMESPACE/]SERVICE`, the DNS name of a Service or an address, and then a port.
    #[arg(value_name = "DESTINATION:PORT")]
    to: String,
    /// Namespace of the names that have none.
    #[arg(short, long, value_name = "NAME", default_value = "default")]
    namespace: String,
    /// Protocol of the connection.
    #[arg(long, value_name = "PROTOCOL", default_value = "TCP", ignore_case = true, value_parser = ["TCP", "UDP", "SCTP"])]
    protocol: String,
    #[command(flatten)]
    location: coracle_location::ClusterLocation,
}

pub async fn run(command: Command) -> Result<ExitCode> {
    let is_fine = match command {
        Command::Status(location) => status(&location).await?,
        Command::Trace(options) => trace(&options).await?,
    };
    Ok(if is_fine { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn status(location: &coracle_location::ClusterLocation) -> Result<bool> {
    let data_dir = location.data_dir(true)?;
    let (instance, alone) = match coracle_net_trace::separate_instance(&data_dir) {
        Some(instance) => (instance, "This node knows of no other nodes, or CNI plugins connect its pods."),
        None => {
            anyhow::ensure!(coracle_instance::is_root(), "inspecting the network needs root: run this with sudo");
            let settings = coracle_bootstrap::load_settings(&data_dir)?;
            if settings.network.backend.as_deref() == Some(coracle_network::overlay::Backend::Cni.name()) {
                say!("CNI plugins connect this node's pods: use their own tools.");
                return Ok(true);
            }
            (settings.instance, "This node knows of no other nodes.")
        }
    };
    let Some(status) = coracle_net_trace::network_status(&instance).await? else {
        say!("{alone}");
        return Ok(true);
    };
    say!("{}", status.to_string().trim_end());
    Ok(status.is_healthy())
}

async fn trace(options: &TraceOptions) -> Result<bool> {
    let request = options.request()?;
    let data_dir = options.location.data_dir(coracle_instance::is_root())?;
    let client = crate::commands::token::admin_client(&data_dir)?;
    let settings = coracle_bootstrap::load_settings(&data_dir)?;
    let trace = coracle_net_trace::trace(&client, &settings, &request).await?;
    say!("{}", trace.lines.join("\n"));
    Ok(!trace.is_blocked)
}

impl TraceOptions {
    fn request(&self) -> Result<Request> {
        let split = self.to.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)));
        let (host, port) =
            split.with_context(|| format!("{:?} does not end with a port number, as web:80 does", self.to))?;
        let protocol = Proto::parse(&self.protocol.to_ascii_uppercase()).context("--protocol")?;
        Ok(Request { from: self.from.clone(), to: host.to_owned(), namespace: self.namespace.clone(), protocol, port })
    }
}
