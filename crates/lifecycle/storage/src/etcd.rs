//! Stacked etcd: the member that Coracle runs beside its API server.
//!
//! Every step of a start can be repeated. A member without data that knows of others joins them as a learner, and is
//! promoted once it has caught up, so a join that fails early never costs the cluster its quorum.
//!
//! Membership is etcd's alone; `etcd/member.json` only remembers where to ask. `recover` forces a new cluster on a copy
//! of the data and swaps it in. The cluster keeps its ID, so a former member that connects learns that it was removed,
//! which ends its Coracle.

mod address;
mod failure;
mod maintenance;
pub mod members;
mod process;
mod recovery;
mod version;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_bootstrap::{DataDir, DataDirLock, EtcdLocation, StackedMember};
use coracle_instance::Scope;
use coracle_store::{Embedded, EtcdOptions};
use tokio::sync::watch;
use tokio::time::Instant;

pub use self::failure::REMOVED;
use self::maintenance::Maintenance;
use self::members::{Members, responding};
pub(crate) use self::process::Process;
use self::process::{DATA, Mode};
pub use self::process::{is_removed, stop_orphan};
use self::recovery::Scratch;
pub use self::recovery::{Recovered, recover, rejoin};
use self::version::Version;
pub use self::version::find_binary;
use crate::{Opened, StorageOptions};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a start that waits for etcd says so.
const WARNING_INTERVAL: Duration = Duration::from_secs(15);
/// How long a command other than the server waits for a quorum.
const OFFLINE_WAIT_MAX: Duration = Duration::from_secs(60);
const NO_QUORUM_REMEDY: &str = "if the others are gone for good, stop Coracle here and run `coracle recover`";

/// The default size limit of the objects. The rest of etcd's quota is for the reserve and for old revisions.
pub(crate) const OBJECT_BYTES_MAX: u64 = process::QUOTA_BYTES.unsigned_abs() / 2;

/// What a member is started with.
pub struct Config<'a> {
    /// The cluster's data directory.
    pub data_dir: &'a DataDir,
    /// The name of a new member.
    pub node_name: &'a str,
    /// The API server's address, which the member takes too.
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
    check_no_misplaced_data(data_dir)?;
    if StackedMember::load(data_dir)?.is_none() && !storage.stacked {
        ensure!(storage.etcd_binary.is_none(), "--etcd-binary needs --stacked-etcd");
        return Ok(None);
    }
    ensure!(storage.servers.is_empty(), "--etcd-servers cannot be used with stacked etcd: omit the flag");
    let stored = clean_up(data_dir).await?;
    let is_new = stored.is_none();
    let known = stored.as_ref().map(|member| member.binary.as_path()).filter(|binary| binary.exists());
    let (binary, version) = version::find(storage.etcd_binary.as_deref().or(known)).await?;
    let member = match stored {
        Some(member) => StackedMember { binary, address: address::choose(&member, address), ..member },
        None => {
            discard_unused(data_dir)?;
            StackedMember { name: config.node_name.to_owned(), address, binary, others: Vec::new() }
        }
    };
    coracle_bootstrap::prepare_etcd(data_dir, &member, jiff::Timestamp::now())?;
    let members = Members::stacked(data_dir, &member);
    check_version(data_dir, &members, &member, version).await?;
    address::save(data_dir, &member)?;
    process::check_ports(&member)?;
    let mode = match process::has_data(data_dir) || member.others.is_empty() {
        true => Mode::Own,
        false => Mode::Join(members.add_learner(&member).await?),
    };
    let process = Process::start(data_dir, &member, mode).await?;
    let process = opened.etcd.get_or_init(|| process).clone();
    wait_until_voting(data_dir, &process, &member).await?;
    process.keep_running();
    if is_new {
        move_in(config, &member).await?;
    }
    let (servers, other_servers) = watch::channel(member.others.clone());
    let data_dir = data_dir.clone();
    let address = storage.address.subscribe();
    scope.spawn("etcd maintenance", Maintenance { data_dir, member, process: process.clone(), address, servers }.run());
    // A machine that is no member must not go on as a control plane: the others may have recovered without it.
    let stop = scope.stop.clone();
    scope.run("etcd", async move { stop.run_until_cancelled(process.exited()).await.map_or(Ok(()), Err) });
    Ok(Some(other_servers))
}

