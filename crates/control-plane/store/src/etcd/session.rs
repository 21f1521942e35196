//! A connection to one member that has a leader.

use std::collections::BTreeMap;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use coracle_grpc::etcd::{
    Client, CompactionRequest, Compare, DeleteRangeRequest, KeyValue, LeaseGrantRequest, Operation, PutRequest,
    RangeRequest, RequestOp, ResponseHeader, TxnRequest, TxnResponse, WatchCommand, WatchRequest,
};
use coracle_grpc::{Code, Status, describe};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout};

use super::endpoint::Endpoint;
use super::health::wait_while;
use super::layout::{Header, Layout};
use super::{EtcdOptions, fatal, unavailable};
use crate::{Revision, StoreError};

/// Limit on a call for one key. etcd gives up on each step after 7 s by default, and says so.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Limit on calls that no client waits for, such as reading a page of the initial load.
pub(super) const BULK_TIMEOUT: Duration = Duration::from_secs(60);
/// Limit on opening a connection, which does not wait for the member's disk.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a call may still get its response after the session has ended.
const ABANDON_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// Head start of each member over the next when connecting.
const CONNECT_STAGGER: Duration = Duration::from_millis(200);
/// Keys with similar expiry share a lease, and live this much longer at most. Source: `--lease-reuse-duration-seconds`.
const LEASE_SLACK_MAX: Duration = Duration::from_secs(60);
/// etcd deletes a lease's keys in one revision.
const LEASE_KEYS_MAX: usize = 1000;

/// A member that responded to a linearizable read.
pub(super) struct Member {
    pub(super) url: String,
    client: Client,
    /// Whether progress responses are ordered with events, which they are not in older releases.
    pub(super) has_reliable_progress: bool,
    lease: Mutex<Option<Lease>>,
    /// When its session ended.
    abandoned: OnceLock<Instant>,
}

struct Lease {
    id: i64,
    expires: Instant,
    keys: usize,
}

/// The state in which a member is used: its data was checked against the mirror, and a watch is running. A restore of
/// etcd breaks the connection, so it cannot go unnoticed.
pub(super) struct Session {
    pub(super) member: Member,
    pub(super) header: Header,
    /// The requests of the watch stream.
    pub(super) watch: mpsc::Sender<WatchRequest>,
}

impl Member {
    /// Connects to the first member that responds, preferring earlier ones. Fails once each has failed.
    pub(super) async fn connect(
        endpoints: &[Endpoint],
        options: &EtcdOptions,
        layout: &Layout,
    ) -> Result<Self, StoreError> {
        let attempt = |index: usize, delay: Duration| async move {
            tokio::time::sleep(delay).await;
            (index, Self::probe(&endpoints[index], options, layout).await)
        };
        let first = (0..endpoints.len()).zip(0..).map(|(index, position)| attempt(index, CONNECT_STAGGER * position));
        let mut attempts = first.collect::<FuturesUnordered<_>>();
        let mut failures = BTreeMap::new();
        while failures.len() < endpoints.len()
            && let Some((index, result)) = attempts.next().await
        {
            match result {
                Ok(member) => return Ok(member),
                Err(reason) => failures.insert(index, format!("{}: {reason}", endpoints[index].url)),
            };
            // It may have elected a leader long before a silent member times out.
            attempts.push(attempt(index, CONNECT_STAGGER));
        }
        let mut failures: Vec<String> = failures.into_values().collect();
        failures.sort();
        Err(unavailable(failures.join("; ")))
    }

    async fn probe(endpoint: &Endpoint, options: &EtcdOptions, layout: &Layout) -> Result<Self, String> {
        let silent = |_: Elapsed| "no response; it is unreachable or has no quorum".to_owned();
        let client = timeout(DIAL_TIMEOUT, endpoint.connect(options)).await.map_err(silent)??;
        let header = RangeRequest { key: layout.header.clone(), ..RangeRequest::default() };
        // With authentication enabled, only the root user may read the status.
        let status = async { Ok::<_, Status>(client.status().await.ok()) };
        let responses = timeout(CALL_TIMEOUT, futures::future::try_join(client.range(header), status)).await;
        let (_, status) = responses.map_err(silent)?.map_err(|status| describe(&status))?;
        let has_reliable_progress = status.is_none_or(|status| has_reliable_progress(&status.version));
        let lease = Mutex::default();
        let abandoned = OnceLock::new();
        Ok(Self { url: endpoint.url.clone(), client, has_reliable_progress, lease, abandoned })
    }

    /// Ends the calls that still wait for this member, after a short grace period.
    pub(super) fn abandon(&self) {
        self.abandoned.get_or_init(Instant::now);
    }

