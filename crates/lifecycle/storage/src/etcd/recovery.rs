//! The ways back from a lost quorum and from a lost member.
//!
//! # From one survivor
//!
//! [`recover`] never changes the member's data in place:
//!
//! 1. It copies `data` to `data.new`, and runs etcd there with `--force-new-cluster`, on ports that no other process uses.
//! 2. It raises the resource versions, because clients may have seen writes that never reached this member.
//! 3. It renames `data.new` to `data.recovered`. Until here, an interrupted recovery has changed nothing.
//! 4. [`finish`] puts that in the place of `data`. Every start does so too, which completes an interrupted recovery.
//!
//! The cluster keeps its ID and records the other members as removed. When one of those connects, it is told so and exits.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use coracle_bootstrap::{DataDir, DataDirLock, EtcdLocation, StackedMember};
use coracle_store::Etcd;
use coracle_tasks::Task;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::members::{Members, responding, voter_urls};
use super::process::{self, DATA, Mode, Process, REMOVED_MARKER, SCRATCH, stop_orphan};

const RECOVERED: &str = "data.recovered";
/// The data from before the last recovery.
const PREVIOUS: &str = "data.old";
/// How long etcd may take to read its data.
const START_TIME_MAX: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const PROPOSALS_MAX: usize = 200;

/// What a recovery has done.
#[derive(Debug)]
pub struct Recovered {
    /// Client URLs of the other members: the former ones after [`recover`], the present ones after [`rejoin`].
    pub others: Vec<String>,
    /// Where the member's earlier data is now; `None` if it had none.
    pub previous_data: Option<PathBuf>,
}

/// Makes the member of a stopped control plane the only one. Fails without a change while another member runs. Blocks.
pub async fn recover(data_dir: &DataDir) -> Result<Recovered> {
    let running = responding(&load(data_dir)?.others).await;
    ensure!(
        running.is_empty(),
        "etcd still runs on another control plane ({}), so nothing was changed: `coracle recover` is for the last one. To \
         bring this machine back into that cluster, use `coracle recover --rejoin`; to drop a dead control plane, `kubectl \
         delete node`. If too few are left for a quorum, stop Coracle and etcd on all of them first",
        running.join(", ")
    );
    let (_lock, member) = take_over(data_dir).await?;
    let dir = data_dir.etcd();
    let others = member.others.clone();
    if !process::has_data(data_dir) {
        StackedMember { others: Vec::new(), ..member }.save(data_dir)?;
        return Ok(Recovered { others, previous_data: None });
    }
    let scratch = Scratch::start(data_dir, &member).await?;
    let prepared = scratch.prepare_for_clients(data_dir, &member).await;
    scratch.process.stop().await;
    if prepared.is_err() {
        remove(&dir.join(SCRATCH))?;
    }
    prepared.context("nothing was changed, because the copy of etcd's data could not be prepared")?;
    rename(&dir, SCRATCH, RECOVERED)?;
    finish(data_dir)?;
    Ok(Recovered { others, previous_data: Some(dir.join(PREVIOUS)) })
}

/// Sets the data of a stopped control plane's member aside, so that its next start joins the others as a new member.
/// Fails without a change unless they have a quorum. `through` is the address of one of them. Blocks.
pub async fn rejoin(data_dir: &DataDir, through: Option<IpAddr>) -> Result<Recovered> {
    let (_lock, mut member) = take_over(data_dir).await?;
    if let Some(address) = through {
        member.others = vec![StackedMember { address, ..member.clone() }.client_url()];
    }
    ensure!(
        !member.others.is_empty(),
        "this machine knows no other control plane: name one, as in `coracle recover --rejoin 192.0.2.11`"
    );
    coracle_bootstrap::prepare_etcd(data_dir, &member, jiff::Timestamp::now())?;
    let agreed = Members::stacked(data_dir, &member).agreed(&member.others).await.context(
        "no other control plane has a quorum, so nothing was changed: start them, or run `coracle recover` on one and \
         start it, or give the present address of one to --rejoin",
    )?;
    member.others = voter_urls(&agreed).filter(|url| *url != member.client_url()).collect();
    ensure!(!member.others.is_empty(), "{} is the address of the cluster's only etcd member", member.address);
    // With these on record, the start cannot create an empty cluster.
    member.save(data_dir)?;
    Ok(Recovered { others: member.others, previous_data: set_aside(&data_dir.etcd())? })
}

