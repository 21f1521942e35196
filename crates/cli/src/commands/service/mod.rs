//! `coracle service`: runs `coracle up` as a systemd service, and starts containers at boot.

mod containers;
mod flags;
mod install;
mod replaced;
mod running;
mod systemd;
mod unit;

use std::process::ExitCode;

use anyhow::Result;
use clap::{ArgMatches, Subcommand};
use coracle_location::ClusterLocation;

pub use containers::{
    remove_restarts_of, restore_containers, restore_containers_during, restore_containers_without_node,
};
pub use flags::{flags_of, with_absolute_paths};
pub use install::{activate, install_cluster};
pub use systemd::{is_supervised, notify_ready, should_install};

const UNIT: &str = "coracle.service";

#[derive(Debug, Subcommand)]
#[expect(clippy::large_enum_variant, reason = "there is only one value")]
pub enum Command {
    /// Installs and starts a systemd service that runs `coracle up` with these flags, also after a reboot. Run it again to
    /// change the flags or to upgrade; pods keep running.
    Install(crate::commands::up::Options),
    /// Stops and removes the service. Pods keep running and the data stays, until `coracle reset`.
    Uninstall,
    /// Installs a systemd service that starts containers with a restart policy at boot. A cluster's service does that too.
    InstallRestarts(ClusterLocation),
    /// Removes that service. Containers keep running.
    UninstallRestarts,
}

/// Runs the command; `matches` are those that it was parsed from, with the flags as the user wrote them.
pub async fn run(command: Command, matches: &ArgMatches) -> Result<ExitCode> {
    match command {
        Command::Install(mut options) => {
            options.read_kubelet_config(matches)?;
            if options.config.dry_run {
                return options.dry_run(None).await;
            }
            install_cluster("up", &options, flags_of::<crate::commands::up::Options>(matches, &[])?).await?;
        }
        Command::Uninstall => install::uninstall()?,
        Command::InstallRestarts(location) => containers::install_unit(&location.engine_dir(true)?)?,
        Command::UninstallRestarts => containers::uninstall_unit()?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Replaces the error that a data directory is locked with what to do about it, if the service holds the lock.
pub fn explain_lock_error(error: anyhow::Error) -> anyhow::Error {
    let Some(coracle_bootstrap::Error::InUse { path, pid }) = error.downcast_ref() else { return error };
    let cgroups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    if !cgroups.lines().any(|line| line.rsplit('/').next() == Some(UNIT)) {
        return error;
    }
    anyhow::anyhow!(
        "the cluster in {} is run by {UNIT}: first remove the service with `coracle service uninstall`, or stop it until \
         the next boot with `systemctl stop coracle`",
        path.display()
    )
}
