//! Reads and changes the membership of etcd.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use coracle_bootstrap::{DataDir, EtcdLocation, StackedMember};
use coracle_grpc::etcd_cluster::{Client, Member, MemberStatus};
use coracle_grpc::{Status, describe};
use coracle_store::EtcdOptions;
use coracle_tasks::Task;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

const CONNECT_TIME_MAX: Duration = Duration::from_secs(4);
/// Above etcd's own limit of 7 s.
const CALL_TIME_MAX: Duration = Duration::from_secs(10);
const DEFRAGMENT_TIME_MAX: Duration = Duration::from_secs(300);
/// etcd rejects a change until its members have been connected for five seconds, and while another machine is joining.
const CHANGE_TIME_MAX: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Calls the members of one etcd, each time over a new connection.
#[derive(Clone)]
pub struct Members(EtcdOptions);

impl Members {
    /// Uses the CA and the client certificate of `location`.
    pub fn new(location: &EtcdLocation) -> Self {
        Self(EtcdOptions {
            ca_file: location.ca_file.clone(),
            identity_files: location.cert_file.clone().zip(location.key_file.clone()),
            ..EtcdOptions::new(Vec::new())
        })
    }

    /// Uses the certificates of this machine's member.
    pub fn stacked(data_dir: &DataDir, member: &StackedMember) -> Self {
        Self::new(&member.location(data_dir, ""))
    }

    /// Returns the status of the member at `url`.
    pub async fn status(&self, url: &str) -> Result<MemberStatus> {
        call(self.connect(url).await?.status(), CALL_TIME_MAX).await
    }

    /// Returns the members that the one at `url` knows.
    pub async fn list(&self, url: &str) -> Result<Vec<Member>> {
        call(self.connect(url).await?.members(), CALL_TIME_MAX).await
    }

    /// Returns the members from the first of `urls` that has a quorum.
    pub(crate) async fn agreed(&self, urls: &[String]) -> Result<Vec<Member>> {
        let mut errors = Vec::new();
        for url in urls {
            match async { call(self.connect(url).await?.agreed_members(), CALL_TIME_MAX).await }.await {
                Ok(members) => return Ok(members),
                Err(error) => errors.push(format!("{url}: {error:#}")),
            }
        }
        bail!(errors.join("; "))
    }

    /// Removes a member through the one at `url`. etcd refuses if the rest would have no quorum.
    pub async fn remove_id(&self, url: &str, id: u64) -> Result<()> {
        call(self.connect(url).await?.remove(id), CALL_TIME_MAX).await
    }

    pub(crate) async fn set_peer_url(&self, own: &StackedMember, id: u64) -> Result<()> {
        call(self.connect(&own.client_url()).await?.set_peer_url(id, own.peer_url()), CALL_TIME_MAX).await
    }

    pub(crate) async fn out_of_space(&self, url: &str) -> Result<Vec<u64>> {
        call(self.connect(url).await?.out_of_space(), CALL_TIME_MAX).await
    }

    pub(crate) async fn defragment(&self, url: &str) -> Result<()> {
        call(self.connect(url).await?.defragment(), DEFRAGMENT_TIME_MAX).await
    }

    /// Clears the alarms of all members. That of a removed member would stay for ever.
    pub(crate) async fn disarm_no_space(&self, url: &str) -> Result<()> {
        for id in self.out_of_space(url).await? {
            call(self.connect(url).await?.disarm_no_space(id), CALL_TIME_MAX).await?;
        }
        Ok(())
    }

    /// Makes `own` a learner that has not started, and returns its `--initial-cluster`. A former member at the same
    /// address, or a dead one with the same name, is removed first.
    pub(crate) async fn add_learner(&self, own: &StackedMember) -> Result<String> {
        let added = self.change(own, CHANGE_TIME_MAX, |client, members| async move {
            let mut former = members.iter().find(|member| member.peer_urls.contains(&own.peer_url()));
            if let (None, Some(named)) = (former, members.iter().find(|member| member.name == own.name)) {
                former = responding(&named.peer_urls).await.is_empty().then_some(named);
            }
            match former {
                Some(added) if added.name.is_empty() => return Ok(Some(initial_cluster(&members, own))),
                Some(former) => call(client.remove(former.id), CALL_TIME_MAX).await?,
                None => call(client.add_learner(own.peer_url()), CALL_TIME_MAX).await?,
            }
            Ok(None)
        });
        added.await.context("add this machine to etcd, whose members must all be running (see `coracle status`): start them, or remove those that are gone with `kubectl delete node`")
    }