/// Runs the member of a stopped cluster for a command that needs its data. Returns `None` if there is no member, or if
/// Coracle is running it. A command that only reads gets a copy of the data when no other member runs.
pub(crate) async fn start_offline(data_dir: &DataDir, only_reads: bool) -> Result<Option<Offline>> {
    if StackedMember::load(data_dir)?.is_none() || data_dir.lock_holder().is_some() {
        return Ok(None);
    }
    let lock = data_dir.lock()?;
    let Some(member) = clean_up(data_dir).await? else { return Ok(None) };
    let is_alone = member.others.is_empty();
    ensure!(
        process::has_data(data_dir) || (is_alone && !only_reads),
        "{} holds no data of etcd",
        data_dir.etcd().display()
    );
    if only_reads && !is_alone && responding(&member.others).await.is_empty() {
        tracing::warn!("no other control plane runs, so this is the data that had reached this machine");
        let Scratch { process, url } = Scratch::start(data_dir, &member).await?;
        return Ok(Some(Offline { process, url, data_dir: data_dir.clone(), _lock: lock }));
    }
    process::check_ports(&member)?;
    let process = Process::start(data_dir, &member, Mode::Own).await?;
    let waited = tokio::time::timeout(OFFLINE_WAIT_MAX, wait_until_voting(data_dir, &process, &member)).await;
    let offline = Offline { process, url: member.client_url(), data_dir: data_dir.clone(), _lock: lock };
    let no_quorum = || format!("etcd has no quorum: start the other control planes; {NO_QUORUM_REMEDY}");
    match waited.with_context(no_quorum).and_then(|result| result) {
        Ok(()) => Ok(Some(offline)),
        Err(error) => {
            offline.stop().await;
            Err(error)
        }
    }
}

/// A member that runs for one command.
pub(crate) struct Offline {
    process: Process,
    /// Its client URL, which may not be the usual one.
    pub url: String,
    data_dir: DataDir,
    _lock: DataDirLock,
}

impl Offline {
    pub async fn stop(self) {
        self.process.stop().await;
        if let Err(error) = recovery::finish(&self.data_dir) {
            tracing::warn!("{error:#}");
        }
    }
}

/// Removes this machine's member from the others, and stops it. The caller must hold the data directory's lock.
#[coracle_tasks::boxed]
pub async fn leave(data_dir: &DataDir) -> Result<()> {
    let Some(member) = clean_up(data_dir).await?.filter(|member| !member.others.is_empty()) else { return Ok(()) };
    // The member at this machine's former address is then its replacement.
    if is_removed(data_dir) || !responding(&[member.peer_url()]).await.is_empty() {
        return Ok(());
    }
    // Of two members, both must agree.
    let mut process = None;
    if process::has_data(data_dir) {
        let started = Process::start(data_dir, &member, Mode::Own).await;
        process = started.inspect_err(|error| tracing::debug!("{error:#}")).ok();
    }
    let removed = Members::stacked(data_dir, &member).remove(&member).await;
    if let Some(process) = process {
        process.stop().await;
    }
    removed.with_context(|| {
        format!("{0} has not left its cluster: if that lives on, run `kubectl delete node {0}` there", member.name)
    })
}

/// Cleans up after a killed Coracle or `coracle recover`, and returns the member.
async fn clean_up(data_dir: &DataDir) -> Result<Option<StackedMember>> {
    stop_orphan(data_dir).await?;
    recovery::finish(data_dir)?;
    Ok(StackedMember::load(data_dir)?)
}

