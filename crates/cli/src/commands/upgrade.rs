//! `coracle upgrade`: its flags and its output.

pub(super) mod backup;
mod health;
mod notices;
mod raise;
mod restart;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use coracle_bootstrap::DataDir;
use coracle_upgrade::{Action, Cluster, Offer, Plan, Step};

use self::health::Health;
pub use self::restart::allow_restart;

/// The exit code if some nodes are left to their owners.
const INCOMPLETE: u8 = 3;
const TIMEOUTS: std::ops::RangeInclusive<Duration> = Duration::from_secs(5)..=Duration::from_secs(3600);
/// An interrupted command may have left the cluster in the middle of a restart.
const FIRST_HEALTH_TIME_MAX: Duration = Duration::from_secs(15);
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(180);

#[derive(Debug, Args)]
pub struct Options {
    /// The new binary, or one for each architecture of the cluster.
    #[arg(value_name = "FILE", required_unless_present_any = ["rollback", "kubernetes_version"])]
    files: Vec<PathBuf>,
    /// Raises the cluster's Kubernetes version, after a backup, if all nodes serve it. It cannot be lowered again.
    #[arg(long, value_name = "VERSION")]
    #[arg(conflicts_with_all = ["files", "rollback", "skip_workload_checks", "timeout"])]
    kubernetes_version: Option<coracle_api_meta::KubeVersion>,
    /// Takes back the latest upgrade, workers first. Objects and volumes stay as they are.
    #[arg(long, conflicts_with = "files")]
    rollback: bool,
    /// With --rollback, takes back the last upgrade that has changed a node, although a later one has failed.
    #[arg(long, requires = "rollback", conflicts_with = "files")]
    ignore_failed: bool,
    /// Makes all checks that come before a node is stopped, and prints the plan. The nodes run the file, and delete it.
    #[arg(long)]
    dry_run: bool,
    /// Leaves out these nodes, such as a worker that is down.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    exclude_nodes: Vec<String>,
    /// How long a node may take to start and pass its checks, before it goes back.
    #[arg(long, value_name = "DURATION", default_value = "3m", value_parser = crate::flags::api::duration)]
    timeout: Duration,
    /// Does not check pods, Services, Ingresses and new problems in a trial, and accepts a node that can start no pod beforehand.
    #[arg(long)]
    skip_workload_checks: bool,
    #[command(flatten)]
    location: coracle_location::ClusterLocation,
}

pub async fn run(options: Options) -> Result<ExitCode> {
    refuse_kubeadm_command(&options.files)?;
    let data_dir = options.location.data_dir(coracle_instance::is_root())?;
    let settings = coracle_upgrade::Options {
        excluded_nodes: options.exclude_nodes.clone(),
        timeout: options.timeout,
        checks_workloads: !options.skip_workload_checks,
        on_failed_checks: |node, checks| say!("{node}: waiting for {checks}"),
    };
    let client = crate::commands::token::admin_client(&data_dir)?;
    let cluster = Cluster::open(&data_dir, client.clone(), settings)?;
    if let Some(version) = options.kubernetes_version {
        return raise::run(&cluster, &client, &data_dir, version, options.dry_run).await.map(|()| ExitCode::SUCCESS);
    }
    let _lock = cluster.lock()?;

    let plan = make_plan(&cluster, &options).await?;
    say!("{}", render(&plan));
    if options.dry_run && !options.rollback && coracle_upgrade::notices::apply_to(&plan) {
        notices::print(&client, &data_dir).await?;
    }
    let blocked = names(&plan, |action| matches!(action, Action::Blocked(_)));
    ensure!(blocked.is_empty(), "nothing was changed, because of these nodes: {blocked}");

    let result = execute(&cluster, &plan, &options, &data_dir).await;
    if options.dry_run || result.is_err() {
        cluster.discard(&plan).await;
    }
    result.map(|()| conclude(&plan, &options))
}

/// A command of `kubeadm upgrade` would be taken for the name of a missing file.
fn refuse_kubeadm_command(files: &[PathBuf]) -> Result<()> {
    let missing = files.first().filter(|file| !file.exists()).and_then(|file| file.to_str());
    if let Some(command @ ("plan" | "apply" | "node" | "diff")) = missing {
        bail!(
            "only kubeadm has `upgrade {command}`: `coracle upgrade FILE` gives all nodes a new binary, `coracle upgrade \
             --kubernetes-version VERSION` raises the version of Kubernetes, and with --dry-run both only print their plan"
        );
    }
    Ok(())
}

/// Whatever fails here, a rollback then knows that this command has changed nothing.
async fn make_plan(cluster: &Cluster, options: &Options) -> Result<Plan> {
    let is_upgrade = !options.rollback && !options.dry_run;
    if is_upgrade {
        cluster.record_intent(None)?;
    }
    ensure!(TIMEOUTS.contains(&options.timeout), "--timeout must be between 5s and 1h");
    if options.rollback {
        return cluster.plan_rollback(options.ignore_failed).await;
    }

    let plan = cluster.plan_upgrade(&Offer::read_all(&options.files).await?).await?;
    if is_upgrade {
        cluster.record_intent(Some(&plan))?;
    }
    Ok(plan)
}

async fn execute(cluster: &Cluster, plan: &Plan, options: &Options, data_dir: &DataDir) -> Result<()> {
    let health = Health {
        data_dir,
        excluded_nodes: &options.exclude_nodes,
        is_rollback: options.rollback,
        baseline: Default::default(),
    };
    let work: Vec<&Step> = plan.work().collect();
    health.wait(&work, FIRST_HEALTH_TIME_MAX).await.context("nothing was changed")?;
    for step in &work {
        let checked = cluster.preflight(step, plan.generation).await;
        say!("{}: {}", step.node, checked.with_context(|| format!("nothing was changed: node {}", step.node))?);
    }
    if options.dry_run || work.is_empty() {
        return Ok(());
    }

    if !options.rollback && !plan.is_resumed {
        say!("Wrote the backup {}.", coracle_tasks::blocking(|| backup::take(data_dir))?.display());
    }
    for step in work {
        let Action::Replace(binary, file) = &step.action else { continue };
        let replace = async {
            health.wait(&[step], RECOVERY_TIME_MAX).await.context("it was not stopped")?;
            say!("{}: trying {binary}", step.node);
            cluster.replace(&step.node, binary, file.as_deref(), plan.generation).await
        };
        if let Err(error) = replace.await {
            bail!(
                "node {}: {error:#}\nThe nodes after it were not changed. The same command continues from here.",
                step.node
            );
        }
        say!("{}: passed its checks, and runs {binary}", step.node);
    }
    Ok(())
}

fn conclude(plan: &Plan, options: &Options) -> ExitCode {
    if plan.spares_earlier {
        say!("The latest upgrade has changed no node. To take back the one before it, add --ignore-failed.");
    }
    if options.dry_run {
        say!("Dry run: nothing was changed.");
        return ExitCode::SUCCESS;
    }

    let manual = names(plan, |action| matches!(action, Action::Manual(_)));
    if !manual.is_empty() {
        complain!("coracle: these nodes still need their manual step: {manual}");
        return ExitCode::from(INCOMPLETE);
    }
    match (plan.work().next(), options.rollback) {
        (None, _) => say!("There is nothing to do."),
        (Some(_), false) => say!("The upgrade is complete. `coracle upgrade --rollback` takes it back."),
        (Some(_), true) => say!("The rollback is complete."),
    }
    ExitCode::SUCCESS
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
