//! Runs the scheduler or the controllers while this process is their leader.

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::coordination::v1::Lease;
use coracle_client::{Api, Client, WriteParams};
use coracle_driver::LeaderElection;
use tokio::task::{JoinError, JoinHandle};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Calls `start` at the beginning of each term, with a token that is cancelled at its end. After losing the Lease, the
/// process becomes a candidate again. Without an election there is one term, until `stop`.
pub(crate) async fn run(
    election: Option<LeaderElection>,
    client: Client,
    stop: CancellationToken,
    start: impl Fn(CancellationToken) -> JoinHandle<()>,
) -> Result<(), JoinError> {
    run_essential(election, false, client, stop, start).await
}

/// Like [`run`], for a component that the pod of a webhook needs. If that webhook covers Leases, no leader can be
/// elected until the pod is back. So the only control plane of a cluster (`is_alone`) also runs the component while
/// the Lease is refused and no other holder renews it.
pub(crate) async fn run_essential(
    election: Option<LeaderElection>,
    is_alone: bool,
    client: Client,
    stop: CancellationToken,
    start: impl Fn(CancellationToken) -> JoinHandle<()>,
) -> Result<(), JoinError> {
    let Some(election) = election else { return start(stop).await };
    let leases = Api::<Lease>::namespaced(&client, &election.namespace);
    loop {
        let mut acquire = election.acquire(&client, &stop);
        let acquired = tokio::select! {
            acquired = &mut acquire => acquired,
            version = wait_until_refused(&leases, &election), if is_alone => {
                tracing::warn!(lease = election.name, "running without the Lease, which the API server refuses to update");
                let term = stop.child_token();
                let running = start(term.clone());
                let acquired = tokio::select! {
                    acquired = &mut acquire => Some(acquired),
                    () = wait_for_other_holder(&leases, &election, &version) => None,
                };

                term.cancel();
                running.await?;
                let Some(acquired) = acquired else { continue };
                acquired
            }
        };

        let Some(leadership) = acquired else { return Ok(()) };
        let result = start(leadership.token().clone()).await;
        leadership.release().await;
        result?;
    }
}

/// Waits until the Lease could be acquired, but a dry run of its write is refused. Returns its resource version.
async fn wait_until_refused(leases: &Api<Lease>, election: &LeaderElection) -> String {
    let dry_run = WriteParams { dry_run: true, ..WriteParams::default() };
    let mut version = String::new();
    let mut unchanged_since = Instant::now();
    loop {
        tokio::time::sleep(election.retry_period).await;
        let Ok(found) = leases.get_opt(&election.name).await else { continue };
        let mut lease = found.unwrap_or_default();
        if lease.resource_version() != version {
            lease.resource_version().clone_into(&mut version);
            unchanged_since = Instant::now();
        }

        let seconds = lease.spec.as_ref().and_then(|spec| spec.lease_duration_seconds).unwrap_or_default();
        if has_other_holder(&lease, election)
            && unchanged_since.elapsed().as_secs() <= u64::from(seconds.unsigned_abs())
        {
            continue;
        }

        // An update creates a Lease that is missing.
        lease.metadata.name = Some(election.name.clone());
        let result = leases.dynamic().update(&election.name, "", lease.to_vec(), &dry_run).await;
        if result.is_err_and(|error| coracle_kubelet::is_refusal(&error)) {
            return version;
        }
    }
}

/// Waits until another candidate has written the Lease since it had `version`.
async fn wait_for_other_holder(leases: &Api<Lease>, election: &LeaderElection, version: &str) {
    let is_taken = |lease: Lease| lease.resource_version() != version && has_other_holder(&lease, election);
    while !leases.get(&election.name).await.is_ok_and(is_taken) {
        tokio::time::sleep(election.retry_period).await;
    }
}

fn has_other_holder(lease: &Lease, election: &LeaderElection) -> bool {
    let holder = lease.spec.as_ref().and_then(|spec| spec.holder_identity.as_deref()).unwrap_or_default();
    !holder.is_empty() && holder != election.identity
}
