//! `coracle net`: inspects the network between nodes.

use std::process::ExitCode;

use anyhow::Result;
use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Shows this node's network backend, MTU and routes, and tests whether each other node is reachable. Fails if one
    /// is not, or if the node reports a problem.
    Status(coracle_cli::ClusterLocation),
}

pub async fn run(Command::Status(location): Command) -> Result<ExitCode> {
    let settings = coracle_bootstrap::load_settings(&location.data_dir(coracle_supervisor::is_root())?)?;
    let Some(status) = coracle_supervisor::network_status(&settings.instance).await? else {
        say!("This node knows of no other nodes.");
        return Ok(ExitCode::SUCCESS);
    };
    say!("{}", status.to_string().trim_end());
    Ok(if status.is_healthy() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