    pub(crate) async fn remove(&self, own: &StackedMember) -> Result<()> {
        let removed = self.change(own, Duration::ZERO, |client, members| async move {
            if let Some(member) = members.iter().find(|member| member.peer_urls.contains(&own.peer_url())) {
                call(client.remove(member.id), CALL_TIME_MAX).await?;
            }
            Ok(Some(()))
        });
        removed.await
    }

    pub(crate) async fn promote(&self, own: &StackedMember, id: u64) -> Result<()> {
        call(self.connect_to_other(own, 0).await?.promote(id), CALL_TIME_MAX).await
    }

    /// Repeats `step`, through another member and with its list of members, until it returns a result. For
    /// `connect_wait`, it also waits for a member that responds.
    async fn change<T, F>(
        &self,
        own: &StackedMember,
        connect_wait: Duration,
        step: impl Fn(Client, Vec<Member>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<Option<T>>>,
    {
        let deadline = Instant::now() + CHANGE_TIME_MAX;
        let mut failures = 0;
        let connect_deadline = Instant::now() + connect_wait;
        loop {
            let client = match self.connect_to_other(own, failures).await {
                Err(error) if Instant::now() < connect_deadline => {
                    coracle_tasks::warn_limited!("waiting for etcd: {error:#}");
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
                client => client?,
            };
            let attempt = async { step(client.clone(), call(client.members(), CALL_TIME_MAX).await?).await };
            match attempt.await {
                Ok(Some(result)) => return Ok(result),
                Err(error) if Instant::now() >= deadline => return Err(error),
                Ok(None) if Instant::now() >= deadline => bail!("etcd's members did not change"),
                Ok(None) => {}
                Err(_) => failures += 1,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Connects to the first other member that responds, beginning after `skip` of them.
    async fn connect_to_other(&self, own: &StackedMember, skip: usize) -> Result<Client> {
        let mut errors = Vec::new();
        for url in own.others.iter().cycle().skip(skip).take(own.others.len()) {
            match self.connect(url).await {
                Ok(client) => return Ok(client),
                Err(error) => errors.push(format!("{url}: {error:#}")),
            }
        }
        bail!("no other member responds: {}", errors.join("; "))
    }

    async fn connect(&self, url: &str) -> Result<Client> {
        Ok(timeout(CONNECT_TIME_MAX, coracle_store::connect_to_member(url, &self.0)).await.context("no response")??)
    }
}

/// Returns those of the members' URLs at which anything accepts a connection, which even a member without a quorum or with
/// a stalled disk does.
pub async fn responding(urls: &[String]) -> Vec<String> {
    let mut probes = JoinSet::new();
    for url in urls.iter().cloned() {
        let probe = async move {
            let connect = TcpStream::connect(socket_address(&url)?);
            matches!(timeout(CONNECT_TIME_MAX, connect).await, Ok(Ok(_))).then_some(url)
        };
        Task::finite("etcd probe", probe).spawn_in(&mut probes);
    }
    let mut responding: Vec<String> = probes.join_all().await.into_iter().flatten().collect();
    responding.sort();
    responding
}

/// Returns the address in the URL of a stacked member.
pub(super) fn socket_address(url: &str) -> Option<SocketAddr> {
    url.strip_prefix("https://")?.parse().ok()
}

/// Returns the client URLs of the members that vote.
pub(super) fn voter_urls(members: &[Member]) -> impl Iterator<Item = String> {
    members.iter().filter(|member| !member.is_learner).filter_map(|member| member.client_urls.first().cloned())
}

async fn call<T>(call: impl Future<Output = Result<T, Status>>, time_max: Duration) -> Result<T> {
    let response = timeout(time_max, call).await.map_err(|_| anyhow!("no response within {time_max:?}"))?;
    response.map_err(|status| anyhow!(describe(&status)))
}

/// etcd matches the members by URL. Names only group them, so the others get their IDs, which are unique.
fn initial_cluster(members: &[Member], own: &StackedMember) -> String {
    let entries = members.iter().flat_map(|member| member.peer_urls.iter().map(|url| (member.id, url)));
    let entry = |(id, url): (u64, &String)| match *url == own.peer_url() {
        true => format!("{}={url}", own.name),
        false => format!("{id:x}={url}"),
    };
    entries.map(entry).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_other_members_by_their_ids() {
        let own = StackedMember {
            name: "new".to_owned(),
            address: [192, 0, 2, 2].into(),
            binary: "etcd".into(),
            others: Vec::new(),
        };
        let member = |id, url: String| Member { id, peer_urls: vec![url], ..Member::default() };
        let members = [member(0xab, "https://192.0.2.1:2380".to_owned()), member(0xcd, own.peer_url())];
        assert_eq!(initial_cluster(&members, &own), "ab=https://192.0.2.1:2380,new=https://192.0.2.2:2380");
    }
}
