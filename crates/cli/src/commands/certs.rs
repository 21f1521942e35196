//! `coracle certs`: shows and renews the certificates in a data directory, and rotates the CA.

mod rotate_ca;

use std::process::ExitCode;

use anyhow::Result;
use clap::Subcommand;
use coracle_bootstrap::DataDir;
use jiff::Timestamp;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Shows when each certificate of this machine expires. Fails if one has expired or is damaged.
    CheckExpiration(coracle_location::ClusterLocation),
    /// Replaces this machine's certificates, except the CAs. Coracle also does so by itself before they expire.
    Renew {
        /// Optional, as in `kubeadm certs renew all`. Certificates cannot be renewed one by one.
        #[arg(value_name = "all", value_parser = ["all"], hide_possible_values = true)]
        _all: Option<String>,
        #[command(flatten)]
        location: coracle_location::ClusterLocation,
    },
    /// Replaces the cluster's CA and all its certificates, while pods and clients keep working.
    ///
    /// Run it on a control plane. It goes through three phases: trust both CAs, issue everything again, and retire the
    /// old CA. It stops while a node or a client still needs the old CA. Run it again to continue.
    RotateCa(rotate_ca::Options),
}

pub async fn run(command: Command) -> Result<ExitCode> {
    let location = match &command {
        Command::CheckExpiration(location) | Command::Renew { location, .. } => location,
        Command::RotateCa(options) => return rotate_ca::run(options).await,
    };
    let data_dir = location.data_dir(coracle_instance::is_root())?;
    let is_worker = coracle_bootstrap::load_settings(&data_dir)?.server.is_some();
    if let Command::Renew { .. } = command {
        match is_worker {
            true => coracle_join::renew_worker_certificates(&data_dir).await?,
            false => coracle_bootstrap::renew_leaves(&data_dir, Timestamp::now())?,
        }
        say!("Renewed the certificates. A running Coracle uses them within 30 seconds.\n");
    }
    print_expiration(&data_dir)
}

fn print_expiration(data_dir: &DataDir) -> Result<ExitCode> {
    let certificates = coracle_bootstrap::expiration_times(data_dir)?;
    say!("{:<26} {:<22} RESIDUAL TIME", "CERTIFICATE", "EXPIRES");
    for (name, expires) in &certificates {
        match expires {
            Some(expires) => say!("{name:<26} {:<22} {}", expires.to_string(), time_left(*expires)),
            None => say!("{name:<26} <damaged>"),
        }
    }
    let all_valid = certificates.values().all(|expires| expires.is_some_and(|expires| expires > Timestamp::now()));
    Ok(if all_valid { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Formats the time until `end` in its largest unit.
pub fn time_left(end: Timestamp) -> String {
    let seconds = end.as_second() - Timestamp::now().as_second();
    let unit = [(2 * 86400, 86400, 'd'), (2 * 3600, 3600, 'h'), (120, 60, 'm'), (1, 1, 's')]
        .into_iter()
        .find(|(min, ..)| seconds >= *min);
    unit.map_or_else(|| "<expired>".to_owned(), |(_, size, suffix)| format!("{}{suffix}", seconds / size))
}
