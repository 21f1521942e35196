//! The first start of a cluster that comes from a backup.

use anyhow::{Context as _, Result, bail};
use coracle_backup::SavedStart;
use coracle_bootstrap::RunningFlags;

use super::Options;
use crate::arguments::{Command, parse};
use crate::commands::restore::{Role, create_cluster};
use crate::config::restored;

/// Creates the cluster from the backup of `--from`, if there is one. Returns the options with the backup's settings.
pub(super) async fn restore(options: Options, is_init: bool) -> Result<Options> {
    let data_dir = options.data_dir()?;
    if options.backups.from.is_some() {
        let checked = options.check()?;
        let role = Role { is_init, has_node: !options.no_node };
        create_cluster(&options.backups, &data_dir, &options.requested(), &checked.api, role).await?;
    } else if !data_dir.exists() && data_dir.restoring().exists() {
        bail!(
            "a restore has not finished: repeat the command with --from. To start an empty cluster instead, remove {}",
            data_dir.restoring().display()
        );
    } else if data_dir.exists()
        && RunningFlags::last(&data_dir).is_none()
        && let Some(start) = SavedStart::of_backup_directory(&data_dir)?
    {
        // A backup directory is started in place.
        let _lock = data_dir.lock()?;
        restored::write(Some(&start), &data_dir)?.iter().for_each(|note| say!("{note}"));
    } else {
        return Ok(options);
    }

    match restored::adopt(&data_dir)? {
        Some(arguments) => parse_again(options, &arguments).context("apply the restored settings"),
        None => Ok(options),
    }
}

fn parse_again(old: Options, arguments: &[String]) -> Result<Options> {
    let (arguments, matches) = parse(arguments)?;
    let (mut new, is_up) = match arguments.command {
        Command::Up(command) => (command.options, true),
        Command::Init(command) => (command.up, false),
        _ => bail!("only `up` and `init` start from a backup"),
    };
    new.read_kubelet_config(&matches)?;
    if is_up {
        new.local_nodes.inherit(&matches, &new.agent.kubelet.from_file)?;
    }

    // These hold what the process has decided or bound since it parsed its flags.
    let Options { registry, publish, kubernetes_version, is_for_run, is_in_background, flags_to_remember, .. } = old;
    Ok(Options { registry, publish, kubernetes_version, is_for_run, is_in_background, flags_to_remember, ..new })
}