/// Fails if a minor version that is new to this machine cannot follow its data, or that of a running member.
async fn check_version(data_dir: &DataDir, members: &Members, member: &StackedMember, version: Version) -> Result<()> {
    match Version::recorded(&data_dir.etcd().join(DATA)) {
        Some(recorded) if recorded.minor() >= version.minor() => return Ok(()),
        Some(recorded) => version.check_follows(recorded, "this machine's data")?,
        // It follows nothing.
        None if version.minor() == (3, 5) => return Ok(()),
        None => {}
    }
    for url in &member.others {
        if let Some(other) = members.status(url).await.ok().and_then(|status| Version::parse(&status.version)) {
            version.check_follows(other, &format!("the member at {url}"))?;
        }
    }
    Ok(())
}

/// Fails if a snapshot was restored into `etcd` itself. A start would take the cluster for one on an external etcd, or create
/// an empty member.
fn check_no_misplaced_data(data_dir: &DataDir) -> Result<()> {
    ensure!(
        process::has_data(data_dir) || !data_dir.etcd().join("member/snap").exists(),
        "a snapshot was restored into {0}, but etcd's data belongs in {0}/{DATA}: move {0}/member there, and put member.json \
         back from the former {0}",
        data_dir.etcd().display()
    );
    Ok(())
}

/// Removes the member of an earlier attempt, into which the cluster never moved.
fn discard_unused(data_dir: &DataDir) -> Result<()> {
    let location = EtcdLocation::load(data_dir)?;
    ensure!(
        location.is_none() || !process::has_data(data_dir),
        "{} has etcd's data, but no member.json: put that file back from a copy",
        data_dir.etcd().display()
    );
    ensure!(
        location.is_none(),
        "the cluster uses an external etcd: omit --stacked-etcd, or run `coracle init --stacked-etcd` on a backup"
    );
    recovery::remove(&data_dir.etcd())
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
    let (count, _) = moved.context("move the cluster to etcd")?;
    tracing::warn!("moved {count} keys to etcd");
    Ok(())
}

/// Waits until the member votes and has a leader, and promotes it if it is a learner. Fails only if etcd exits: after a
/// power failure, the other machines may take any time to come back.
async fn wait_until_voting(data_dir: &DataDir, process: &Process, member: &StackedMember) -> Result<()> {
    let members = Members::stacked(data_dir, member);
    let mut warned = Instant::now();
    let voting = async {
        loop {
            let reason = match members.status(&member.client_url()).await {
                Ok(status) if status.is_learner => match members.promote(member, status.id()).await {
                    Ok(()) => "it is being promoted".to_owned(),
                    Err(error) => format!("{error:#}"),
                },
                Ok(status) if status.leader != 0 => return status.version,
                Ok(_) => "it has no leader".to_owned(),
                Err(error) => format!("{error:#}"),
            };
            if warned.elapsed() >= WARNING_INTERVAL {
                warned = Instant::now();
                tracing::warn!(
                    "waiting for etcd, which needs most of its members running and connected on ports 2379 and 2380 ({reason}); {NO_QUORUM_REMEDY}"
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        version = voting => Version::record(&data_dir.etcd().join(DATA), &version),
        error = process.exited() => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_in_the_wrong_directory_is_named_until_all_is_in_place() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let data_dir = DataDir::new(dir.path());
        let etcd = data_dir.etcd();
        let member = StackedMember {
            name: "a".into(),
            address: [127, 0, 0, 1].into(),
            binary: "etcd".into(),
            others: Vec::new(),
        };
        member.location(&data_dir, EtcdOptions::DEFAULT_PREFIX).save(&data_dir)?;
        ["member/snap", "member/wal"].iter().try_for_each(|part| std::fs::create_dir_all(etcd.join(part)))?;

        let error = check_no_misplaced_data(&data_dir).expect_err("misplaced").to_string();
        assert!(error.contains(&format!("belongs in {}/data", etcd.display())), "{error}");

        std::fs::create_dir(etcd.join(DATA))?;
        std::fs::rename(etcd.join("member"), etcd.join(DATA).join("member"))?;
        check_no_misplaced_data(&data_dir)?;
        assert!(discard_unused(&data_dir).expect_err("incomplete").to_string().contains("no member.json"));
        Ok(())
    }
}
