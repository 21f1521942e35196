//! `coracle backup FILE`: asks the nodes what they have, and then copies all of it into one file or stream.

mod copy;
mod deleted;
mod file_system_freeze;
mod holds;
mod hooks;
mod overlap;
mod pause;
mod plan;
mod rounds;

use std::fs::{File, Permissions};
use std::io::IsTerminal as _;
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_bootstrap::DataDir;
use coracle_client::Client;
use coracle_storage::objects::Snapshot;

use self::overlap::{copy_blocks, overlap};
use self::plan::Plan;
use crate::contents::Setup;
use crate::location::{Reserve, Unverified};
use crate::report::Events;
use crate::stream::{Tee, progress};
use crate::{Key, Location, Status, Summary, archive, envelope, wait};

/// The API server may be what has failed.
const EVENT_TIME_MAX: Duration = Duration::from_secs(10);

/// What a backup takes from the nodes.
#[derive(Debug, Clone, Default)]
pub struct Selection {
    /// The volumes of `local-path` and of containers.
    pub volumes: bool,
    /// The images that were built or loaded.
    pub images: bool,
    /// Whether a cluster that does not respond makes the backup incomplete. Otherwise there is no backup.
    pub allows_stopped_cluster: bool,
    /// Nodes whose volumes and images are left out.
    pub excluded_nodes: Vec<String>,
    /// PersistentVolumes that are left out.
    pub excluded_volumes: Vec<String>,
    /// How long the users of a volume may stay frozen, in place of the default.
    pub frozen_time_max: Option<Duration>,
    /// How long the pods of a namespace may be paused together, in place of the default. Zero turns that off.
    pub pause_time_max: Option<Duration>,
    /// How long the volumes and hooks of one namespace may take, in place of the default.
    pub namespace_time_max: Option<Duration>,
    /// Whether the hooks in the annotations of pods run.
    pub hooks: bool,
}

/// A backup that was written and read back.
#[derive(Debug)]
pub struct Created {
    /// What it holds. It may be incomplete.
    pub summary: Summary,
    /// The size of the file.
    pub bytes: u64,
    /// The longest time for which the users of a volume were frozen.
    pub longest_freeze: Duration,
}

/// Writes a backup of the cluster in `data_dir` and reads it back. With `nodes`, what a
/// node cannot send makes the backup incomplete. After a failure nothing is at `target`, unless the error says so.
/// Standard output gets a plain stream, which after a failure lacks its end.
pub fn create(
    data_dir: &DataDir,
    target: &Location,
    key: Option<&Key>,
    nodes: Option<(&Client, &Selection)>,
) -> Result<Created> {
    let setup = Setup::read(data_dir)?;
    let result = match target.is_standard() {
        true => write_stream(standard_output(key)?, data_dir, &setup, nodes),
        false => write_file(data_dir, &setup, target, key, nodes),
    };
    let result = result.map_err(|error| match error.is::<Unverified>() {
        true => error.context(target.to_string()),
        false => error.context(format!("no backup was written to {target}")),
    });

    let problem = match &result {
        Ok(created) if created.summary.is_complete() => None,
        Ok(created) => Some((
            "BackupIncomplete",
            format!("{target} lacks {}", Vec::from_iter(created.summary.failures()).join("; ")),
        )),
        Err(error) => Some(("BackupFailed", format!("{error:#}"))),
    };
    let status = Status::update(data_dir, |status| status.manual.record(problem.is_none()));
    if let Some(((reason, message), (client, _))) = problem.zip(nodes) {
        let events = Events::new(client, &setup.settings.node_name);
        events.warn(reason, &status.manual.describe(&message));
        let _ = wait(async { tokio::time::timeout(EVENT_TIME_MAX, events.recorder.flush()).await });
    }
    result
}