/// Completes a recovery that has got as far as `data.recovered`, and removes the copy of one that has not. The caller
/// must hold the data directory's lock, and etcd must not run.
pub(super) fn finish(data_dir: &DataDir) -> Result<()> {
    let dir = data_dir.etcd();
    remove(&dir.join(SCRATCH))?;
    if !dir.join(RECOVERED).exists() {
        return Ok(());
    }
    set_aside(&dir)?;
    StackedMember { others: Vec::new(), ..load(data_dir)? }.save(data_dir)?;
    rename(&dir, RECOVERED, DATA)
}

/// An etcd that serves a copy of the member's data, as its only member.
pub(super) struct Scratch {
    pub process: Process,
    pub url: String,
}

impl Scratch {
    /// Returns once it serves. The caller must hold the data directory's lock, and etcd must not run.
    pub async fn start(data_dir: &DataDir, member: &StackedMember) -> Result<Self> {
        let started = Self::try_start(data_dir, member).await;
        if started.is_err() {
            remove(&data_dir.etcd().join(SCRATCH))?;
        }
        started.context("nothing was changed")
    }

    async fn try_start(data_dir: &DataDir, member: &StackedMember) -> Result<Self> {
        let from = data_dir.etcd().join(DATA);
        let to = data_dir.etcd().join(SCRATCH);
        copy(&from, &to).with_context(|| format!("copy {} to {}", from.display(), to.display()))?;
        let address =
            Some(member.address).filter(|ip| coracle_instance::is_local(*ip)).unwrap_or(Ipv4Addr::LOCALHOST.into());
        coracle_bootstrap::prepare_etcd(
            data_dir,
            &StackedMember { address, ..member.clone() },
            jiff::Timestamp::now(),
        )?;
        let [client, peer] = free_ports(address).context("find free ports")?;
        let process = Process::start(data_dir, member, Mode::Scratch { client, peer }).await?;
        let url = format!("https://{client}");
        let members = Members::stacked(data_dir, member);
        let served = tokio::select! {
            served = timeout(START_TIME_MAX, wait_until_applying(&members, &url)) => served.context("etcd does not start"),
            error = process.exited() => Err(error),
        };
        if served.is_err() {
            process.stop().await;
        }
        served.map(|()| Self { process, url })
    }

    async fn prepare_for_clients(&self, data_dir: &DataDir, member: &StackedMember) -> Result<()> {
        let members = Members::stacked(data_dir, member);
        let url = &self.url;
        let own = members.status(url).await?.id();
        // `--force-new-cluster` misses learners that are in a snapshot.
        for other in members.list(url).await?.iter().filter(|other| other.id != own) {
            members.remove_id(url, other.id).await?;
        }
        // The copy runs with a larger quota. If the member is still full, it raises the alarm again.
        members.disarm_no_space(url).await?;
        let location = EtcdLocation::load(data_dir)?.context("the cluster does not use etcd")?;
        let options = crate::offline_options(data_dir, &EtcdLocation { servers: vec![url.clone()], ..location })?;
        Ok(Etcd::raise_revisions(options).await?)
    }
}

/// Waits until a proposal gets its response. After a crash the database may be ahead of the commit index in the WAL, where
/// the forced cluster continues. etcd then skips the next entries as already applied, so proposals must overlap.
async fn wait_until_applying(members: &Members, url: &str) {
    while !members.status(url).await.is_ok_and(|status| status.leader != 0) {
        sleep(POLL_INTERVAL).await;
    }
    let mut proposals = JoinSet::new();
    loop {
        if proposals.len() < PROPOSALS_MAX {
            let members = members.clone();
            let url = url.to_owned();
            Task::finite("etcd proposal", async move { members.out_of_space(&url).await.is_ok() })
                .spawn_in(&mut proposals);
        }
        sleep(POLL_INTERVAL).await;
        if std::iter::from_fn(|| proposals.try_join_next()).any(|applied| applied.is_ok_and(|applied| applied)) {
            return;
        }
    }
}

