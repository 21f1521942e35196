//! `coracle certs rotate-ca`: its flags and its output.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::{Args, ValueEnum};
use coracle_ca_rotation::{self as ca_rotation, Holdout, Phase, Progress};

const HOLDOUTS_SHOWN_MAX: usize = 30;

#[derive(Debug, Args)]
pub struct Options {
    /// The last phase to carry out. Stop after `reissue` to give users their new certificates first.
    #[arg(long, value_name = "PHASE", value_enum, default_value = "retire")]
    until: Until,
    /// Shows the phase and what it waits for, and changes nothing.
    #[arg(long, conflicts_with_all = ["until", "force", "timeout"])]
    status: bool,
    /// Goes on without nodes that are down, other kubelets, and clients with old certificates. They lose their access.
    #[arg(long)]
    force: bool,
    /// How long to wait in each phase.
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = crate::flags::api::duration)]
    timeout: Duration,
    #[command(flatten)]
    location: coracle_location::ClusterLocation,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Until {
    Trust,
    Reissue,
    Retire,
}

pub async fn run(options: &Options) -> Result<ExitCode> {
    let data_dir = options.location.data_dir(coracle_instance::is_root())?;
    if options.status {
        match ca_rotation::status(&data_dir).await? {
            Some(progress) => print_waiting(&progress),
            None => say!("No rotation of the CA is under way."),
        }
        return Ok(ExitCode::SUCCESS);
    }
    let until = match options.until {
        Until::Trust => Phase::Trust,
        Until::Reissue => Phase::Reissue,
        Until::Retire => Phase::Retire,
    };
    let settings = ca_rotation::Options { until, force: options.force, timeout: options.timeout };
    if let Some(progress) = ca_rotation::run(&data_dir, settings, &print_done).await? {
        print_waiting(&progress);
        let can_be_forced = !options.force && progress.holdouts.iter().all(|holdout| holdout.can_be_forced);
        let hint = if can_be_forced { ", with --force to go on without them" } else { "" };
        say!("\nThe cluster keeps working in this phase. Run `coracle certs rotate-ca` again to continue{hint}.");
        return Ok(ExitCode::FAILURE);
    }
    if until != Phase::Retire {
        say!("\nRun `coracle certs rotate-ca` to continue.");
    }
    Ok(ExitCode::SUCCESS)
}

fn title(phase: Phase) -> &'static str {
    match phase {
        Phase::Trust => "1/3 trust",
        Phase::Reissue => "2/3 reissue",
        Phase::Retire => "3/3 retire",
    }
}

fn print_done(progress: &Progress) {
    let result = match progress.phase {
        Phase::Trust => "the control planes trust the old and the new CA",
        Phase::Reissue => "servers, nodes and kubeconfigs have certificates from the new CA",
        Phase::Retire => "the old CA is no longer trusted",
    };
    say!("{:<12} {result}", title(progress.phase));
    if !progress.holdouts.is_empty() {
        say!("Left behind:");
        print_holdouts(&progress.holdouts);
    }
    if progress.phase == Phase::Retire {
        say!("\nThe CA is rotated. Machines now join with --discovery-token-ca-cert-hash sha256:{}", progress.new_hash);
        say!("Replace the copies of kubeconfigs on other machines, and take a new backup.");
    }
}

fn print_waiting(progress: &Progress) {
    let state = if progress.holdouts.is_empty() { "is done" } else { "waits for:" };
    say!("{:<12} {state}", title(progress.phase));
    print_holdouts(&progress.holdouts);
}

fn print_holdouts(holdouts: &[Holdout]) {
    for holdout in holdouts.iter().take(HOLDOUTS_SHOWN_MAX) {
        say!("  {holdout}");
    }
    if holdouts.len() > HOLDOUTS_SHOWN_MAX {
        say!("  and {} more", holdouts.len() - HOLDOUTS_SHOWN_MAX);
    }
}
