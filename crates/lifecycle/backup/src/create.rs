//! `coracle backup FILE`: asks the nodes what they have, and then copies all of it into one file.

mod copy;
mod plan;

use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle_bootstrap::DataDir;
use coracle_client::Client;
use coracle_storage::objects::Snapshot;

use self::plan::Plan;
use crate::contents::Setup;
use crate::location::{Reserve, Unverified};
use crate::report::Events;
use crate::stream::progress;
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
    /// Nodes whose volumes and images are left out.
    pub excluded_nodes: Vec<String>,
    /// PersistentVolumes that are left out.
    pub excluded_volumes: Vec<String>,
}

/// A backup that was written and read back.
#[derive(Debug)]
pub struct Created {
    /// What it holds. It may be incomplete.
    pub summary: Summary,
    /// The size of the file.
    pub bytes: u64,
    /// The longest time for which the users of a volume were frozen. Nodes of release 0.3.0 do not report it.
    pub longest_freeze: Duration,
}

/// Writes a backup of the cluster in `data_dir` and reads it back. With `nodes`, the cluster must be running, and what a
/// node cannot send makes the backup incomplete. After a failure nothing is at `target`, unless the error says so.
pub fn create(
    data_dir: &DataDir,
    target: &Location,
    key: Option<&Key>,
    nodes: Option<(&Client, &Selection)>,
) -> Result<Created> {
    let setup = Setup::read(data_dir)?;
    let result = write(data_dir, &setup, target, key, nodes).map_err(|error| match error.is::<Unverified>() {
        true => error.context(target.to_string()),
        false => error.context(format!("no backup was written to {target}")),
    });

    let problem = match &result {
        Ok(created) if created.summary.is_complete() => None,
        Ok(created) => Some(("BackupIncomplete", format!("{target} lacks {}", created.summary.failed.join("; ")))),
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

fn write(
    data_dir: &DataDir,
    setup: &Setup,
    target: &Location,
    key: Option<&Key>,
    nodes: Option<(&Client, &Selection)>,
) -> Result<Created> {
    let mut draft = target.create(Reserve::for_node(data_dir.root())?)?;
    let snapshot = wait(Snapshot::read(data_dir)).context("read the store")?;
    let mut plan = match nodes {
        Some((client, selection)) => Plan::make(client, selection, &setup.settings.node_name)?,
        None => Plan::default(),
    };
    draft.prepare_for(plan.bytes);

    let version = if nodes.is_some() { envelope::VERSION } else { envelope::OBJECTS_ONLY_VERSION };
    let mut out = archive::Writer::new(&mut draft, key, version)?;
    setup.write(&snapshot, jiff::Timestamp::now(), &mut out)?;
    drop(snapshot);
    let longest_freeze = nodes.map_or(Ok(Duration::ZERO), |(client, _)| copy::copy(client, &mut plan, &mut out))?;
    out.finish(plan.gaps)?;

    let mut summary = Summary::default();
    let bytes = draft.finish(&mut |input, bytes| {
        summary = Summary::read(Box::new(progress("verifying", bytes).wrap_read(input)), key, &mut drop)?;
        Ok(())
    })?;
    Ok(Created { summary, bytes, longest_freeze })
}
