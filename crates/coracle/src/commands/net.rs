//! `coracle net`: inspects the pod network.

use std::net::SocketAddr;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand};
use coracle_supervisor::network_trace::{self, Name, Proto, Request, Target};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Shows this node's network backend, MTU and routes, and tests whether each other node is reachable. Fails if one
    /// is not, or if the node reports a problem.
    Status(coracle_location::ClusterLocation),
    /// Shows which Service rule, NetworkPolicies and route decide a connection from a pod, without sending a packet.
    /// Fails if the connection is dropped or rejected. Run it on a control plane.
    Trace(TraceOptions),
}

#[derive(Debug, Args)]
pub struct TraceOptions {
    /// The pod that connects.
    #[arg(value_name = "[NAMESPACE/]POD")]
    from: String,
    /// `[NAMESPACE/]POD:PORT`, `svc/[NAMESPACE/]SERVICE:PORT` or `ADDRESS:PORT`.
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
    let settings = coracle_bootstrap::load_settings(&location.data_dir(coracle_supervisor::is_root())?)?;
    if settings.network.backend.as_deref() == Some(coracle_supervisor::Backend::Cni.name()) {
        say!("CNI plugins connect this node's pods: use their own tools.");
        return Ok(true);
    }
    let Some(status) = coracle_supervisor::network_status(&settings.instance).await? else {
        say!("This node knows of no other nodes.");
        return Ok(true);
    };
    say!("{}", status.to_string().trim_end());
    Ok(status.is_healthy())
}

async fn trace(options: &TraceOptions) -> Result<bool> {
    let (request, data_dir) = (options.request()?, options.location.data_dir(coracle_supervisor::is_root())?);
    let (client, settings) =
        (crate::commands::token::admin_client(&data_dir)?, coracle_bootstrap::load_settings(&data_dir)?);
    let trace = network_trace::trace(&client, &settings, &request).await?;
    say!("{}", trace.lines.join("\n"));
    Ok(!trace.is_blocked)
}

impl TraceOptions {
    fn request(&self) -> Result<Request> {
        let name = |text: &str| -> Name {
            let (namespace, name) = text.split_once('/').unwrap_or((&self.namespace, text));
            (namespace.to_owned(), name.to_owned())
        };
        let split = self.to.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)));
        let (host, port) =
            split.with_context(|| format!("{:?} does not end with a port number, as web:80 does", self.to))?;
        let to = match (self.to.parse::<SocketAddr>(), host.split_once('/')) {
            (Ok(address), _) => Target::Address(address.ip()),
            (_, Some(("svc" | "service", service))) => Target::Service(name(service)),
            _ => Target::Pod(name(host)),
        };
        let protocol = Proto::parse(&self.protocol.to_ascii_uppercase()).context("--protocol")?;
        Ok(Request { from: name(&self.from), to, protocol, port })
    }
}