    /// Waits for a response. The error says why there was none.
    async fn response<T>(&self, limit: Duration, call: impl Future<Output = T>) -> Result<T, String> {
        let sent = Instant::now();
        let is_in_use = || self.abandoned.get().is_none_or(|since| since.elapsed() < ABANDON_GRACE_PERIOD);
        let response = wait_while(is_in_use, sent + limit, call).await;
        response.ok_or_else(|| format!("no response within {:.0?}", sent.elapsed()))
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    /// Runs a call that changes no key. Returns `None` if its revision is compacted.
    pub(super) async fn call<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<Option<T>, StoreError> {
        match self.response(limit, call).await {
            Ok(Ok(response)) => Ok(Some(response)),
            Ok(Err(status)) if status.message().ends_with("required revision has been compacted") => Ok(None),
            Ok(Err(status)) if is_full(&status) => Err(StoreError::EtcdFull),
            Ok(Err(status)) => Err(self.failure(&describe(&status))),
            Err(reason) => Err(self.failure(&reason)),
        }
    }

    pub(super) fn failure(&self, reason: &str) -> StoreError {
        unavailable(format!("{}: {reason}", self.url))
    }

    /// Returns etcd's current revision and the header key.
    pub(super) async fn read_header(&self, layout: &Layout) -> Result<(i64, Option<KeyValue>), StoreError> {
        let read = async {
            loop {
                match self.client.range(RangeRequest { key: layout.header.clone(), ..RangeRequest::default() }).await {
                    // Slow disks cause elections, and no other member would do better.
                    Err(status) if status.message() == "etcdserver: leader changed" => {}
                    response => return response,
                }
            }
        };
        let response = self.call(CALL_TIMEOUT, read).await?;
        let mut response = response.ok_or_else(|| self.failure("the current revision is compacted"))?;
        Ok((revision_of(response.header), response.kvs.pop()))
    }

    /// Sends a transaction. [`StoreError::Unavailable`] means that it was not applied and may be sent again.
    pub(super) async fn txn(&self, request: TxnRequest, limit: Duration) -> Result<TxnResponse, StoreError> {
        let unconfirmed = |reason: &str| StoreError::Unconfirmed { detail: format!("{}: {reason}", self.url) };
        let status = match self.response(limit, self.client.txn(request)).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(status)) => status,
            Err(reason) => return Err(unconfirmed(&reason)),
        };
        Err(match (status.code(), status.message()) {
            _ if is_full(&status) => StoreError::EtcdFull,
            (_, "etcdserver: too many requests") => StoreError::Busy,
            (_, message @ "etcdserver: no leader") => self.failure(message),
            (_, message @ "etcdserver: requested lease not found") => {
                *self.lease.lock().unwrap_or_else(PoisonError::into_inner) = None;
                self.failure(message)
            }
            (_, message) if message.ends_with("is too large") || message.contains("message larger than max") => {
                StoreError::EtcdTooLarge
            }
            (Code::InvalidArgument | Code::PermissionDenied, message) => fatal(message),
            _ => unconfirmed(&describe(&status)),
        })
    }

    /// Returns a lease that expires after `ttl`, or up to a twentieth later.
    pub(super) async fn lease(&self, ttl: Duration) -> Result<i64, StoreError> {
        let ttl = Duration::from_secs(ttl.as_secs().clamp(1, u32::MAX.into()));
        let due = Instant::now() + ttl;
        let slack = Duration::from_secs(ttl.as_secs() / 20).min(LEASE_SLACK_MAX);
        if let Some(lease) = self.lease.lock().unwrap_or_else(PoisonError::into_inner).as_mut()
            && (due..=due + slack).contains(&lease.expires)
            && lease.keys < LEASE_KEYS_MAX
        {
            lease.keys += 1;
            return Ok(lease.id);
        }
        let request = LeaseGrantRequest { ttl: (ttl + slack).as_secs().cast_signed() };
        let granted = self.call(CALL_TIMEOUT, self.client.lease_grant(request)).await?;
        let id = granted.ok_or_else(|| self.failure("no lease was granted"))?.id;
        if !slack.is_zero() {
            *self.lease.lock().unwrap_or_else(PoisonError::into_inner) =
                Some(Lease { id, expires: due + slack, keys: 1 });
        }
        Ok(id)
    }
}

impl Session {
    /// Requests the watch's progress, which is needed if the latest revision changed no key of the prefix.
    pub(super) fn request_progress(&self) {
        if self.member.has_reliable_progress {
            // If the channel is full, a request is about to be sent.
            let _ = self.watch.try_send(WatchRequest { request: Some(WatchCommand::Progress(())) });
        }
    }

    /// Compacts etcd. Another server may have done so already.
    pub(super) async fn compact(&self, revision: Revision) -> Result<(), StoreError> {
        let Some(revision) = self.header.etcd_revision(revision) else { return Ok(()) };
        self.member.call(BULK_TIMEOUT, self.member.client.compact(CompactionRequest { revision })).await.map(drop)
    }
}

pub(super) fn revision_of(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

pub(super) fn put(key: Bytes, value: Bytes, lease: i64) -> RequestOp {
    RequestOp { request: Some(Operation::Put(PutRequest { key, value, lease })) }
}

pub(super) fn delete(key: Bytes, range_end: Bytes) -> RequestOp {
    RequestOp { request: Some(Operation::DeleteRange(DeleteRangeRequest { key, range_end })) }
}

/// Returns the condition that the header was last written at `written`, or is absent if that is 0.
pub(super) fn header_is(layout: &Layout, written: i64) -> Compare {
    Compare::modified(layout.header.clone(), Compare::EQUAL, written)
}

fn is_full(status: &Status) -> bool {
    status.message().ends_with("database space exceeded")
}

/// Source: `k8s.io/apiserver/pkg/storage/feature`, `RequestWatchProgress`.
fn has_reliable_progress(version: &str) -> bool {
    let numbers: Vec<u32> = version.split(['.', '-']).take(3).map_while(|number| number.parse().ok()).collect();
    matches!(numbers[..], [3, 4, (31..)] | [3, 5, (13..)] | [3, (6..), _] | [(4..), _, _])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trusts_progress_only_in_fixed_releases() {
        assert!(["3.4.31", "3.5.13", "3.6.0-rc.1", "4.0.0"].into_iter().all(has_reliable_progress));
        assert!(!["3.3.27", "3.4.30", "3.5.12", ""].into_iter().any(has_reliable_progress));
    }
}