/// Writes a backup of the objects for a dry run, which deletes it again. So the status of backups does not count it.
pub fn create_unrecorded(data_dir: &DataDir, target: &Location, key: Option<&Key>) -> Result<()> {
    write_file(data_dir, &Setup::read(data_dir)?, target, key, None).map(drop)
}

fn write_file(
    data_dir: &DataDir,
    setup: &Setup,
    target: &Location,
    key: Option<&Key>,
    nodes: Option<(&Client, &Selection)>,
) -> Result<Created> {
    let mut draft = target.create(Reserve::for_node(data_dir.root())?)?;
    let contents = Contents::find(data_dir, setup, nodes)?;
    draft.prepare_for(contents.plan.bytes);

    let version = match (nodes, key) {
        (None, _) => envelope::OBJECTS_ONLY_VERSION,
        (Some(_), Some(_)) => envelope::ENCRYPTED_VERSION,
        (Some(_), None) => envelope::VERSION,
    };
    let longest_freeze = overlap(
        |out| contents.write(archive::Writer::new(out, key, version)?),
        |blocks| Ok(copy_blocks(blocks, &mut draft)?),
    )?;

    let mut summary = Summary::default();
    let bytes = draft.finish(&mut |input, bytes| {
        summary = Summary::read(Box::new(progress("verifying", bytes).wrap_read(input)), key, &mut drop)?;
        Ok(())
    })?;
    Ok(Created { summary, bytes, longest_freeze })
}

fn standard_output(key: Option<&Key>) -> Result<File> {
    ensure!(key.is_none(), "an encrypted stream could not be deduplicated: omit --backup-key-file, or write a file");
    let out = File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
    ensure!(!out.is_terminal(), "standard output is a terminal: send the backup to a program or a file");
    if out.metadata()?.is_file() {
        // It gets the cluster's keys. Some file systems have no modes.
        let _ = out.set_permissions(Permissions::from_mode(0o600));
    }
    Ok(out)
}

/// A stream cannot be read back, so it is verified on its way out.
fn write_stream(out: File, data_dir: &DataDir, setup: &Setup, nodes: Option<(&Client, &Selection)>) -> Result<Created> {
    let contents = Contents::find(data_dir, setup, nodes)?;
    let mut summary = Summary::default();
    let mut bytes = 0;
    let longest_freeze = overlap(
        |queue| contents.write(archive::Writer::plain(queue)?),
        |blocks| {
            let mut sent = Tee::new(blocks, &out);
            summary = Summary::read(Box::new(&mut sent), None, &mut drop)?;
            bytes = sent.bytes;
            Ok(())
        },
    )?;

    if out.metadata()?.is_file() {
        out.sync_all()?;
    }
    Ok(Created { summary, bytes, longest_freeze })
}

/// What goes into a backup.
struct Contents<'a> {
    setup: &'a Setup,
    snapshot: Snapshot,
    client: Option<&'a Client>,
    plan: Plan,
}

impl<'a> Contents<'a> {
    fn find(data_dir: &DataDir, setup: &'a Setup, nodes: Option<(&'a Client, &Selection)>) -> Result<Self> {
        crate::keys::check(setup)?;
        let snapshot = wait(Snapshot::read(data_dir)).context("read the store")?;
        let plan = match nodes {
            Some((client, selection)) => Plan::make(client, selection, &snapshot, &setup.settings.node_name)?,
            None => Plan::default(),
        };
        Ok(Self { setup, snapshot, client: nodes.map(|(client, _)| client), plan })
    }

    /// Returns the longest freeze.
    fn write(self, mut out: archive::Writer<'_>) -> Result<Duration> {
        let Self { setup, snapshot, client, mut plan } = self;
        setup.write(&snapshot, jiff::Timestamp::now(), &mut out)?;
        drop(snapshot);

        let longest_freeze = client.map_or(Ok(Duration::ZERO), |client| copy::copy(client, &mut plan, &mut out))?;
        out.finish(plan.gaps).map(|()| longest_freeze)
    }
}
