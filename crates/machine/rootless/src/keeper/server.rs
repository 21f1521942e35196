//! The keeper at work: it answers commands, keeps the relays and pasta running, and ends when it is alone.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use coracle_host::process::{self, Namespace};
use coracle_host::{netns, unix};
use coracle_resolve::ResolvConf;
use coracle_tasks::Task;
use rustix::io::Errno;
use tokio::io::unix::AsyncFd;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use super::uplink::Uplink;
use super::{Record, mounts, processes};
use crate::forward::{host_port, unprivileged_start};
use crate::protocol::{NAMESPACES, Request, Response};
use crate::relay::{Relay, Side};
use crate::state::{NETNS, StateDir};
use crate::{Forward, Protocol};

/// How long the keeper waits for the next command before it checks whether it is alone. The wait then doubles.
const CHECK_DELAY_MIN: Duration = Duration::from_secs(3);
const CHECK_DELAY_MAX: Duration = Duration::from_secs(48);
/// `reset` has just killed processes, which take a moment to end.
const LEAVE_CHECKS: u32 = 10;
const LEAVE_CHECK_INTERVAL: Duration = Duration::from_millis(30);
/// A relay that was just dropped closes its port within this time.
const RELEASE_TIME: Duration = Duration::from_millis(5);
const ERROR_DELAY: Duration = Duration::from_millis(100);

struct Keeper {
    state: StateDir,
    record: Record,
    uplink: Uplink,
    published: BTreeMap<PathBuf, BTreeMap<Forward, Relay>>,
    /// The host's name servers on loopback, such as systemd-resolved, at the same addresses inside.
    name_servers: BTreeMap<Forward, Relay>,
    /// The number of open connections.
    clients: usize,
}

pub(super) async fn serve(listener: OwnedFd, state: StateDir, record: Record) -> Result<()> {
    let (published, name_servers) = Default::default();
    let keeper = Keeper { state, record, uplink: Uplink::default(), published, name_servers, clients: 0 };
    let keeper = Arc::new(Mutex::new(keeper));
    let listener = register(listener)?;
    let mut children = signal(SignalKind::child())?;
    let mut connections = JoinSet::new();
    let mut delay = CHECK_DELAY_MIN;
    // The keeper has nobody to tell of a failure. The next command that needs the network tries again and gets the error.
    loop {
        tokio::select! {
            ready = listener.readable() => match unix::accept(listener.get_ref()) {
                Ok(Some(connection)) => {
                    Task::request("command", serve_client(keeper.clone(), connection)).spawn_in(&mut connections);
                }
                Ok(None) => ready?.clear_ready(),
                Err(_) => tokio::time::sleep(ERROR_DELAY).await,
            },
            Some(_) = connections.join_next() => delay = CHECK_DELAY_MIN,
            _ = children.recv() => drop(keeper.lock().await.uplink.check().await),
            () = tokio::time::sleep(delay) => {
                delay = CHECK_DELAY_MAX.min(delay * 2);
                let mut keeper = keeper.lock().await;
                keeper.end_if_alone(None);
                let _ = mounts::follow_run(&keeper.state);
                if keeper.uplink.lack.is_some() || keeper.uplink.group().is_some() {
                    let _ = keeper.connect().await;
                }
            }
        }
    }
}

fn register(socket: OwnedFd) -> std::io::Result<AsyncFd<OwnedFd>> {
    // The descriptor is owned, so the unsafe `register` would guarantee nothing more.
    #[allow(deprecated)]
    AsyncFd::new(socket)
}

async fn serve_client(keeper: Arc<Mutex<Keeper>>, connection: OwnedFd) {
    // The directory's mode admits only the user. This also keeps out the other users of a pod that mounts it.
    let peer = rustix::net::sockopt::socket_peercred(&connection).ok().filter(|peer| peer.uid.is_root());
    let (Some(peer), Ok(connection)) = (peer, register(connection)) else { return };
    keeper.lock().await.clients += 1;
    let mut held = None;
    while let Some(bytes) = receive(&connection).await {
        let mut descriptors = Vec::new();
        let response = match coracle_json::from_slice(&bytes) {
            Ok(Request::Join { network }) => {
                let joined = keeper.lock().await.join(network, &mut descriptors).await;
                joined.unwrap_or_else(|error| Response::Failed(format!("{error:#}")))
            }
            Ok(Request::Hold(forward)) => {
                Response::Bound(vec![bind(forward).await.map(|relay| held.insert(relay).address)])
            }
            Ok(Request::Publish { owner, forwards }) => {
                Response::Bound(keeper.lock().await.publish(owner, &forwards).await)
            }
            Ok(Request::Connect { host, port, limit }) => {
                pass(crate::host::connect(&host, port, limit).await, &mut descriptors)
            }
            Ok(Request::Inspect) => {
                pass(coracle_host_net::snapshot::open_socket().map_err(Into::into), &mut descriptors)
            }
            Ok(Request::Leave) => {
                for _ in 0..LEAVE_CHECKS {
                    keeper.lock().await.end_if_alone(Some(peer.pid.as_raw_nonzero().get()));
                    tokio::time::sleep(LEAVE_CHECK_INTERVAL).await;
                }
                Response::Staying
            }
            Err(_) => {
                Response::Failed("the namespaces were created by an earlier release: stop all that runs in them".into())
            }
        };
        let descriptors: Vec<_> = descriptors.iter().map(OwnedFd::as_fd).collect();
        if !coracle_json::to_vec(&response)
            .is_ok_and(|bytes| unix::send(connection.get_ref(), &bytes, &descriptors).is_ok())
        {
            break;
        }
    }
    drop(held);
    keeper.lock().await.clients -= 1;
}

