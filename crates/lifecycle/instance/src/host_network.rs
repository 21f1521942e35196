//! Checks a cluster against the host's network, and gathers what the planner needs for a new one.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;
use coracle_bootstrap::{Addon, ClusterSettings, DataDir};
use coracle_host_net::snapshot;
use coracle_network::Proto;
use coracle_network::overlay::Backend;
use coracle_plan_host::ranges::Taken;
use coracle_plan_host::{Family, address, mtu};
use ipnet::IpNet;
use tokio::time::{Instant, timeout_at};

use crate::HostNames;
use crate::cluster_network::ClusterNetwork;
use crate::host_address::NetworkEvents;

/// How long a new cluster waits for IPv4 on a host that has only IPv6, which is configured faster.
const IPV4_WAIT: Duration = Duration::from_secs(15);
/// The same while a DHCP client asks for a lease. It has sent its fifth request by then. Source: RFC 2131, section 4.1.
const IPV4_WAIT_FOR_DHCP: Duration = Duration::from_secs(65);
const DHCP_CLIENT_PORT: u16 = 68;

/// Returns the networks that a new range of the cluster in `data_dir` must leave alone.
#[coracle_tasks::boxed]
pub async fn taken(data_dir: &DataDir) -> Result<Taken> {
    let mut host = snapshot::take().await?;
    // A failed first start may have left it.
    let bridge = HostNames::of(&crate::instance_name(data_dir.root())).bridge;
    host.own_ranges.retain(|(_, link)| *link != bridge);

    let mut taken = Taken::of(&host);
    if let Some(real_host) = coracle_rootless::host_snapshot().await {
        taken.add(&real_host);
    }
    taken.reserve(crate::reservations::peer_cidrs(data_dir));
    Ok(taken)
}

/// Returns the IP families that a new cluster would get now.
#[coracle_tasks::boxed]
pub async fn present_families(is_joinable: bool) -> Result<&'static [Family]> {
    Ok(address::default_families(&snapshot::take().await?, is_joinable))
}

/// Like [`present_families`], but gives a late DHCP lease time to arrive. `announce` gets the length of that wait.
pub async fn settled_families(is_joinable: bool, announce: fn(Duration)) -> Result<&'static [Family]> {
    let events = NetworkEvents::subscribe()?;
    if present_families(is_joinable).await? == [Family::Ip] {
        return Ok(&[Family::Ip]);
    }

    let wait = if has_dhcp_client().await { IPV4_WAIT_FOR_DHCP } else { IPV4_WAIT };
    announce(wait);
    let deadline = Instant::now() + wait;
    while crate::host_address::detect_ip(true).await?.is_none() {
        if timeout_at(deadline, events.changed()).await.is_err() {
            break;
        }
    }
    present_families(is_joinable).await
}

/// A client without a lease has a packet socket for IPv4, or listens on its port.
async fn has_dhcp_client() -> bool {
    let packet_sockets = std::fs::read_to_string("/proc/thread-self/net/packet").unwrap_or_default();
    let sockets = coracle_host_net::listening_sockets(Proto::Udp).await.unwrap_or_default();
    packet_sockets.lines().any(|line| line.split_whitespace().nth(3) == Some("0800"))
        || sockets.iter().any(|socket| socket.port() == DHCP_CLIENT_PORT)
}

/// Returns a warning for each range of the cluster that holds something which the host needs.
#[coracle_tasks::boxed]
pub async fn range_warnings(settings: &ClusterSettings) -> Result<Vec<String>> {
    let network = ClusterNetwork::of(settings)?;
    let is_shared = settings.init.is_some() || settings.server.is_some();
    let mut pods = if is_shared { network.cluster_cidrs() } else { crate::Names::of(settings)?.pod_cidrs() };
    let mut services = network.service_cidrs();

    // The links and routes of another network plugin or proxy look like the host's own.
    if settings.begun && settings.network.backend.as_deref() == Some(Backend::Cni.name()) {
        pods.clear();
    }
    if settings.begun && !settings.runs(Addon::Proxy) {
        services.clear();
    }

    let mut taken = Taken::of(&snapshot::take().await?);
    if let Some(real_host) = coracle_rootless::host_snapshot().await {
        taken.add(&real_host);
    }
    let pod_flag = if is_shared { "--pod-network-cidr" } else { "--pod-cidr" };
    let ranges = pods.iter().map(|net| (pod_flag, net)).chain(services.iter().map(|net| ("--service-cidr", net)));
    let warning = |(flag, net): (&str, &IpNet)| {
        let need = taken.conflict(*net)?;
        Some(format!(
            "the cluster's {flag} {net} overlaps {need}, which may become unreachable: create the cluster with another range"
        ))
    };
    Ok(ranges.filter_map(warning).collect())
}

/// Fails if a node with these addresses cannot carry the cluster's pods to other nodes, for lack of MTU.
#[coracle_tasks::boxed]
pub async fn check_mtu(network: &ClusterNetwork, addresses: &[IpAddr]) -> Result<()> {
    let backend = network.overlay_config("")?.backend;
    let has_ipv6 = network.cluster_cidrs().iter().any(|cidr| cidr.addr().is_ipv6());
    let request = mtu::Request { underlay: &backend.underlay(addresses.iter().copied()), has_ipv6, fixed: None };
    match mtu::plan(&snapshot::take().await?, &request) {
        Some(mtu) => Ok(backend.check_mtu(addresses, &mtu)?),
        None => Ok(()),
    }
}
