//! `coracle restore`, and the restore of `up --from`.

mod namespace;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use coracle_backup::{Backup, Part, PlanOptions, Report, Target};
use coracle_bootstrap::{DataDir, EtcdLocation};
use coracle_insight::counted;
use coracle_supervisor::ApiOptions;
use coracle_tasks::blocking;

use crate::commands::etcd::ImportOptions;
use crate::flags::backup::{AccessFlags, BackupFlags, OtherNodes};

/// The exit code of a restore that has done all it can, but has left something out or changed it.
const INCOMPLETE: u8 = 3;

const VOLUMES_AFTER_REPLACE: &str = "A PVC that was deleted since the backup is back without its data, which `coracle \
    restore --volumes` adds. The data of one that was created since stays on its node.";

#[derive(Debug, Args)]
#[group(id = "restore")]
#[command(group = clap::ArgGroup::new("claims").args(["namespace", "volumes"]))]
pub struct Options {
    /// File that `coracle backup` wrote, a backup directory, s3://BUCKET/NAME, - for standard input, or a directory of
    /// automatic backups, of which the newest is taken. It is not changed.
    #[arg(value_name = "BACKUP")]
    backup: PathBuf,
    /// Restores only this namespace, into the running cluster. Objects and PVCs that exist stay as they are. With
    /// --replace, its pods stop, and its objects and volumes go back to the backup.
    #[arg(long, short, value_name = "NAME", conflicts_with = "etcd_servers")]
    namespace: Option<String>,
    /// With --namespace or --volumes, gives a PVC without data the backup's, even if its volume was retained or its
    /// application has newer data. With =NAMESPACE/NAME,..., only these PVCs. A retained volume stays. With --replace,
    /// takes the namespace back even if some of its volumes cannot go back.
    #[arg(long, value_name = "PVCS", num_args = 0..=1, require_equals = true, value_delimiter = ',', requires = "claims")]
    prefer_backup: Option<Vec<String>>,
    /// With --namespace or --volumes, gives a PVC that has lost its data a copy of the present volume of another PVC of its
    /// namespace, such as a replica's. Can be repeated.
    #[arg(long, value_name = "NAMESPACE/NAME=SOURCE", value_parser = copy_pair, requires = "claims")]
    #[arg(conflicts_with = "replace")]
    copy_volume: Vec<(String, String)>,
    /// Sends the volumes that nodes of the running cluster have lost back to them, and those of deleted Nodes to others.
    /// A volume that exists stays as it is.
    #[arg(long, conflicts_with_all = ["namespace", "replace", "etcd_servers"])]
    volumes: bool,
    /// Loads the backup's images on this machine. A name that exists keeps its image.
    #[arg(long, conflicts_with = "etcd_servers")]
    images: bool,
    /// Prints the plan, and changes nothing. The exit code is the one that the plan predicts.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    import: ImportOptions,
    #[command(flatten)]
    access: AccessFlags,
}

pub async fn run(options: Options) -> Result<ExitCode> {
    let (data_dir, storage, encryption) = options.import.resolve()?;
    let replace = options.import.replace;
    let stored = EtcdLocation::load(&data_dir)?;
    let uses_etcd = stored.is_some() || !storage.servers.is_empty();
    let encryption = encryption.or(stored.and_then(|location| location.encryption_provider_config));
    let is_whole = options.namespace.is_none();
    ensure!(
        !(replace && is_whole && options.images),
        "--replace leaves images alone: pass --images in another command"
    );
    if !is_whole || options.volumes || options.images {
        return blocking(|| restore_parts(&options, &data_dir, encryption.as_deref()));
    }

    let mut report = Report::default();
    let has_store = replace && storage.servers.is_empty();
    let backup = blocking(|| options.access.open_once(&options.backup))?;
    if !uses_etcd {
        let root = data_dir.root().display();
        ensure!(data_dir.exists(), "there is no cluster in {root}: `coracle up --from` creates one from a backup");
        ensure!(replace, "this would replace all objects of the cluster in {root}: pass --replace, or --namespace");
    }
    if storage.servers.is_empty() {
        backup.check_origin(&data_dir)?;
    }

    let age = describe_age(&backup);
    if options.dry_run {
        let lines = blocking(|| backup.describe_replacement(&data_dir, has_store, encryption.as_deref(), &mut report))?;
        say!("{age}");
        print_plan(&lines);
        return conclude(&report, true);
    }
    if !uses_etcd {
        return blocking(|| replace_store(backup, &data_dir, encryption.as_deref()));
    }

    let count = if has_store {
        blocking(|| backup.replace_etcd(&data_dir, encryption.as_deref(), &mut report))?
    } else {
        blocking(|| backup.import_to_etcd(&data_dir, &storage, replace, encryption.as_deref(), &mut report))?
    };
    say!("{age}");
    say!("Restored {count} keys to etcd. Running API servers reload them, and their clients list again.");
    say!("{VOLUMES_AFTER_REPLACE}");
    conclude(&report, false)
}

