//! `coracle backup`: copies a running or stopped cluster to a file, or to a directory that `up --data-dir` starts from.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{ArgGroup, Args};
use coracle_backup::{Backup, Container, Created, Location, Selection, Summary};
use coracle_bootstrap::{DataDir, RunningFlags};

/// The exit code for a file that is usable, but lacks something that could not be copied.
const INCOMPLETE: u8 = 3;

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("of_nodes").args(["volumes", "images"]).multiple(true)))]
pub struct Options {
    #[command(flatten)]
    location: coracle_location::ClusterLocation,
    /// New file, s3://BUCKET/NAME, or - for a plain stream on standard output, which restic can deduplicate. Without any
    /// of the flags for a file, a path becomes a new directory. It will hold the cluster's private keys.
    #[arg(value_name = "TARGET")]
    target: PathBuf,
    /// Writes one file, also if it holds only the objects, settings and keys.
    #[arg(long)]
    file: bool,
    /// Includes the local-path volumes and the containers' volumes of all nodes. Their users are frozen only for what
    /// changed during the copy. If one cannot be copied, the others are, and the exit code is 3.
    #[arg(long)]
    volumes: bool,
    /// Includes the images that were built or loaded on any node.
    #[arg(long)]
    images: bool,
    /// Leaves out the volumes and images of these nodes, such as one that is down.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', requires = "of_nodes")]
    exclude_nodes: Vec<String>,
    /// Leaves out the data of these PersistentVolumes or containers' volumes.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', requires = "volumes")]
    exclude_volumes: Vec<String>,
    /// How long the users of a volume may stay frozen. After it they run again, and that volume fails [default: 10m].
    #[arg(long, value_name = "DURATION", value_parser = crate::flags::api::duration, requires = "volumes")]
    freeze_timeout: Option<Duration>,
    /// How long the pods of a namespace may be frozen together, so that their volumes are of one moment. After it, each
    /// application is tried, and then each pod. With 0s, pods are frozen one at a time [default: 5s].
    #[arg(long, value_name = "DURATION", value_parser = crate::flags::api::duration, requires = "volumes")]
    pause_timeout: Option<Duration>,
    /// How long the volumes and hooks of one namespace may take. After it, its remaining volumes fail [default: 6h].
    #[arg(long, value_name = "DURATION", value_parser = crate::flags::api::duration, requires = "volumes")]
    namespace_timeout: Option<Duration>,
    /// Runs the commands in the pods' annotations pre.hook.backup.velero.io/command and post.hook.backup.velero.io/command,
    /// before and after their volumes are captured.
    #[arg(long, requires = "volumes")]
    hooks: bool,
    /// Writes nothing, but checks that the backup TARGET is whole, that its keys load and that its Secrets can be
    /// decrypted, and shows what it holds.
    #[arg(long, conflicts_with_all = ["file", "of_nodes", "data_dir", "kubeconfig", "context"])]
    verify: bool,
    /// For --verify: the EncryptionConfiguration of the backup's cluster, if it had one [default: that of the cluster on
    /// this host].
    #[arg(long, value_name = "FILE", requires = "verify")]
    encryption_provider_config: Option<PathBuf>,
    #[command(flatten)]
    access: crate::flags::backup::AccessFlags,
}

pub async fn run(options: Options) -> Result<ExitCode> {
    if options.verify {
        let backup = coracle_tasks::blocking(|| options.access.open_once(&options.target))?;
        coracle_tasks::blocking(|| verify(&backup, &options))?;
        let verdict = if backup.summary().is_complete() { "a whole backup" } else { "undamaged, but incomplete" };
        say!("{} is {verdict}.\n{}", backup.location(), backup.summary());
        return Ok(exit_code(backup.summary()));
    }
    let data_dir = options.location.data_dir(coracle_instance::is_root())?;
    let has_content_flag = options.file || options.volumes || options.images;
    let is_path = !Location::is_s3(&options.target) && !Location::is_dash(&options.target);
    match has_content_flag || !options.access.is_empty() || !is_path {
        true => coracle_tasks::blocking(|| write_file(options, &data_dir)),
        false => write_directory(&data_dir, &options.target).await.map(|()| ExitCode::SUCCESS),
    }
}

/// Lists the containers of a data directory for its node, which freezes them for a backup.
pub fn containers(data_dir: &Path) -> Result<Vec<Container>> {
    let engine = coracle_engine::Engine::open(data_dir)?;
    // Without its record, nothing tells which volumes a container has. `coracle ps` reports it.
    let (containers, _unreadable) = engine.containers()?;
    let describe = |container: &coracle_engine::Container| Container {
        name: container.config().name.clone(),
        started_at: container.status.started_at,
        cgroup: engine.cgroup_of(container),
        volumes: container.config().volume_names().map(str::to_owned).collect(),
    };
    Ok(containers.iter().map(describe).collect())
}

