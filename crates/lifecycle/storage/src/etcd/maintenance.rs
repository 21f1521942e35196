//! Looks after a running stacked etcd: follows its members and this machine's address, renews its certificates and
//! defragments it. The store compacts it.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle_bootstrap::{DataDir, StackedMember};
use coracle_grpc::etcd_cluster::MemberStatus;
use coracle_tasks::warn_limited;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};

use super::address;
use super::members::{Members, voter_urls};
use super::process::{DATA, Process, QUOTA_BYTES};
use super::version::Version;

const MEMBERS_INTERVAL: Duration = Duration::from_secs(2);
const DEFRAGMENT_INTERVAL: Duration = Duration::from_secs(10);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3600);
/// Less free space is not worth pausing a member.
const FREE_BYTES_MIN: i64 = 32 << 20;

/// What the leader's machine does next. Indexes refer to the statuses.
#[derive(Debug, PartialEq, Eq)]
enum Action {
    Defragment(usize),
    DisarmNoSpace,
}

/// The state of the maintenance.
pub(super) struct Maintenance {
    pub data_dir: DataDir,
    pub member: StackedMember,
    pub process: Process,
    /// The API server's address, once that has changed.
    pub address: watch::Receiver<Option<IpAddr>>,
    /// Receives the client URLs of all members, for the store.
    pub servers: watch::Sender<Vec<String>>,
}

impl Maintenance {
    /// Runs until it is dropped.
    pub async fn run(mut self) {
        let members = Members::stacked(&self.data_dir, &self.member);
        let every = |period| {
            let mut ticks = interval(period);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            ticks
        };
        let [mut follow, mut defragment, mut renew] =
            [MEMBERS_INTERVAL, DEFRAGMENT_INTERVAL, RENEWAL_INTERVAL].map(every);
        let mut sources = address::Sources::default();
        loop {
            let result = tokio::select! {
                _ = follow.tick() => {
                    if sources.has_lost_one(&self.member) {
                        self.process.reconnect();
                    }
                    self.follow_address().and(self.follow_members(&members).await)
                }
                _ = defragment.tick() => free_space(&self.data_dir, &members, &self.member).await,
                // etcd and the store read the files for each connection.
                _ = renew.tick() => {
                    coracle_bootstrap::prepare_etcd(&self.data_dir, &self.member, jiff::Timestamp::now()).map_err(Into::into)
                }
            };
            if let Err(error) = result {
                warn_limited!("failed to maintain etcd: {error:#}");
            }
        }
    }

    fn follow_address(&mut self) -> Result<()> {
        let Some(wanted) = self.address.borrow().filter(|wanted| *wanted != self.member.address) else { return Ok(()) };
        self.change(StackedMember { address: address::choose(&self.member, wanted), ..self.member.clone() })
    }

    async fn follow_members(&mut self, members: &Members) -> Result<()> {
        let own = self.member.clone();
        let own_url = self.member.client_url();
        // The store and the supervisor of the process report an outage.
        let Ok(all) = members.list(&own_url).await else { return Ok(()) };
        self.change(StackedMember { others: voter_urls(&all).filter(|url| *url != own_url).collect(), ..own.clone() })?;
        // A member publishes its client URL itself, but not its peer URL.
        let listed = all.iter().find(|listed| listed.name == own.name && listed.client_urls.contains(&own_url));
        match listed.filter(|listed| listed.peer_urls != [own.peer_url()]) {
            Some(moved) => members.set_peer_url(&own, moved.id).await.context("publish this member's new address"),
            None => Ok(()),
        }
    }

    fn change(&mut self, member: StackedMember) -> Result<()> {
        if member != self.member {
            coracle_tasks::blocking(|| address::save(&self.data_dir, &member))?;
            self.process.update(&member);
            self.servers.send_replace([member.client_url()].into_iter().chain(member.others.clone()).collect());
            self.member = member;
        }
        Ok(())
    }
}

/// Only the leader's machine acts, so that one member pauses at a time, and only while all members respond.
async fn free_space(data_dir: &DataDir, members: &Members, own: &StackedMember) -> Result<()> {
    let own_url = own.client_url();
    let Ok(status) = members.status(&own_url).await else { return Ok(()) };
    // etcd may have been restarted from an upgraded package.
    coracle_tasks::blocking(|| Version::record(&data_dir.etcd().join(DATA), &status.version))?;
    if status.leader != status.id() {
        return Ok(());
    }
    let Ok(all) = members.list(&own_url).await else { return Ok(()) };
    let urls: Vec<String> = voter_urls(&all).collect();
    let mut statuses = Vec::new();
    for url in &urls {
        let Ok(status) = members.status(url).await else { return Ok(()) };
        statuses.push(status);
    }
    match plan(&statuses) {
        Some(Action::Defragment(index)) => {
            tracing::info!(member = urls[index], "defragmenting etcd");
            members.defragment(&urls[index]).await?;
        }
        Some(Action::DisarmNoSpace) => members.disarm_no_space(&own_url).await?,
        None => {}
    }
    Ok(())
}

/// Defragments members that are at least half empty, the leader last. A full etcd gets back any space that it can.
fn plan(statuses: &[MemberStatus]) -> Option<Action> {
    let is_full = statuses.iter().flat_map(|status| &status.errors).any(|error| error.contains("NOSPACE"));
    let is_due = |status: &MemberStatus| {
        let free = status.db_size - status.db_size_in_use;
        free >= FREE_BYTES_MIN && (is_full || free >= status.db_size_in_use)
    };
    let due = statuses.iter().enumerate().filter(|(_, status)| is_due(status));
    if let Some((index, _)) = due.min_by_key(|(_, status)| status.leader == status.id()) {
        return Some(Action::Defragment(index));
    }
    let has_room = statuses.iter().all(|status| status.db_size < QUOTA_BYTES - FREE_BYTES_MIN);
    (is_full && has_room).then_some(Action::DisarmNoSpace)
}

#[cfg(test)]
mod tests {
    use coracle_grpc::etcd_cluster::Responder;

    use super::*;

    /// Takes the size and the used part of each member in MiB. The first member leads.
    fn planned(sizes: &[(i64, i64)], alarm: &str) -> Option<Action> {
        let status = |(member_id, (size, used)): (u64, &(i64, i64))| MemberStatus {
            header: Some(Responder { member_id }),
            leader: 1,
            db_size: size << 20,
            db_size_in_use: used << 20,
            errors: vec![alarm.to_owned()],
            ..MemberStatus::default()
        };
        plan(&(1..).zip(sizes).map(status).collect::<Vec<_>>())
    }

    #[test]
    fn defragments_followers_first_and_then_disarms() {
        assert_eq!(planned(&[(20, 1), (500, 400)], ""), None);
        assert_eq!(planned(&[(100, 10), (10, 10), (100, 10)], ""), Some(Action::Defragment(2)));
        assert_eq!(planned(&[(100, 10), (10, 10), (10, 10)], ""), Some(Action::Defragment(0)));
        let alarm = "memberID:1 alarm:NOSPACE ";
        assert_eq!(planned(&[(2048, 1900)], alarm), Some(Action::Defragment(0)));
        assert_eq!(planned(&[(2048, 2040)], alarm), None);
        assert_eq!(planned(&[(1900, 1900)], alarm), Some(Action::DisarmNoSpace));
    }
}
