//! Stacked etcd: the member that Coracle runs beside its API server.
//!
//! Every step of a start can be repeated. A member without data that knows of others joins them as a learner, and is
//! promoted once it has caught up, so a join that fails early never costs the cluster its quorum.

mod maintenance;
pub mod members;
mod process;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_bootstrap::{DataDir, EtcdLocation, StackedMember};
use coracle_instance::Scope;
use coracle_store::{Embedded, EtcdOptions};
use tokio::sync::watch;
use tokio::time::Instant;

use self::members::Members;
pub(crate) use self::process::Process;
pub use self::process::{find_binary, stop_orphan};
use crate::{Opened, StorageOptions};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a start that waits for etcd says so.
const WARNING_INTERVAL: Duration = Duration::from_secs(15);
/// How long a command other than the server waits for a quorum.
const OFFLINE_WAIT_MAX: Duration = Duration::from_secs(30);

/// What a member is started with.
pub struct Config<'a> {
    /// The cluster's data directory.
    pub data_dir: &'a DataDir,
    /// The name of a new member.
    pub node_name: &'a str,
    /// The address that a new member listens on.
    pub address: IpAddr,
    /// The `--etcd-*` flags.
    pub storage: &'a StorageOptions,
    /// The keys of an embedded store that moves into a new member.
    pub encryption_provider_config: Option<PathBuf>,
}

/// Starts this machine's member, if it has or is to have one, and waits for a quorum. A cluster on the embedded store
/// moves into a new member. Returns the client URLs of the other members, for [`StorageOptions::other_servers`].
pub async fn start(
    config: &Config<'_>,
    opened: &Opened,
    scope: &Scope,
) -> Result<Option<watch::Receiver<Vec<String>>>> {
    let Config { data_dir, storage, address, .. } = *config;
    let stored = StackedMember::load(data_dir)?;
    if stored.is_none() && !storage.stacked {
        ensure!(storage.etcd_binary.is_none(), "--etcd-binary needs --stacked-etcd");
        return Ok(None);
    }
    ensure!(storage.servers.is_empty(), "--etcd-servers cannot be used with stacked etcd: omit the flag");
    let is_new = stored.is_none();
    let known = stored.as_ref().map(|member| member.binary.as_path()).filter(|binary| binary.exists());
    let binary = find_binary(storage.etcd_binary.as_deref().or(known)).await?;
    stop_orphan(data_dir).await?;
    let member = match stored {
        Some(member) => StackedMember { binary, ..member },
        None => {
            discard_unused(data_dir)?;
            StackedMember { name: config.node_name.to_owned(), address, binary, others: Vec::new() }
        }
    };
    coracle_bootstrap::prepare_etcd(data_dir, &member, jiff::Timestamp::now())?;
    member.save(data_dir)?;
    process::check_ports(&member)?;
    let members = Members::stacked(data_dir, &member);
    let initial_cluster = match process::has_data(data_dir) || member.others.is_empty() {
        true => None,
        false => Some(members.add_learner(&member).await?),
    };
    let process = Process::start(data_dir, &member, initial_cluster)?;
    let process = opened.etcd.get_or_init(|| process);
    wait_until_voting(process, &members, &member).await?;
    process.keep_running();
    if is_new {
        move_in(config, &member).await?;
    }
    let (others, other_servers) = watch::channel(member.others.clone());
    scope.spawn("etcd maintenance", maintenance::run(data_dir.clone(), member, others));
    Ok(Some(other_servers))
}

/// Runs the member of a stopped cluster for a command that needs its data. Returns `None` if there is no member, or if
/// Coracle is running it.
pub(crate) async fn start_offline(data_dir: &DataDir) -> Result<Option<Offline>> {
    let Some(member) = StackedMember::load(data_dir)?.filter(|_| data_dir.lock_holder().is_none()) else {
        return Ok(None);
    };
    let lock = data_dir.lock()?;
    let offline = Offline { process: restart(data_dir, &member).await?, _lock: lock };
    let members = Members::stacked(data_dir, &member);
    let waited = tokio::time::timeout(OFFLINE_WAIT_MAX, wait_until_voting(&offline.process, &members, &member)).await;
    match waited.context("etcd has no quorum: start the other control planes").and_then(|result| result) {
        Ok(()) => Ok(Some(offline)),
        Err(error) => {
            offline.process.stop().await;
            Err(error)
        }
    }
}

