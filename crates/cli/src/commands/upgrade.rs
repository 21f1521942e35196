//! `coracle upgrade`: its flags and its output.

mod backup;
mod restart;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use clap::Args;
use coracle_upgrade::{Action, Cluster, Offer, Plan};

pub use self::restart::restart_arguments;

/// The exit code if some nodes are left to their owners.
const INCOMPLETE: u8 = 3;
const TIMEOUTS: std::ops::RangeInclusive<Duration> = Duration::from_secs(5)..=Duration::from_secs(3600);

#[derive(Debug, Args)]
pub struct Options {
    /// The new binary, or one for each architecture of the cluster.
    #[arg(value_name = "FILE", required_unless_present = "rollback")]
    files: Vec<PathBuf>,
    /// Takes back the latest upgrade, workers first. Objects and volumes stay as they are.
    #[arg(long, conflicts_with = "files")]
    rollback: bool,
    /// Checks the files and the nodes, prints the plan and changes nothing.
    #[arg(long)]
    dry_run: bool,
    /// Leaves out these nodes, such as a worker that is down.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    exclude_nodes: Vec<String>,
    /// How long a node may take to start and pass its checks, before it goes back.
    #[arg(long, value_name = "DURATION", default_value = "3m", value_parser = crate::flags::api::duration)]
    timeout: Duration,
    /// Checks only the node, the API and DNS, for a cluster whose pods, Services or Ingresses fail at times anyway.
    #[arg(long)]
    skip_workload_checks: bool,
    #[command(flatten)]
    location: coracle_location::ClusterLocation,
}

pub async fn run(options: Options) -> Result<ExitCode> {
    ensure!(TIMEOUTS.contains(&options.timeout), "--timeout must be between 5s and 1h");
    let data_dir = options.location.data_dir(coracle_instance::is_root())?;
    let settings = coracle_upgrade::Options {
        excluded_nodes: options.exclude_nodes,
        timeout: options.timeout,
        checks_workloads: !options.skip_workload_checks,
        on_failed_checks: |node, checks| say!("{node}: waiting for {checks}"),
    };
    let cluster = Cluster::open(&data_dir, crate::commands::token::admin_client(&data_dir)?, settings)?;
    let offers = if options.rollback { Vec::new() } else { Offer::read_all(&options.files).await? };

    let plan = cluster.plan(&offers).await?;
    say!("{}", render(&plan));
    let blocked = names(&plan, |action| matches!(action, Action::Blocked(_)));
    ensure!(blocked.is_empty(), "nothing was changed, because of these nodes: {blocked}");
    if options.dry_run {
        say!("Dry run: nothing was changed.");
        return Ok(ExitCode::SUCCESS);
    }

    let _lock = cluster.lock()?;
    let has_work = plan.steps.iter().any(|step| matches!(step.action, Action::Replace(..)));
    if has_work && !options.rollback && !plan.is_resumed {
        say!("Wrote the backup {}.", coracle_tasks::blocking(|| backup::take(&data_dir))?.display());
    }
    execute(&cluster, &plan).await?;

    let manual = names(&plan, |action| matches!(action, Action::Manual(_)));
    if !manual.is_empty() {
        eprintln!("coracle: these nodes still need their manual step: {manual}");
        return Ok(ExitCode::from(INCOMPLETE));
    }
    match (has_work, options.rollback) {
        (false, _) => say!("There is nothing to do."),
        (true, false) => say!("The upgrade is complete. `coracle upgrade --rollback` takes it back."),
        (true, true) => say!("The rollback is complete."),
    }
    Ok(ExitCode::SUCCESS)
}

async fn execute(cluster: &Cluster, plan: &Plan) -> Result<()> {
    for step in &plan.steps {
        let Action::Replace(binary, file) = &step.action else { continue };
        say!("{}: trying {binary}", step.node);
        if let Err(error) = cluster.replace(&step.node, binary, file.as_deref(), plan.generation).await {
            bail!(
                "node {}: {error:#}\nThe nodes after it were not changed. The same command continues from here.",
                step.node
            );
        }
        say!("{}: passed its checks, and runs {binary}", step.node);
    }
    Ok(())
}

fn names(plan: &Plan, selects: fn(&Action) -> bool) -> String {
    let selected = plan.steps.iter().filter(|step| selects(&step.action));
    selected.map(|step| step.node.as_str()).collect::<Vec<_>>().join(", ")
}

fn render(plan: &Plan) -> String {
    let mut table = "NODE\tRUNS\tSTEP\n".to_owned();
    for step in &plan.steps {
        let action = match &step.action {
            Action::Replace(binary, Some(_)) => format!("upgrade to {binary}"),
            Action::Replace(binary, None) => format!("roll back to {binary}"),
            Action::Keep(reason) => (*reason).to_owned(),
            Action::Manual(step) => format!("manual: {step}"),
            Action::Blocked(reason) => format!("blocked: {reason}"),
        };
        table += &format!("{}\t{}\t{action}\n", step.node, step.running);
    }
    coracle_format::align(&table, 0)
}