fn pass(socket: Result<OwnedFd>, descriptors: &mut Vec<OwnedFd>) -> Response {
    match socket {
        Ok(socket) => {
            descriptors.push(socket);
            Response::Connected
        }
        Err(error) => Response::Failed(error.to_string()),
    }
}

/// Returns `None` at the end of the connection.
async fn receive(connection: &AsyncFd<OwnedFd>) -> Option<Vec<u8>> {
    loop {
        let mut ready = connection.readable().await.ok()?;
        match unix::receive(connection.get_ref()) {
            Err(error) if error.errno() == Errno::AGAIN.raw_os_error() => ready.clear_ready(),
            received => return Some(received.ok()??.bytes),
        }
    }
}

impl Keeper {
    async fn join(&mut self, network: bool, descriptors: &mut Vec<OwnedFd>) -> Result<Response> {
        // A path that is still missing fails the command that names it.
        let _ = mounts::follow_run(&self.state);
        if network {
            self.connect().await?;
        }
        for kind in NAMESPACES {
            descriptors.push(match kind {
                Namespace::Network => netns::open(Path::new(NETNS))?,
                _ => process::namespace_of(std::process::id().cast_signed(), kind)?,
            });
        }
        let has_mounted_cgroups = Path::new(coracle_host::rootless::CGROUP_NAMESPACE).exists();
        let lacks = self.record.single_id.iter().chain(&self.uplink.lack).cloned().collect();
        Ok(Response::Joined { cgroup: self.record.cgroup.clone(), lacks, has_mounted_cgroups })
    }

    /// Brings the link up, and follows the host's address and resolver configuration.
    async fn connect(&mut self) -> Result<()> {
        let servers = ResolvConf::read(Path::new("/etc/resolv.conf")).unwrap_or_default().nameservers;
        let local = servers.into_iter().map(|server| server.address).filter(|address| address.ip().is_loopback());
        let both = |at| [Protocol::Udp, Protocol::Tcp].map(|protocol| Forward { protocol, listen: at, target: at });
        let wanted: Vec<Forward> = local.flat_map(both).collect();
        self.name_servers.retain(|forward, _| wanted.contains(forward));
        for forward in wanted {
            // It fails if the relay exists, or if a pod on the host network serves there.
            if let Ok(relay) = Relay::start(forward, Side::Inside) {
                self.name_servers.insert(forward, relay);
            }
        }
        crate::host::record_address()?;
        self.uplink.connect().await
    }

    async fn publish(&mut self, owner: PathBuf, forwards: &[Forward]) -> Vec<Result<SocketAddr, String>> {
        self.drop_orphans();
        let relays = self.published.entry(owner).or_default();
        relays.retain(|forward, _| forwards.contains(forward));
        let mut results = Vec::new();
        let first_port = unprivileged_start();
        for forward in forwards {
            let listen = SocketAddr::new(forward.listen.ip(), host_port(forward.listen.port(), first_port));
            let relay = match relays.remove(forward) {
                Some(relay) => Ok(relay),
                None => bind(Forward { listen, ..*forward }).await,
            };
            results.push(relay.map(|relay| relays.entry(*forward).or_insert(relay).address));
        }
        results
    }

    /// Closes the ports of clusters that were reset.
    fn drop_orphans(&mut self) {
        self.published.retain(|owner, _| owner.parent().is_some_and(Path::exists));
    }

    /// Ends the process if no other is in the namespaces, apart from pasta and a client that is `leaving`.
    fn end_if_alone(&mut self, leaving: Option<i32>) {
        self.drop_orphans();
        let is_alone =
            self.clients == usize::from(leaving.is_some()) && !processes::has_others(leaving, self.uplink.group());
        if is_alone && self.state.remove() {
            self.uplink.stop();
            process::exit_now(0);
        }
    }
}

/// Starts a relay from the host. The error is for the user.
async fn bind(forward: Forward) -> Result<Relay, String> {
    let mut started = Relay::start(forward, Side::Own);
    if started.as_ref().is_err_and(|error| error.kind() == ErrorKind::AddrInUse) {
        tokio::time::sleep(RELEASE_TIME).await;
        started = Relay::start(forward, Side::Own);
    }
    let address = forward.listen;
    let port = forward.listen.port();
    started.map_err(|error| match error.kind() {
        ErrorKind::AddrInUse if error.raw_os_error().is_some() => format!("{address}: address already in use"),
        ErrorKind::AddrNotAvailable => format!("{address}: the host has no such address"),
        ErrorKind::PermissionDenied => format!(
            "{address}: only root may bind this port; choose one from {} on, or run \
             `sudo sysctl net.ipv4.ip_unprivileged_port_start={port}`",
            unprivileged_start()
        ),
        _ => format!("{address}: {error}"),
    })
}
