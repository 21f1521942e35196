//! `coracle token`: manages the bootstrap tokens with which machines join.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Subcommand;
use coracle_bootstrap::DataDir;
use coracle_client::{Client, Kubeconfig};
use coracle_ha::{self as ha, CertificateKey};
use coracle_join::tokens::{self, BootstrapToken};

use crate::flags::secret::Secret;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Creates a token and prints it.
    Create {
        /// The token, such as abcdef.0123456789abcdef [default: a random one].
        #[arg(value_parser = Secret(BootstrapToken::parse))]
        token: Option<BootstrapToken>,
        /// Prints the whole `coracle join` command instead of the token.
        #[arg(long)]
        print_join_command: bool,
        /// Prints the command for a control plane instead, and uploads the cluster's keys for it, encrypted, for two
        /// hours. The commands of earlier uploads stop working.
        #[arg(long, requires = "print_join_command")]
        control_plane: bool,
        /// How long the token is valid; 0 for ever.
        #[arg(long, value_name = "DURATION", value_parser = crate::flags::api::duration, default_value = "24h")]
        ttl: Duration,
        /// A note that `coracle token list` shows.
        #[arg(long, value_name = "TEXT")]
        description: Option<String>,
        #[command(flatten)]
        location: coracle_location::ClusterLocation,
    },
    /// Lists the tokens.
    List {
        #[command(flatten)]
        location: coracle_location::ClusterLocation,
    },
    /// Deletes tokens. Nodes that have joined with them stay in the cluster.
    Delete {
        /// The tokens or their IDs.
        #[arg(value_name = "TOKEN", required = true)]
        tokens: Vec<String>,
        #[command(flatten)]
        location: coracle_location::ClusterLocation,
    },
}

pub async fn run(command: Command) -> Result<ExitCode> {
    let (Command::Create { location, .. } | Command::List { location } | Command::Delete { location, .. }) = &command;
    let data_dir = location.data_dir(coracle_instance::is_root())?;
    let admin = admin_client(&data_dir)?;
    match command {
        Command::Create { token, print_join_command, control_plane, ttl, description, .. } => {
            if print_join_command {
                check_joinable(&data_dir)?;
            }
            let token = token.map_or_else(tokens::generate, Ok)?;
            let output = match (print_join_command, control_plane) {
                (_, true) => control_plane_command(&admin, &data_dir, &token, None).await?,
                (true, false) => tokens::join_command(&admin, &token).await?,
                (false, false) => token.to_string(),
            };
            tokens::create(&admin, &token, ttl, &description.unwrap_or_default()).await?;
            say!("{output}");
            let settings = coracle_bootstrap::load_settings(&data_dir)?;
            if crate::flags::values::address(&settings.listen)?.ip().is_loopback() {
                let remedy = match settings.local_nodes_cidr {
                    Some(_) => "add local nodes with `coracle node add`",
                    None => "start the cluster with `coracle init` first",
                };
                complain!(
                    "coracle: other machines cannot join, because only this one reaches the API server: {remedy}"
                );
            }
        }
        Command::List { .. } => {
            let all = tokens::list(&admin).await?;
            say!("{:<25} {:<9} {:<22} DESCRIPTION", "TOKEN", "TTL", "EXPIRES");
            for stored in all {
                let ttl = stored.expires.map_or_else(|| "<forever>".to_owned(), crate::commands::certs::time_left);
                let expires = stored.expires.map_or_else(|| "<never>".to_owned(), |expires| expires.to_string());
                say!("{:<25} {ttl:<9} {expires:<22} {}", stored.token.to_string(), stored.description.escape_debug());
            }
        }
        Command::Delete { tokens, .. } => {
            for token in tokens {
                tokens::delete(&admin, &token).await?;
                say!("Deleted token {}.", token.split('.').next().unwrap_or_default());
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The node of an ordinary user advertises an address that exists only in that user's network namespace.
fn check_joinable(data_dir: &DataDir) -> Result<()> {
    let is_user = coracle_rootless::is_inside() || !coracle_instance::is_root();
    ensure!(
        !(is_user && data_dir.node().exists()),
        "other machines cannot join the cluster of an ordinary user: create one with `sudo coracle init`, or add local nodes with `coracle up --nodes`"
    );
    Ok(())
}

/// Uploads the cluster's keys, and returns the command with which a control plane joins.
pub async fn control_plane_command(
    admin: &Client,
    data_dir: &DataDir,
    token: &BootstrapToken,
    key: Option<CertificateKey>,
) -> Result<String> {
    let key = key.map_or_else(CertificateKey::generate, Ok)?;
    ha::upload_certificates(admin, data_dir, &key).await?;
    Ok(format!("{} --control-plane --certificate-key {key}", tokens::join_command(admin, token).await?))
}

/// Returns an administrator's client for the control plane that runs from `data_dir`.
pub fn admin_client(data_dir: &DataDir) -> Result<Client> {
    let is_worker = coracle_bootstrap::load_settings(data_dir)?.server.is_some();
    ensure!(!is_worker, "{} belongs to a worker: run this on the control plane", data_dir.root().display());
    let config =
        Kubeconfig::load(&data_dir.admin_kubeconfig()).and_then(|file| file.client_config(None, data_dir.root()));
    Ok(Client::connect(config.context("read the administrator's kubeconfig")?, "coracle")?)
}