fn load(data_dir: &DataDir) -> Result<StackedMember> {
    let settings = coracle_bootstrap::load_settings(data_dir)?;
    match StackedMember::load(data_dir)? {
        Some(member) => Ok(member),
        None if settings.server.is_some() => {
            bail!("this machine is a worker: run `coracle recover` on a control plane")
        }
        None if EtcdLocation::load(data_dir)?.is_some() => {
            bail!("the cluster uses an external etcd: repair that with its own tools, or use `coracle restore`")
        }
        None => bail!(
            "the cluster uses the embedded store, which has no quorum to lose: start it, or, if it is damaged, run \
             `coracle restore {} --replace`",
            data_dir.backups().display()
        ),
    }
}

/// Locks the data directory, and cleans up after killed processes.
async fn take_over(data_dir: &DataDir) -> Result<(DataDirLock, StackedMember)> {
    // Before locking, which would create a missing directory.
    load(data_dir)?;
    let lock = data_dir.lock().context("Coracle must be stopped on this machine; its pods keep running")?;
    stop_orphan(data_dir).await?;
    finish(data_dir)?;
    Ok((lock, load(data_dir)?))
}

/// Returns the new place of the data, if there is any.
fn set_aside(dir: &Path) -> Result<Option<PathBuf>> {
    if !dir.join(DATA).exists() {
        return Ok(None);
    }
    remove(&dir.join(PREVIOUS))?;
    rename(dir, DATA, PREVIOUS).map(|()| Some(dir.join(PREVIOUS)))
}

fn free_ports(address: IpAddr) -> std::io::Result<[SocketAddr; 2]> {
    let first = TcpListener::bind((address, 0))?;
    let second = TcpListener::bind((address, 0))?;
    Ok([first.local_addr()?, second.local_addr()?])
}

fn copy(from: &Path, to: &Path) -> std::io::Result<()> {
    if from.is_dir() {
        std::fs::DirBuilder::new().mode(0o700).create(to)?;
        for entry in from.read_dir()? {
            let name = entry?.file_name();
            if name != REMOVED_MARKER {
                copy(&from.join(&name), &to.join(&name))?;
            }
        }
    } else {
        std::fs::copy(from, to)?;
    }
    std::fs::File::open(to)?.sync_all()
}

fn rename(dir: &Path, from: &str, to: &str) -> Result<()> {
    let renamed = std::fs::rename(dir.join(from), dir.join(to)).and_then(|()| std::fs::File::open(dir)?.sync_all());
    renamed.with_context(|| format!("rename {from} to {to} in {}", dir.display()))
}

pub(super) fn remove(dir: &Path) -> Result<()> {
    coracle_instance::host_resources::remove_dir(dir).map_or(Ok(()), |error| bail!("remove {error}"))
}

#[cfg(test)]
mod tests {
    use coracle_bootstrap::{ClusterSettings, FORMAT_VERSION};

    use super::*;

    #[test]
    fn an_interrupted_recovery_is_undone_or_completed() -> Result<()> {
        let states: [(&[(&str, &str)], &str); 4] = [
            (&[(DATA, "before"), (SCRATCH, "half")], "before"),
            (&[(DATA, "before"), (RECOVERED, "after"), (PREVIOUS, "older")], "after"),
            (&[(DATA, "before"), (RECOVERED, "after")], "after"),
            (&[(PREVIOUS, "before"), (RECOVERED, "after")], "after"),
        ];
        for (directories, expected) in states {
            let root = tempfile::tempdir()?;
            let data_dir = DataDir::new(root.path());
            let others = vec!["https://192.0.2.2:2379".to_owned()];
            let settings = ClusterSettings { format_version: FORMAT_VERSION, ..ClusterSettings::default() };
            coracle_bootstrap::save_settings(&data_dir, &settings)?;
            let member =
                StackedMember { name: "a".into(), address: [192, 0, 2, 1].into(), binary: "etcd".into(), others };
            member.location(&data_dir, "/a").save(&data_dir)?;
            member.save(&data_dir)?;
            let file = |name: &str| data_dir.etcd().join(name).join("file");
            for (name, content) in directories {
                coracle_bootstrap::write_private(&file(name), content.as_bytes())?;
            }
            finish(&data_dir)?;
            let is_recovered = expected == "after";
            assert_eq!(std::fs::read_to_string(file(DATA))?, expected);
            assert_eq!(std::fs::read_to_string(file(PREVIOUS)).ok().as_deref(), is_recovered.then_some("before"));
            assert_eq!(load(&data_dir)?.others.is_empty(), is_recovered);
            assert!(!file(SCRATCH).exists() && !file(RECOVERED).exists());
        }
        Ok(())
    }
}
