//! `coracle config`: shows the settings of `up`, `init` and `join`, and the schema of their file.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, anyhow};
use clap::{FromArgMatches as _, Subcommand};
use coracle_bootstrap::{DataDir, RunningFlags};
use coracle_location::ClusterLocation;

use crate::config::{self, Kind, Location, show};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Prints the settings that are in effect and where each comes from, in the form of a configuration file.
    ///
    /// They are those of the running process. If there is none, or with a command or flags, they are those that the next
    /// start would have, and a mistake in them is an error.
    Show {
        /// Also lists the keys that have their defaults.
        #[arg(long)]
        all: bool,
        /// Data directory of the running process [default: that of the kubeconfig's context, else that of `up`].
        #[arg(long, value_name = "DIR")]
        data_dir: Option<PathBuf>,
        /// `up`, `init` or `join`, and its flags, such as `--config FILE` [default: the command that the file suits].
        #[arg(value_name = "COMMAND", trailing_var_arg = true, allow_hyphen_values = true)]
        line: Vec<String>,
    },
    /// Prints the JSON schema of the configuration file, for editors.
    Schema,
}

pub fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Schema => say!("{}", coracle_json::to_string_pretty(&config::schema::schema())?),
        Command::Show { all, data_dir, line } => say!("{}", settings(all, data_dir, line)?),
    }
    Ok(ExitCode::SUCCESS)
}

fn settings(all: bool, data_dir: Option<PathBuf>, mut line: Vec<String>) -> Result<String> {
    let is_root = coracle_instance::is_root();
    let located = ClusterLocation { data_dir: data_dir.clone(), ..Default::default() }.data_dir(is_root)?;
    let is_bare = line.is_empty();
    if let Some(record) = RunningFlags::load(&located).filter(|_| is_bare) {
        return show::render_running(&record, &located, all);
    }
    let kind = Kind::ALL.into_iter().find(|kind| line.first().is_some_and(|word| word == kind.name()));
    line.drain(..usize::from(kind.is_some()));
    let count = line.len();
    line.retain(|word| word != "--all");
    let all = all || line.len() < count;

    // `cluster start` repeats the flags of a named cluster.
    let repeated = if is_bare { coracle_clusters::flags_of_next_start(&located)? } else { None };
    let kind = if repeated.is_some() { Some(Kind::Up) } else { kind };
    let data_dir = if repeated.is_some() { Some(located.root().to_owned()) } else { data_dir };
    line.extend(repeated.into_iter().flatten());

    line.extend(data_dir.map(|dir| format!("--data-dir={}", dir.display())));
    let mut resolved = config::resolve(kind, line, Location::from_environment())?;
    resolved.add_restored()?;
    resolved.continue_last_start();
    let matches = resolved.kind.command().try_get_matches_from(&resolved.arguments).map_err(|error| {
        let text = error.to_string();
        let message = text.split("\n\n").next().unwrap_or_default().trim_start_matches("error: ");
        anyhow!("{}", message.split_whitespace().collect::<Vec<_>>().join(" "))
    })?;
    let root = matches.get_one::<PathBuf>("data_dir").cloned().unwrap_or_else(|| DataDir::default_path(is_root));
    let data_dir = DataDir::new(&std::path::absolute(root)?);
    // A worker has no kubeconfig that leads to its data directory, but its file does.
    if let Some(record) = RunningFlags::load(&data_dir).filter(|_| is_bare) {
        return show::render_running(&record, &data_dir, all);
    }

    resolved.warnings.iter().for_each(|warning| complain!("coracle: warning: {warning}"));
    let record = resolved.record();
    if resolved.kind != Kind::Join {
        resolved.install();
        let checked = crate::commands::up::Options::from_arg_matches(&matches)?.check()?;
        checked.api.check_files(&data_dir).or_else(tolerate_unreadable_file)?;
    }
    show::render(&record, &data_dir, all)
}

/// The settings may be those of another machine or user, so only a dry run demands that their files can be read.
fn tolerate_unreadable_file(error: anyhow::Error) -> Result<()> {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<std::io::Error>());
    let is_unreadable = causes.any(|cause| [ErrorKind::NotFound, ErrorKind::PermissionDenied].contains(&cause.kind()));
    if !is_unreadable && config::can_read_input_files() {
        return Err(error);
    }
    complain!("coracle: warning: the files of the API server were not all checked: {error:#}");
    Ok(())
}
