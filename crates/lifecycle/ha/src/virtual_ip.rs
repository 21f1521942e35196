//! The virtual IP, held by the control plane that holds its Lease.
//!
//! Renewals only tell the others that the holder is alive; the address does not depend on them. The holder keeps it until
//! it sees another holder, in its own API server or, while it cannot renew, in another one. A candidate takes a Lease
//! that was not renewed only if no API server is ready at the address. So neither a slow etcd nor a lost quorum moves or
//! removes the address.
//!
//! The address has a lifetime in the kernel, so that a killed or paused holder loses it too.

mod claim;

use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::coordination::v1::Lease;
use coracle_bootstrap::{DataDir, EtcdLocation};
use coracle_client::{Api, Client, ClientConfig, Informer, ListParams};
use coracle_host_net::{FloatingAddresses, Interface};
use coracle_instance::Scope;
use coracle_join::api_servers;
use coracle_tasks::{Task, Warning, blocking, locked, warn_failing};
use jiff::Timestamp;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use self::claim::{Claim, Step};

/// The Lease in `kube-system` whose holder has the address.
pub const LEASE: &str = "coracle-virtual-ip";
const NAMESPACE: &str = "kube-system";
/// Also how long the kernel keeps the address for a process that was killed or paused.
const LEASE_DURATION: Duration = Duration::from_secs(3);
const RETRY_PERIOD: Duration = Duration::from_millis(300);
const HOLD_INTERVAL: Duration = Duration::from_secs(1);
/// How often the machine's address is compared with the claim.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Limit on asking another API server for the Lease. One without a quorum responds from memory after five seconds.
const PEER_TIME_MAX: Duration = Duration::from_secs(7);
/// How long a stopping holder tries to release the Lease.
const RELEASE_TIME_MAX: Duration = Duration::from_secs(3);
/// The address is announced at each of the first renewals, while its last holder may still have it, and then at every
/// so many.
const ANNOUNCEMENTS: u64 = 5;
/// How long a stopping holder waits for the next.
const HANDOVER_TIME_MAX: Duration = Duration::from_millis(1500);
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
    /// `address` is the virtual IP with the API's port. `identity` must differ between control planes.
    pub fn start(address: SocketAddr, identity: &str, client: &Client, data_dir: &DataDir, scope: &Scope) -> Self {
        let resign = scope.stop.child_token();
        let (alive, running) = watch::channel(());
        let api = Api::namespaced(client, NAMESPACE);
        let own = format!("metadata.name={LEASE}");
        let leases = Informer::start(api.clone(), ListParams::default().fields(&own), scope.stop.clone());
        let claim = Mutex::new(Claim::new(identity));
        let candidate = Candidate { address, api, leases, data_dir: data_dir.clone(), claim };
        let resigned = resign.clone();
        Task::finite("virtual IP", async move {
            candidate.run(&resigned).await;
            drop(alive);
        })
        .spawn_tracked(&scope.tasks);
        Self { ip: address.ip(), resign, running }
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

/// Fails, with a remedy, unless this machine can hold `ip`.
pub async fn check(ip: IpAddr) -> Result<()> {
    interface(&FloatingAddresses::new()?, ip).await.map(drop)
}

/// Fails if another machine has `ip`, unless that is a control plane of the cluster in `data_dir`.
pub async fn check_unused(ip: IpAddr, data_dir: &DataDir) -> Result<()> {
    if EtcdLocation::load(data_dir)?.is_some() && data_dir.exists() && is_of_cluster(ip, data_dir).await? {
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

/// Returns whether `ip` is this machine's virtual IP already, or a server has it that the cluster's CA vouches for.
async fn is_of_cluster(ip: IpAddr, data_dir: &DataDir) -> Result<bool> {
    let settings = coracle_bootstrap::load_settings(data_dir)?;
    // A restart must not depend on the health of the holder.
    if settings.init.as_ref().is_some_and(|init| init.virtual_ip == Some(ip)) {
        return Ok(true);
    }
    // Before its first complete start, a control plane has nothing to verify the holder with.
    if !data_dir.admin_kubeconfig().exists() {
        return Ok(false);
    }

    let listen: SocketAddr = settings.listen.parse().context("the stored --listen")?;
    let server = format!("https://{}", SocketAddr::new(ip, listen.port()));
    let client = Client::connect(ClientConfig { server, ..admin_config(data_dir)? }, "coracle")?;
    let response = timeout(PEER_TIME_MAX, client.get("/livez")).await;
    Ok(response.is_ok_and(|response| response.err().is_none_or(|error| error.status().is_some())))
}

/// Returns the configuration of the administrator's kubeconfig in a control plane's data directory.
pub fn admin_config(data_dir: &DataDir) -> Result<ClientConfig> {
    Ok(coracle_client::Kubeconfig::load(&data_dir.admin_kubeconfig())?.client_config(None, data_dir.root())?)
}

struct Candidate {
    address: SocketAddr,
    api: Api<Lease>,
    /// Shows a renewal at once, also while reads wait for etcd.
    leases: Informer<Lease>,
    data_dir: DataDir,
    claim: Mutex<Claim>,
}

impl Candidate {
    async fn run(&self, resign: &CancellationToken) {
        loop {
            let error = tokio::select! {
                () = resign.cancelled() => break,
                Err(error) = self.hold() => error,
                () = self.compete() => continue,
                () = self.ask_peers() => continue,
            };
            tracing::warn!("failed to hold the virtual IP: {error:#}");
            release(self.address.ip()).await;
            let _ = timeout(RELEASE_TIME_MAX, self.release_lease()).await;
            resign.run_until_cancelled(sleep(FAILURE_DELAY)).await;
        }
        if self.claim().is_holder() && matches!(timeout(RELEASE_TIME_MAX, self.release_lease()).await, Ok(Ok(()))) {
            let _ = timeout(HANDOVER_TIME_MAX, self.wait_for_next_holder()).await;
        }
    }

    /// Returns the claim, updated from the informer.
    fn claim(&self) -> MutexGuard<'_, Claim> {
        let mut claim = locked(&self.claim);
        if let Some(lease) = self.leases.get(NAMESPACE, LEASE) {
            claim.observe(&lease, Instant::now());
        }
        claim
    }

    /// Keeps the address on this machine while the claim says so. Returns only if that fails.
    async fn hold(&self) -> Result<()> {
        let addresses = FloatingAddresses::new()?;
        let ip = self.address.ip();
        loop {
            while !self.claim().holds() {
                sleep(CHECK_INTERVAL).await;
            }
            let mut renewals = 0_u64;
            let mut renewed = Instant::now();
            while self.claim().holds() {
                if renewed.elapsed() >= LEASE_DURATION {
                    // The process was paused, and another machine may have the address by now.
                    self.claim().lapse();
                } else if renewals == 0 || renewed.elapsed() >= HOLD_INTERVAL {
                    // This fails once the machine has lost its own address, and cannot learn of a new holder.
                    let interface = interface(&addresses, ip).await?;
                    addresses.hold(&interface, ip, Some(LEASE_DURATION)).await?;
                    let is_due = renewals < ANNOUNCEMENTS || renewals.is_multiple_of(ANNOUNCEMENTS);
                    if is_due && !self.claim().is_in_doubt(Instant::now()) {
                        interface.announce(ip)?;
                    }
                    (renewals, renewed) = (renewals + 1, Instant::now());
                }
                sleep(CHECK_INTERVAL).await;
            }
            release(ip).await;
        }
    }

    /// Takes and renews the Lease. A write gets as much time as the store allows.
    async fn compete(&self) {
        let warning = Warning::after(LEASE_DURATION);
        self.leases.wait_synced().await;
        loop {
            let step = self.claim().plan(Instant::now());
            let may_write = match step {
                Step::Write => true,
                Step::Challenge(at) => self.is_abandoned(at).await && self.claim().plan(at) == step,
                Step::Wait => false,
            };
            let started = Instant::now();
            if may_write {
                match self.write(true).await {
                    Ok(_) if warning.succeeded() => tracing::info!("wrote the virtual IP's Lease again"),
                    Ok(_) => {}
                    Err(error) => {
                        warn_failing!(warning, error = error.with_causes(), "failed to write the virtual IP's Lease");
                    }
                }
            }
            // Renewals must not keep a slow disk busy.
            sleep(started.elapsed().min(LEASE_DURATION / 2).max(RETRY_PERIOD)).await;
        }
    }

    /// Returns true, at `expiry` or later, if no API server is ready at the address.
    async fn is_abandoned(&self, expiry: Instant) -> bool {
        let client = self.client_of(format!("https://{}", self.address));
        let is_ready = async { api_servers::is_ready(&client.ok()?).await.then_some(()) };
        if let Ok(Some(())) = timeout(LEASE_DURATION / 2, is_ready).await {
            sleep(HOLD_INTERVAL).await;
            return false;
        }
        sleep_until(expiry).await;
        true
    }

    /// Returns false if the Lease has changed.
    async fn write(&self, is_held: bool) -> coracle_client::Result<bool> {
        let lease = self.claim().next(is_held, Timestamp::now());
        let is_new = lease.resource_version().is_empty();
        match if is_new { self.api.create(&lease).await } else { self.api.update(&lease).await } {
            Ok(stored) => self.claim().confirm(&stored, Instant::now()),
            Err(error) if error.is_conflict() || error.is_already_exists() || error.is_not_found() => {
                let stored = self.api.get_opt(LEASE).await?;
                self.claim().replace(stored.as_ref(), Instant::now());
                return Ok(false);
            }
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    /// While the holder cannot renew, its own API server may be cut off from etcd, and miss that another has taken over.
    async fn ask_peers(&self) {
        let path = format!("/apis/coordination.k8s.io/v1/namespaces/{NAMESPACE}/leases/{LEASE}?resourceVersion=0");
        loop {
            sleep(RETRY_PERIOD).await;
            if !self.claim().is_in_doubt(Instant::now()) {
                continue;
            }
            let mut responses = tokio::task::JoinSet::new();
            for url in blocking(|| api_servers::remembered(&self.data_dir)) {
                let (Ok(client), path) = (self.client_of(url), path.clone()) else { continue };
                let ask =
                    async move { Lease::from_slice(&timeout(PEER_TIME_MAX, client.get(&path)).await.ok()?.ok()?).ok() };
                Task::finite("virtual IP peer", ask).spawn_in(&mut responses);
            }
            while let Some(response) = responses.join_next().await {
                if let Ok(Some(lease)) = response {
                    self.claim().observe(&lease, Instant::now());
                }
            }
            sleep(HOLD_INTERVAL).await;
        }
    }

    fn client_of(&self, server: String) -> Result<Client> {
        let config = blocking(|| admin_config(&self.data_dir))?;
        Ok(Client::connect(ClientConfig { server, ..config }, "coracle")?)
    }

    async fn release_lease(&self) -> coracle_client::Result<()> {
        self.claim().lapse();
        // A renewal that was cancelled may have changed the Lease.
        while self.claim().is_holder() && !self.write(false).await? {}
        Ok(())
    }

    async fn wait_for_next_holder(&self) {
        loop {
            let is_taken = !self.claim().holder().is_empty();
            // Once more after a change, for the next holder's announcement.
            sleep(CHECK_INTERVAL * 2).await;
            if is_taken {
                return;
            }
        }
    }
}

async fn release(ip: IpAddr) {
    if let Err(error) = async { FloatingAddresses::new()?.release(ip).await }.await {
        tracing::warn!(error = error.chain(), "failed to remove the virtual IP; it expires within {LEASE_DURATION:?}");
    }
}

async fn interface(addresses: &FloatingAddresses, ip: IpAddr) -> Result<Interface> {
    ensure!(
        coracle_instance::is_global_unicast(&ip) && !addresses.is_assigned(ip).await?,
        "--virtual-ip {ip} is this machine's own address or a reserved one: choose an unused address of the control planes' subnet"
    );
    addresses.interface_for(ip).await?.with_context(|| {
        format!("--virtual-ip {ip} is in no subnet of this machine, or is its first or last address: all control planes must be in the address's subnet")
    })
}