fn replace_store(backup: Backup, data_dir: &DataDir, encryption: Option<&Path>) -> Result<ExitCode> {
    let _lock = data_dir.lock().context("the cluster must be stopped for the restore; its pods keep running")?;
    let location = backup.location().clone();
    let age = describe_age(&backup);
    let mut report = Report::default();
    let kept = backup.replace_store(data_dir, encryption, &mut report)?;
    say!("{age}");
    say!("Restored the objects of {location}. Volumes and images are unchanged. Start the cluster as before.");
    say!("{VOLUMES_AFTER_REPLACE}");
    if let Some(kept) = kept {
        say!("The previous store is kept in {}, which you can delete.", kept.display());
    }
    conclude(&report, false)
}

/// Restores what `--images`, `--volumes` and `--namespace` select.
fn restore_parts(options: &Options, data_dir: &DataDir, encryption_config: Option<&Path>) -> Result<ExitCode> {
    let mut backup = options.access.open(&options.backup)?;
    coracle_bootstrap::load_settings(data_dir)?;
    coracle_host::process::set_umask(0o022);
    let part = options.namespace.as_deref().map(Part::Namespace).or(options.volumes.then_some(Part::Volumes));
    let plan = |backup: &mut Backup, part| {
        let client = crate::commands::token::admin_client(data_dir)?;
        let plan = backup.plan(
            &client,
            PlanOptions {
                part,
                prefer_backup: options.prefer_backup.as_deref(),
                copy_volumes: &options.copy_volume,
                encryption_config,
            },
        )?;
        anyhow::Ok((client, plan))
    };

    let flags = namespace::flags(data_dir, options.access.key_file(), encryption_config);
    let mut report = Report::default();
    let mut restore = || {
        if let Some(name) = options.namespace.as_deref()
            && options.import.replace
        {
            return namespace::replace(&mut backup, name, options, data_dir, encryption_config, &mut report);
        }
        if options.dry_run {
            let mut lines = if options.images { backup.describe_images() } else { Vec::new() };
            if let Some(part) = part {
                let (_, mut plan) = plan(&mut backup, part)?;
                lines.extend(plan.describe());
                report = plan.report;
            }
            print_plan(&lines);
            return Ok(());
        }

        if options.images {
            backup.restore_images(data_dir, &mut report)?;
        }
        let Some(part) = part else { return Ok(()) };
        let (client, plan) = plan(&mut backup, part)?;
        let is_idle = plan.steps.is_empty() && plan.report.failures.is_empty();
        backup.execute(&client, plan, &mut report)?;
        if let Part::Namespace(name) = part
            && report.failures.is_empty()
            && report.losses.is_empty()
        {
            coracle_backup::mark_finished(&client, name)?;
        }

        print_counts(part, &report);
        if is_idle && !options.images {
            namespace::advise(options, &flags);
        }
        anyhow::Ok(())
    };
    let restored = restore();
    if report.volumes > 0 {
        report.notes.extend(backup.summary().moment_warnings(options.namespace.as_deref()));
        report.notes.extend(backup.summary().hook_warnings(options.namespace.as_deref()));
    }
    report.losses.iter_mut().for_each(|loss| *loss = namespace::complete(loss, &options.backup, &flags));
    restored.and(conclude(&report, options.dry_run))
}

fn print_counts(part: Part<'_>, report: &Report) {
    let created = counted(report.created, "object");
    let volumes = counted(report.volumes, "volume");
    let existing = counted(report.existing, "object");
    match part {
        Part::Volumes => say!("Restored {volumes}."),
        Part::Namespace(name) => {
            say!("Namespace {name}: created {created} and restored {volumes}; {existing} existed.")
        }
    }
}

fn describe_age(backup: &Backup) -> String {
    format!("The backup was taken at {:.0}.", backup.summary().taken())
}

