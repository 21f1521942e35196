//! The virtual IP, held by the control plane that holds its Lease. Renewing the Lease takes a working API server and a
//! quorum of etcd, so it doubles as the health check.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_api_types::k8s_openapi::api::coordination::v1::Lease;
use coracle_bootstrap::{DataDir, EtcdLocation};
use coracle_client::{Api, Body, Client, Informer, ListParams, Transport, TransportError, full_body};
use coracle_driver::LeaderElection;
use coracle_host_net::{FloatingAddresses, Interface};
use coracle_instance::Scope;
use coracle_tasks::Task;
use http::{Method, Request, Response};
use hyper::body::Bytes;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

pub(crate) const LEASE: &str = "coracle-virtual-ip";
/// Also how long the kernel keeps the address for a process that was killed or paused.
const LEASE_DURATION: Duration = Duration::from_secs(3);
const RENEW_DEADLINE: Duration = Duration::from_millis(2500);
const RETRY_PERIOD: Duration = Duration::from_millis(300);
const HOLD_INTERVAL: Duration = Duration::from_secs(1);
/// The address is announced at each of the first renewals, while its last holder may still have it, and then at every
/// so many.
const ANNOUNCEMENTS: u64 = 5;
/// How long a stopping holder waits for the next.
const HANDOVER_TIME_MAX: Duration = Duration::from_millis(1500);
const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A machine that cannot hold the address leaves it to the others this long.
const FAILURE_DELAY: Duration = Duration::from_secs(10);

/// This machine's candidacy for the address.
pub struct VirtualIp {
    ip: IpAddr,
    resign: CancellationToken,
    /// Closes when the candidacy has ended.
    running: watch::Receiver<()>,
}

impl VirtualIp {
    /// `identity` must differ between control planes.
    pub fn start(ip: IpAddr, identity: &str, client: Client, scope: &Scope) -> Self {
        let election = LeaderElection {
            lease_duration: LEASE_DURATION,
            renew_deadline: RENEW_DEADLINE,
            retry_period: RETRY_PERIOD,
            ..LeaderElection::new(LEASE, identity)
        };
        let (resign, (alive, running)) = (scope.stop.child_token(), watch::channel(()));
        let own = ListParams::default().fields(&format!("metadata.name={LEASE}"));
        let leases = Informer::start(Api::namespaced(&client, &election.namespace), own, scope.stop.clone());
        let (resigned, client) = (resign.clone(), Client::new(Arc::new(CachedReads { client, leases }), "coracle"));
        Task::finite("virtual IP", async move {
            run(ip, &election, &client, &resigned).await;
            drop(alive);
        })
        .spawn_tracked(&scope.tasks);
        Self { ip, resign, running }
    }

    /// Lets another control plane take the address. It stays on this machine too until [`Self::remove`], so that the API
    /// server can finish its requests.
    pub async fn hand_over(&self) {
        self.resign.cancel();
        let _ = self.running.clone().changed().await;
    }

    /// Removes the address from this machine.
    pub async fn remove(&self) {
        release(self.ip).await;
    }
}

/// Serves reads of the Lease from an informer, so that a candidate sees the last renewal at once and not only after etcd
/// has elected a leader. A stale read is safe, because taking the Lease over is conditional on its version.
struct CachedReads {
    client: Client,
    leases: Informer<Lease>,
}

#[async_trait::async_trait]
impl Transport for CachedReads {
    async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        let cached = self.leases.list().pop().filter(|_| request.method() == Method::GET);
        match cached.and_then(|lease| coracle_json::to_string(&*lease).ok()) {
            Some(text) => Ok(Response::new(full_body(text))),
            None => self.client.transport().send(request).await,
        }
    }
}

/// Fails, with a remedy, unless this machine can hold `ip`.
pub async fn check(ip: IpAddr) -> Result<()> {
    interface(&FloatingAddresses::new()?, ip).await.map(drop)
}

/// Fails if another machine has `ip`, unless the cluster in `data_dir` has other control planes that may.
pub async fn check_unused(ip: IpAddr, data_dir: &DataDir) -> Result<()> {
    if EtcdLocation::load(data_dir)?.is_some() {
        return Ok(());
    }
    let addresses = FloatingAddresses::new()?;
    let is_taken = addresses.is_taken(&interface(&addresses, ip).await?, ip).await?;
    ensure!(
        !is_taken,
        "--virtual-ip {ip} is in use by another machine: choose an unused address of the control planes' subnet"
    );
    Ok(())
}

async fn run(ip: IpAddr, election: &LeaderElection, client: &Client, resign: &CancellationToken) {
    while let Some(leadership) = election.acquire(client, resign).await {
        let failure = leadership.token().run_until_cancelled(hold(ip)).await;
        if resign.is_cancelled() {
            leadership.release().await;
            let _ = timeout(HANDOVER_TIME_MAX, wait_for_next_holder(election, client)).await;
            return;
        }
        release(ip).await;
        leadership.release().await;
        if let Some(Err(error)) = failure {
            tracing::warn!("failed to hold the virtual IP: {error:#}");
            resign.run_until_cancelled(sleep(FAILURE_DELAY)).await;
        }
    }
}

/// Returns only if it fails.
async fn hold(ip: IpAddr) -> Result<()> {
    let addresses = FloatingAddresses::new()?;
    let interface = interface(&addresses, ip).await?;
    for renewal in 0_u64.. {
        addresses.hold(&interface, ip, Some(LEASE_DURATION)).await?;
        if renewal < ANNOUNCEMENTS || renewal.is_multiple_of(ANNOUNCEMENTS) {
            interface.announce(ip)?;
        }
        sleep(HOLD_INTERVAL).await;
    }
    Ok(())
}

async fn release(ip: IpAddr) {
    if let Err(error) = async { FloatingAddresses::new()?.release(ip).await }.await {
        tracing::warn!(error = error.chain(), "failed to remove the virtual IP; it expires within {LEASE_DURATION:?}");
    }
}

async fn wait_for_next_holder(election: &LeaderElection, client: &Client) {
    let leases = Api::<Lease>::namespaced(client, &election.namespace);
    loop {
        let holder = leases.get(LEASE).await.ok().and_then(|lease| lease.spec?.holder_identity);
        // Once more after a change, for the next holder's announcement.
        sleep(HANDOVER_POLL_INTERVAL).await;
        if holder.is_some_and(|holder| !holder.is_empty() && holder != election.identity) {
            return;
        }
    }
}

async fn interface(addresses: &FloatingAddresses, ip: IpAddr) -> Result<Interface> {
    ensure!(
        coracle_instance::is_global_unicast(&ip) && !addresses.is_own(ip).await?,
        "--virtual-ip {ip} is this machine's own address or a reserved one: choose an unused address of the control planes' subnet"
    );
    addresses.interface_for(ip).await?.with_context(|| {
        format!("--virtual-ip {ip} is in no subnet of this machine, or is its first or last address: all control planes must be in the address's subnet")
    })
}