/// Without the flag, tries the EncryptionConfiguration of this host's cluster only if the backup's own keys fail,
/// because the backup may be of another cluster.
fn verify(backup: &Backup, options: &Options) -> Result<()> {
    let result = backup.verify(options.encryption_provider_config.as_deref());
    if result.is_err()
        && options.encryption_provider_config.is_none()
        && let Some(file) = local_encryption_config(options)
        && backup.verify(Some(&file)).is_ok()
    {
        complain!("coracle: warning: a restore also needs {}, which the backup does not hold", file.display());
        return Ok(());
    }
    result
}

fn local_encryption_config(options: &Options) -> Option<PathBuf> {
    let data_dir = options.location.data_dir(coracle_instance::is_root()).ok()?;
    let flags = RunningFlags::last(&data_dir)?;
    let setting = flags.settings.iter().find(|setting| setting.key == "encryption-provider-config")?;
    setting.values.last().map(PathBuf::from)
}

fn exit_code(summary: &Summary) -> ExitCode {
    if summary.is_complete() {
        return ExitCode::SUCCESS;
    }
    complain!("error: the backup is incomplete: it restores all but what is listed as failed");
    ExitCode::from(INCOMPLETE)
}

fn write_file(options: Options, data_dir: &DataDir) -> Result<ExitCode> {
    let target = options.access.location(&options.target)?;
    let key = options.access.key()?;
    let frozen_time_max = options.freeze_timeout;
    ensure!(frozen_time_max != Some(Duration::ZERO), "--freeze-timeout must be more than 0s");
    let pause_time_max = options.pause_timeout;
    let namespace_time_max = options.namespace_timeout;
    ensure!(namespace_time_max != Some(Duration::ZERO), "--namespace-timeout must be more than 0s");

    let Options { volumes, images, exclude_nodes: excluded_nodes, exclude_volumes: excluded_volumes, .. } = options;
    let selection = Selection {
        volumes,
        images,
        excluded_nodes,
        excluded_volumes,
        frozen_time_max,
        pause_time_max,
        namespace_time_max,
        hooks: options.hooks,
    };
    let client = (volumes || images).then(|| crate::commands::token::admin_client(data_dir)).transpose()?;
    let nodes = client.as_ref().map(|client| (client, &selection));
    let Created { summary, bytes, longest_freeze } = coracle_backup::create(data_dir, &target, key.as_ref(), nodes)?;
    let protection = if key.is_some() { "encrypted" } else { "not encrypted, with the cluster's private keys" };

    let mut text =
        format!("Wrote and verified {target}: {}, {protection}.\n{summary}\n", coracle_format::human_size(bytes));
    if !longest_freeze.is_zero() {
        text += &format!("  Frozen:   {} ms at most\n", longest_freeze.as_millis());
    }
    text += "`coracle up --from` brings the cluster back from it, and `coracle restore --namespace` one namespace.";
    if Location::is_dash(&options.target) {
        complain!("{text}");
    } else {
        say!("{text}");
    }
    Ok(exit_code(&summary))
}

async fn write_directory(data_dir: &DataDir, target: &Path) -> Result<()> {
    let target = crate::flags::values::absolute(target)?;
    ensure!(
        target.is_dir() || target.symlink_metadata().is_err(),
        "{} exists, and a backup overwrites nothing: choose a new name",
        target.display()
    );

    coracle_backup::check_keys(data_dir)?;
    let draft = coracle_backup::NewDirectory::begin(&target)?;
    let copy = coracle_bootstrap::copy_settings(data_dir, draft.path())?;
    coracle_storage::copy_store(data_dir, &copy).await.context("copy the store")?;
    for file in coracle_backup::SavedStart::copy(data_dir, &copy)? {
        complain!("coracle: warning: left out a file of the settings, {file}");
    }
    draft.finish()?;

    say!("Copied the cluster in {} to {}.", data_dir.root().display(), target.display());
    say!("`coracle up --data-dir` can start from this directory. It contains no images, logs or volumes.");
    say!("On this host, stop the original first and free its networks with `coracle reset --keep-data`.");
    if coracle_bootstrap::EtcdLocation::load(data_dir)?.is_some() {
        say!("`coracle restore` writes it back to etcd.");
    }
    Ok(())
}
