//! The flags that only `up` itself has: those of a named cluster.

use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::{ArgMatches, Args};
use coracle_backup::Location;
use coracle_clusters::{Cluster, Name, Start};

use super::Options;
use crate::flags::agent_kubelet::name_of;
use crate::settings::Repeater;

#[derive(Debug, Args)]
#[group(id = "named")]
pub struct Command {
    /// Name of the cluster. It gets its own data directory and the context coracle-NAME, and does not read the default
    /// configuration file. `coracle cluster` stops, starts and removes it.
    #[arg(long, value_name = "NAME", conflicts_with = "data_dir")]
    name: Option<Name>,
    /// Runs the named cluster in the background, and returns when it is Ready.
    #[arg(long, short, requires = "name")]
    detach: bool,
    /// This is the process that `--detach` has started.
    #[arg(long, hide = true, requires = "data_dir")]
    in_background: bool,
    /// This is the cluster of `cluster run`, which needs addresses of its own for the Ingress.
    #[arg(long, hide = true, requires = "data_dir")]
    for_run: bool,
    /// The flags that `cluster start` is to repeat if this start succeeds, as JSON.
    #[arg(long, hide = true, requires = "data_dir", value_name = "FLAGS")]
    remember: Option<String>,
    #[command(flatten)]
    pub options: Options,
}

impl Command {
    /// Returns whether another `up` does the work.
    pub fn is_launcher(&self) -> bool {
        self.name.is_some() && !self.options.config.dry_run
    }

    /// Does what must come before the first thread, and before an ordinary user's namespaces.
    pub fn prepare(&self) -> Result<()> {
        if self.in_background {
            coracle_clusters::leave_terminal()?;
        }
        if !self.is_launcher() && !self.options.config.dry_run {
            self.options.registry.bind(&self.options.kubeconfigs)?;
            self.options.publish.bind(self.for_run && self.options.has_node())?;
        }
        Ok(())
    }

    pub async fn run(mut self, matches: &ArgMatches) -> Result<ExitCode> {
        if let Some(name) = self.name.clone().filter(|_| self.is_launcher()) {
            return self.launch(&Cluster::new(name), matches).await.map(|()| ExitCode::SUCCESS);
        }
        if let Some(name) = &self.name {
            let home = coracle_bootstrap::named::home(coracle_instance::is_root() && !coracle_rootless::is_inside());
            let data_dir = coracle_bootstrap::named::data_dir(&home, &name.to_string());
            crate::config::check_keeps_protections(&data_dir)?;
            self.options.data_dir = Some(data_dir.root().into());
        }
        ensure!(
            !self.in_background || !self.options.backups.from.as_deref().is_some_and(Location::is_dash),
            "--from -: a cluster in the background has no standard input: save the stream to a file"
        );
        self.options.is_in_background = self.in_background;
        self.options.is_for_run = self.for_run;
        self.options.flags_to_remember = self.remember;
        super::run(self.options, matches).await
    }

    async fn launch(&self, cluster: &Cluster, matches: &ArgMatches) -> Result<()> {
        // A cluster that runs is not started again.
        if cluster.data_dir.lock_holder().is_none() {
            crate::config::check_keeps_protections(&cluster.data_dir)?;
        }
        for target in self.options.kubeconfigs.targets()? {
            // A file that cannot be read does not prevent a start.
            if let Err(error @ coracle_bootstrap::Error::Refused(_)) =
                coracle_bootstrap::context_name(&target, cluster.data_dir.root())
            {
                return Err(error.into());
            }
        }

        let flags = crate::commands::service::flags_of::<Options>(matches, &["config", "from"])?;
        let settings = crate::config::settings();
        let is_repeated =
            |flag: &String| settings.keys().declaration(name_of(flag)).lifetime.is_repeated_by(Repeater::Restart);
        let (lasting, mut once): (Vec<_>, Vec<_>) = flags.into_iter().partition(is_repeated);
        // It may be a URL, which must not be made an absolute path.
        once.extend(self.options.backups.from.iter().map(|backup| {
            // A child in the background has another standard input. In a user namespace it may not open this one.
            match self.detach && Location::is_dash(backup) && coracle_instance::is_root() {
                true => format!("--from=/proc/{}/fd/0", std::process::id()),
                // The cluster may run in another directory.
                false if backup.exists() && !Location::is_dash(backup) => {
                    format!("--from={}", std::path::absolute(backup).unwrap_or_else(|_| backup.clone()).display())
                }
                false => format!("--from={}", backup.display()),
            }
        }));

        let mut lasting = crate::config::for_later_starts(lasting, Repeater::Restart);
        lasting.extend(self.options.kubeconfigs.flags_from_environment()?);
        coracle_clusters::up(cluster, &Start { lasting, once }, self.detach).await
    }
}
