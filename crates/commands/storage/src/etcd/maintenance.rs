//! Looks after a running stacked etcd: follows its members, renews its certificates and defragments it. The store
//! compacts it.

use std::time::Duration;

use anyhow::Result;
use coracle_bootstrap::{DataDir, StackedMember};
use coracle_grpc::etcd_cluster::{Member, MemberStatus};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};

use super::members::Members;
use super::process::QUOTA_BYTES;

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

/// Runs until it is dropped. `others` receives the client URLs of the other members.
pub(super) async fn run(data_dir: DataDir, member: StackedMember, others: watch::Sender<Vec<String>>) {
    let members = Members::stacked(&data_dir, &member);
    let every = |period| {
        let mut ticks = interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks
    };
    let [mut follow, mut defragment, mut renew] = [MEMBERS_INTERVAL, DEFRAGMENT_INTERVAL, RENEWAL_INTERVAL].map(every);
    loop {
        let result = tokio::select! {
            _ = follow.tick() => follow_members(&data_dir, &members, &member, &others).await,
            _ = defragment.tick() => free_space(&members, &member).await,
            // etcd and the store read the files for each connection.
            _ = renew.tick() => {
                coracle_bootstrap::prepare_etcd(&data_dir, &member, jiff::Timestamp::now()).map_err(Into::into)
            }
        };
        if let Err(error) = result {
            tracing::warn!("failed to maintain etcd: {error:#}");
        }
    }
}

async fn follow_members(
    data_dir: &DataDir,
    members: &Members,
    own: &StackedMember,
    others: &watch::Sender<Vec<String>>,
) -> Result<()> {
    // The store and the supervisor of the process report an outage.
    let Ok(all) = members.list(&own.client_url()).await else { return Ok(()) };
    let current: Vec<String> = voter_urls(&all).filter(|url| *url != own.client_url()).collect();
    if *others.borrow() != current {
        StackedMember { others: current.clone(), ..own.clone() }.save(data_dir)?;
        others.send_replace(current);
    }
    Ok(())
}

/// Only the leader's machine acts, so that one member pauses at a time, and only while all members respond.
async fn free_space(members: &Members, own: &StackedMember) -> Result<()> {
    let own_url = own.client_url();
    if !members.status(&own_url).await.is_ok_and(|status| status.leader == status.id()) {
        return Ok(());
    }
    let Ok(all) = members.list(&own_url).await else { return Ok(()) };
    let (urls, mut statuses): (Vec<String>, _) = (voter_urls(&all).collect(), Vec::new());
    for url in &urls {
        let Ok(status) = members.status(url).await else { return Ok(()) };
        statuses.push(status);
    }
    match plan(&statuses) {
        Some(Action::Defragment(index)) => {
            tracing::info!(member = urls[index], "defragmenting etcd");
            members.defragment(&urls[index]).await?;
        }
        Some(Action::DisarmNoSpace) => {
            for status in &statuses {
                members.disarm_no_space(&own_url, status.id()).await?;
            }
        }
        None => {}
    }
    Ok(())
}

fn voter_urls(members: &[Member]) -> impl Iterator<Item = String> {
    members.iter().filter(|member| !member.is_learner).filter_map(|member| member.client_urls.first().cloned())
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