/// The source may repeat the namespace.
fn copy_pair(text: &str) -> Result<(String, String), String> {
    let pair = text.split_once('=').and_then(|(claim, source)| {
        let (namespace, _) = claim.split_once('/')?;
        let source = source.strip_prefix(&format!("{namespace}/")).unwrap_or(source);
        (!source.is_empty() && !source.contains('/')).then(|| (claim.to_owned(), source.to_owned()))
    });
    pair.ok_or_else(|| "name two PVCs of one namespace, as in shop/data-db-0=data-db-1".to_owned())
}

fn print_plan(lines: &[String]) {
    lines.iter().for_each(|line| say!("{line}"));
    say!("Dry run: nothing was changed.");
}

fn conclude(report: &Report, is_dry_run: bool) -> Result<ExitCode> {
    report.notes.iter().for_each(|note| say!("  {note}"));
    if !report.losses.is_empty() {
        let verb = if is_dry_run { "would not be" } else { "are not" };
        complain!("error: these {verb} as in the backup:\n  {}", report.losses.join("\n  "));
    }

    let verb = if is_dry_run { "would not be" } else { "were not" };
    ensure!(
        report.failures.is_empty(),
        "these {verb} restored; remove the cause and run this again:\n  {}",
        report.failures.join("\n  ")
    );
    Ok(if report.losses.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(INCOMPLETE) })
}

/// What the command with `--from` is about to run.
#[derive(Debug, Clone, Copy)]
pub struct Role {
    pub is_init: bool,
    pub has_node: bool,
}

/// The flags that a restored cluster must agree with; `None` for an absent one.
pub struct Requested<'a> {
    pub node_name: Option<&'a str>,
    pub pod_cidr: Option<&'a str>,
    pub service_cidr: Option<&'a str>,
}

/// Reads the backup of `--from`, if there is one. Fails if it does not suit the data directory or the flags.
pub fn open_for_cluster(
    flags: &BackupFlags,
    data_dir: &DataDir,
    requested: &Requested<'_>,
) -> Result<Option<coracle_backup::Backup>> {
    let Some(from) = &flags.from else { return Ok(None) };
    ensure!(
        !data_dir.exists(),
        "{} has a cluster, and a restore overwrites nothing: omit --from to start it, or choose another {}",
        data_dir.root().display(),
        coracle_bootstrap::named::name_of(data_dir.root()).map_or("--data-dir", |_| "--name")
    );
    let backup = blocking(|| flags.open(from))?;
    let stored = backup.settings();
    for (flag, requested, stored) in [
        ("--pod-cidr", requested.pod_cidr, &stored.pod_cidr),
        ("--service-cidr", requested.service_cidr, &stored.service_cidr),
    ] {
        ensure!(requested.is_none_or(|cidr| cidr == stored), "the backup's cluster has {flag} {stored}: omit the flag");
    }
    Ok(Some(backup))
}

/// Creates the cluster in `data_dir` from the backup of `--from`, if there is one.
pub async fn create_cluster(
    flags: &BackupFlags,
    data_dir: &DataDir,
    requested: &Requested<'_>,
    api: &ApiOptions,
    role: Role,
) -> Result<()> {
    let Some(backup) = open_for_cluster(flags, data_dir, requested)? else { return Ok(()) };
    say!("Restoring {}\n{}", backup.location(), backup.summary());
    let encryption = api.encryption_provider_config.clone();
    let lock = data_dir.lock()?;
    let target = Target {
        data_dir,
        node_name: requested.node_name,
        host_name: &coracle_instance::default_node_name(),
        has_node: role.has_node,
        is_init: role.is_init,
        keep_nodes: flags.other_nodes.map(|choice| choice == OtherNodes::Keep),
        excluded_volumes: &flags.exclude_volumes,
        exclude_images: flags.exclude_images,
        skip_refused_xattrs: flags.skip_refused_xattrs,
        encryption_config: encryption.as_deref(),
    };
    // The settings come first, so that the cluster never exists without its protections.
    let restore = || {
        let of_settings = crate::config::restored::write(backup.start(), data_dir)?;
        anyhow::Ok([backup.restore_cluster(target)?, of_settings].concat())
    };
    match blocking(restore) {
        Ok(notes) => notes.iter().for_each(|note| say!("  {note}")),
        Err(error) => {
            lock.undo_first_start()?;
            return Err(error.context("nothing was restored"));
        }
    }
    say!("Restored. Later starts omit --from.");
    if !api.storage.servers.is_empty() {
        let moved = coracle_storage::move_to_etcd(data_dir, &api.storage, encryption, false).await;
        moved.context("move the restored cluster to etcd; `coracle move-to-etcd` tries again")?;
    }
    Ok(())
}
