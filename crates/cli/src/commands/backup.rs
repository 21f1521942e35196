//! `coracle backup`: copies a cluster's objects, volumes and images to one file.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{ArgGroup, Args};
use coracle_backup::{Backup, Container, Created, Location, Selection, Summary};
use coracle_bootstrap::{DataDir, RunningFlags};

/// The exit code for a file that is usable, but lacks something that could not be copied.
const INCOMPLETE: u8 = 3;
const VOLUME_FLAGS: [&str; 5] = ["exclude_volumes", "freeze_timeout", "pause_timeout", "namespace_timeout", "hooks"];

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("contents").args(["file", "volumes", "images", "exclude_nodes"]).args(VOLUME_FLAGS).multiple(true)))]
pub struct Options {
    #[command(flatten)]
    location: coracle_location::ClusterLocation,
    /// New file, s3://BUCKET/NAME, or - for a plain stream on standard output, which restic can deduplicate. It gets the
    /// objects, settings, private keys, volumes and images, unless --file, --volumes or --images selects less.
    #[arg(value_name = "TARGET")]
    target: PathBuf,
    /// Takes the objects, settings and keys, without volumes and images. The cluster may be stopped.
    #[arg(long)]
    file: bool,
    /// Takes the objects, settings and keys, and the local-path volumes and the containers' volumes of all nodes. Their users are frozen only for
    /// what changed during the copy. If one cannot be copied, the others are, and the exit code is 3.
    #[arg(long)]
    volumes: bool,
    /// Takes the objects, settings and keys, and the images that were built or loaded on any node.
    #[arg(long)]
    images: bool,
    /// Leaves out the volumes and images of these nodes, such as one that is down.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    exclude_nodes: Vec<String>,
    /// Leaves out the data of these PersistentVolumes or containers' volumes.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    exclude_volumes: Vec<String>,
    /// How long the users of a volume may stay frozen. After it they run again, and that volume fails [default: 10m].
    #[arg(long, value_name = "DURATION", value_parser = crate::flags::api::duration)]
    freeze_timeout: Option<Duration>,
    /// How long the pods of a namespace may be frozen together, so that their volumes are of one moment. After it, each
    /// application is tried, and then each pod. With 0s, pods are frozen one at a time [default: 5s].
    #[arg(long, value_name = "DURATION", value_parser = crate::flags::api::duration)]
    pause_timeout: Option<Duration>,
    /// How long the volumes and hooks of one namespace may take. After it, its remaining volumes fail [default: 6h].
    #[arg(long, value_name = "DURATION", value_parser = crate::flags::api::duration)]
    namespace_timeout: Option<Duration>,
    /// Runs the commands in the pods' annotations pre.hook.backup.velero.io/command and post.hook.backup.velero.io/command,
    /// before and after their volumes are captured.
    #[arg(long)]
    hooks: bool,
    /// Writes nothing, but checks that the backup TARGET is whole, that its keys load and that its Secrets can be
    /// decrypted, and shows what it holds.
    #[arg(long, conflicts_with_all = ["contents", "data_dir", "kubeconfig", "context"])]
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
    coracle_tasks::blocking(|| write_file(&options, &data_dir))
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

/// Returns what the flags take from the nodes. Fails for a flag that would have no effect.
fn selection(options: &Options) -> Result<Selection> {
    let is_whole = !(options.file || options.volumes || options.images);
    let selection = Selection {
        volumes: is_whole || options.volumes,
        images: is_whole || options.images,
        allows_stopped_cluster: is_whole,
        excluded_nodes: options.exclude_nodes.clone(),
        excluded_volumes: options.exclude_volumes.clone(),
        frozen_time_max: options.freeze_timeout,
        pause_time_max: options.pause_timeout,
        namespace_time_max: options.namespace_timeout,
        hooks: options.hooks,
    };

    for (flag, is_given, has_effect) in [
        ("--exclude-nodes", !options.exclude_nodes.is_empty(), selection.volumes || selection.images),
        ("--exclude-volumes", !options.exclude_volumes.is_empty(), selection.volumes),
        ("--freeze-timeout", options.freeze_timeout.is_some(), selection.volumes),
        ("--pause-timeout", options.pause_timeout.is_some(), selection.volumes),
        ("--namespace-timeout", options.namespace_timeout.is_some(), selection.volumes),
        ("--hooks", options.hooks, selection.volumes),
    ] {
        ensure!(has_effect || !is_given, "{flag} has no effect on this backup: add --volumes");
    }
    ensure!(options.freeze_timeout != Some(Duration::ZERO), "--freeze-timeout must be more than 0s");
    ensure!(options.namespace_timeout != Some(Duration::ZERO), "--namespace-timeout must be more than 0s");
    Ok(selection)
}

fn write_file(options: &Options, data_dir: &DataDir) -> Result<ExitCode> {
    let target = options.access.location(&options.target)?;
    let key = options.access.key()?;
    let selection = selection(options)?;

    let needs_nodes = selection.volumes || selection.images;
    let client = needs_nodes.then(|| crate::commands::token::admin_client(data_dir)).transpose()?;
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