/// A member that runs for one command.
pub(crate) struct Offline {
    pub process: Process,
    _lock: coracle_bootstrap::DataDirLock,
}

/// Removes this machine's member from the others, and stops it. The caller must hold the data directory's lock.
pub async fn leave(data_dir: &DataDir, member: &StackedMember) -> Result<()> {
    if member.others.is_empty() {
        return stop_orphan(data_dir).await;
    }
    // Of two members, both must agree.
    let process = restart(data_dir, member).await.inspect_err(|error| tracing::debug!("{error:#}"));
    let removed = Members::stacked(data_dir, member).remove(member).await;
    if let Ok(process) = process {
        process.stop().await;
    }
    removed.with_context(|| {
        format!(
            "{0} has not left its cluster: if that lives on, run `etcdctl member remove` and `kubectl delete node {0}` there",
            member.name
        )
    })
}

async fn restart(data_dir: &DataDir, member: &StackedMember) -> Result<Process> {
    stop_orphan(data_dir).await?;
    ensure!(process::has_data(data_dir), "{} holds no data of etcd", data_dir.etcd().display());
    Process::start(data_dir, member, None)
}

/// Removes the member of an earlier attempt, into which the cluster never moved.
fn discard_unused(data_dir: &DataDir) -> Result<()> {
    ensure!(
        EtcdLocation::load(data_dir)?.is_none(),
        "the cluster uses an external etcd: omit --stacked-etcd, or run `coracle init --stacked-etcd` on a backup"
    );
    coracle_instance::host_resources::remove_dir(&data_dir.etcd())
        .map_or(Ok(()), |error| Err(anyhow::anyhow!("remove {error}")))
}

/// Makes the new member the cluster's store.
async fn move_in(config: &Config<'_>, member: &StackedMember) -> Result<()> {
    let data_dir = config.data_dir;
    let location = member.location(data_dir, EtcdOptions::DEFAULT_PREFIX);
    if !Embedded::exists(&data_dir.store()) {
        return Ok(location.save(data_dir)?);
    }
    let EtcdLocation { servers, ca_file, cert_file, key_file, .. } = location;
    let storage = StorageOptions { servers, ca_file, cert_file, key_file, ..StorageOptions::default() };
    let moved = crate::move_to_etcd(data_dir, &storage, config.encryption_provider_config.clone(), false).await;
    let (count, old) = moved.context("move the cluster to etcd")?;
    tracing::warn!("moved {count} keys to etcd; the embedded store is kept in {}, which you can delete", old.display());
    Ok(())
}

/// Waits until the member votes and has a leader, and promotes it if it is a learner. Fails only if etcd exits: after a
/// power failure, the other machines may take any time to come back.
async fn wait_until_voting(process: &Process, members: &Members, member: &StackedMember) -> Result<()> {
    let mut warned = Instant::now();
    let voting = async {
        loop {
            let reason = match members.status(&member.client_url()).await {
                Ok(status) if status.is_learner => match members.promote(member, status.id()).await {
                    Ok(()) => "it is being promoted".to_owned(),
                    Err(error) => format!("{error:#}"),
                },
                Ok(status) if status.leader != 0 => return,
                Ok(_) => "it has no leader".to_owned(),
                Err(error) => format!("{error:#}"),
            };
            if warned.elapsed() >= WARNING_INTERVAL {
                warned = Instant::now();
                tracing::warn!(
                    "waiting for etcd, which needs most of its members running and connected on ports 2379 and 2380: {reason}"
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        () = voting => Ok(()),
        error = process.exited() => Err(error),
    }
}
