//! The bridges of networks, with their rules and the host's sysctls. The default bridge is set up as that of pods.

use std::path::Path;
use std::sync::Arc;

use coracle_host::{Context as _, fs as host_fs};
use coracle_host_net::{BridgeSpec, DeviceRoute, FirewallFinding, HostAccess, HostNet as _, Kernel};
use coracle_network::table_without_pods;
use coracle_nft::{Change, Family, Parts};
use coracle_plan_host::mtu;
use coracle_plan_host::ranges::Taken;
use ipnet::IpNet;

use super::lease::Pool;
use super::{Network, Subnet, rules, stale, subnets};
use crate::names::HostNames;
use crate::{Engine, Error, Result};

/// Shared with clusters: the last one to be reset restores the sysctls.
pub(super) const STATE_DIR: &str = "/run/coracle-network";
/// Exists on a host where Calico has run, also before it starts after a reboot.
const CALICO_DIR: &str = "/var/lib/calico";
/// The prefix of a node's own link under `--network cni`, which exists before the plugin is installed.
const CNI_NODE_LINK: &str = "cnidns";

/// Completes the subnets of a new network, saves it, and creates its bridge. The default pool must be locked.
pub(super) fn create(
    engine: &Engine,
    network: &mut Network,
    others: &[Network],
    save: impl FnOnce(&Network) -> Result<()> + Send,
) -> Result<()> {
    let names = &engine.names;
    with_host_kernel(async |host| {
        // The subnet of a macvlan network is usually the host's own.
        let routes = if network.config.macvlan && network.has_own_subnet { Vec::new() } else { host.routes().await? };
        subnets::complete(network, others, &routes, &taken(&host, others).await?)?;
        let pool = Pool::of(names, network);
        let _lock = pool.lock()?;
        let created = match save(network) {
            Ok(()) => ensure(engine, &host, network).await.map(drop),
            failed => failed,
        };
        if created.is_err() {
            // The first error is the one to report.
            delete(&host, &pool).await.ok();
            host_fs::remove_all(&pool.dir()).ok();
        }
        created
    })
}

/// Deletes the bridge of a user-defined network unless a container runs on it, and then calls `forget`.
pub(super) fn remove(names: &HostNames, network: &Network, forget: impl FnOnce() -> Result<()>) -> Result<()> {
    let pool = Pool::of(names, network);
    let _lock = pool.lock()?;
    let holders = pool.holders(|address, _| address.is_ipv4());
    let users: Vec<_> = holders.into_iter().filter_map(|(_, holder)| holder.names.into_iter().next()).collect();
    if !users.is_empty() {
        let name = &network.config.name;
        return Err(Error::Forbidden(format!("network {name} has active endpoints: {}", users.join(", "))));
    }
    with_host_kernel(async |host| {
        pool.release_abandoned(&host).await?;
        delete(&host, &pool).await
    })?;
    forget()?;
    Ok(host_fs::remove_all(&pool.dir())?)
}

async fn delete(host: &Kernel, pool: &Pool) -> Result<()> {
    host.withdraw(&pool.bridge()).await?;
    for family in [Family::Ip, Family::Ip6] {
        if host.has_table(family, &pool.table()).await? {
            host.apply(family, &pool.table(), &[Change::DeleteTable]).await?;
        }
    }
    host.delete_link(&pool.bridge()).await?;
    Ok(host_fs::remove_all(&pool.bridge_claim())?)
}

/// Creates or repairs the bridge of a user-defined network, whose pool is locked. Returns the firewalls that may block it.
pub(super) async fn ensure(engine: &Engine, host: &Kernel, network: &Network) -> Result<Vec<FirewallFinding>> {
    let names = &engine.names;
    let pool = Pool::of(names, network);
    let name = &network.config.name;
    if let Some((parent, _)) = network.config.macvlan_link() {
        let missing = || {
            Error::Invalid(format!("the parent of the network {name} does not exist: create the interface {parent}"))
        };
        return host.has_interface(parent).await?.then(Vec::new).ok_or_else(missing);
    }
    if let Some(bridge) = network.config.bridge_name().filter(|_| !pool.bridge_claim().exists()) {
        if host.has_interface(bridge).await? {
            return Err(Error::Forbidden(format!(
                "the host has an interface {bridge}: choose another name for the bridge"
            )));
        }
        host_fs::replace(&pool.bridge_claim(), bridge.as_bytes(), false)?;
    }

    let mut routes = host.routes().await?;
    let bridge = choose_name(host, &pool, &routes).await?;
    let exists = routes.iter().any(|route| route.device == bridge);
    routes.retain(|_| !exists);
    let mut addresses = Vec::new();
    let mut families = Vec::new();
    for subnet in &network.config.subnets {
        if let Some(other) = subnets::conflict(subnet.net, &[], &routes) {
            return Err(Error::Conflict(format!("the network {name} overlaps {other}: remove it and create it again")));
        }
        // The rules come first, so that the network is never open.
        let family = Family::of(subnet.net.addr());
        restore_table(host, family, &pool.table(), &rules::table(network, subnet.net, &bridge, &names.bridge)).await?;
        addresses.push(IpNet::new_assert(subnet.gateway_address(), subnet.net.prefix_len()));
        families.push(family);
    }
    host.ensure_bridge(&BridgeSpec { name: bridge.clone(), addresses, mtu: mtu(host, network).await? }).await?;
    let drops = !engine.forwards_between_links();
    let forwarding =
        coracle_network::enable_forwarding(host, &bridge, &families, Some(Path::new(STATE_DIR)), drops).await;
    forwarding.map_err(|error| failed(&bridge, &error))?;
    // Nothing marks the packets of containers, so the firewall alone decides what they reach on the host.
    let admitted = host.admit(&bridge, HostAccess::Marked).await?;
    host.apply_docker_user(&bridge).await?;
    Ok(admitted.unhandled)
}

/// Creates or repairs the default bridge, whose pool is locked, and returns its subnet.
pub(super) async fn ensure_default(engine: &Engine, host: &Arc<Kernel>) -> Result<Subnet> {
    let names = &engine.names;
    let routes = host.routes().await?;
    let bridge = choose_name(host, &Pool::of_default(names), &routes).await?;
    let subnet = default_subnet(engine, host, &routes).await?.ok_or_else(|| {
        Error::Conflict(
            "the host needs all default subnets: use --network host or none, or a network with --subnet".to_owned(),
        )
    })?;
    restore_table(host, Family::Ip, &guard_table(names), &rules::default_guard(&bridge)).await?;
    let config = coracle_network::Config {
        pod_cidrs: vec![subnet.net],
        drops_forwarded: !engine.forwards_between_links(),
        ..network_config(&Pool::of_default(names))
    };
    // The start keeps a table that exists, even an empty one.
    if host.has_table(Family::Ip, &config.table).await? {
        restore_table(host, Family::Ip, &config.table, &table_without_pods(&bridge, subnet.net)).await?;
    }
    coracle_network::Network::start(config, host.clone()).await.map_err(|error| failed(&bridge, &error))?;
    host.apply_docker_user(&bridge).await?;
    Ok(subnet)
}

/// Returns whether rules of the network's subnet `net` were deleted or flushed.
pub(super) async fn lacks_rules(names: &HostNames, host: &Kernel, network: &Network, net: IpNet) -> Result<bool> {
    let pool = Pool::of(names, network);
    let bridge = pool.bridge();
    let family = Family::of(net.addr());
    if !network.is_predefined() {
        return Ok(host
            .lacks_rules(family, &pool.table(), &rules::table(network, net, &bridge, &names.bridge))
            .await?);
    }

    let lacks_guard = host.lacks_rules(family, &guard_table(names), &rules::default_guard(&bridge)).await?;
    Ok(lacks_guard || host.lacks_rules(family, &pool.table(), &table_without_pods(&bridge, net)).await?)
}

async fn restore_table(host: &Kernel, family: Family, name: &str, parts: &Parts) -> Result<()> {
    if host.lacks_rules(family, name, parts).await? {
        replace_table(host, family, name, parts).await?;
    }
    Ok(())
}

/// Returns the name of the bridge of a locked pool. Calico takes the node's address from the newest link, unless that is
/// named like a bridge of Docker. Hosts without a CNI plugin keep the usual name, which their firewalls may refer to.
async fn choose_name(host: &Kernel, pool: &Pool, routes: &[DeviceRoute]) -> Result<String> {
    let current = pool.bridge();
    let has_plugin =
        Path::new(CALICO_DIR).exists() || routes.iter().any(|route| route.device.starts_with(CNI_NODE_LINK));
    if !has_plugin || pool.bridge_claim().exists() || host.has_interface(&current).await? {
        return Ok(current);
    }

    // The rules of a bridge that was deleted by hand still have its name.
    for family in [Family::Ip, Family::Ip6] {
        if host.tables(family).await?.iter().any(|table| pool.owns_table(table)) {
            return Ok(current);
        }
    }

    let name = pool.docker_style_bridge();
    host_fs::replace(&pool.bridge_claim(), name.as_bytes(), false)?;
    Ok(name)
}

/// Returns the subnet that the default bridge has or would get, if there is one.
pub(super) fn default_subnets(engine: &Engine) -> Result<Vec<Subnet>> {
    with_host_kernel(async |host| Ok(Vec::from_iter(default_subnet(engine, &host, &host.routes().await?).await?)))
}

async fn default_subnet(engine: &Engine, host: &Kernel, routes: &[DeviceRoute]) -> Result<Option<Subnet>> {
    match subnets::of_default_bridge(&engine.names, routes) {
        Some(subnet) => Ok(Some(subnet)),
        None => Ok(taken(host, &engine.networks()?).await?.engine_default_subnet(engine.names.hash).map(Subnet::new)),
    }
}

/// Returns what a new subnet must leave alone.
async fn taken(host: &Kernel, networks: &[Network]) -> Result<Taken> {
    let mut taken = Taken::of(&host.snapshot().await?);
    if let Some(real_host) = coracle_rootless::host_snapshot().await {
        taken.add(&real_host);
    }
    taken.reserve(networks.iter().flat_map(|network| &network.config.subnets).map(|subnet| subnet.net));
    Ok(taken)
}

pub(super) async fn mtu(host: &Kernel, network: &Network) -> Result<u32> {
    let request = mtu::Request { underlay: &[], has_ipv6: network.config.ipv6, fixed: network.config.mtu() };
    Ok(mtu::plan(&host.snapshot().await?, &request).unwrap_or_default().pods)
}

pub(super) async fn replace_table(host: &Kernel, family: Family, name: &str, parts: &Parts) -> Result<()> {
    let mut changes = vec![Change::ReplaceTable];
    changes.extend(parts.changes_from_empty());
    Ok(host.apply(family, name, &changes).await?)
}

pub(super) fn guard_table(names: &HostNames) -> String {
    format!("{}-guard", names.instance)
}

fn failed(bridge: &str, error: &coracle_network::Error) -> Error {
    Error::Failed(format!("set up the bridge {bridge}: {}", with_causes(error)))
}

pub(super) fn with_causes(error: &coracle_network::Error) -> String {
    let causes = std::iter::successors(Some(error as &dyn std::error::Error), |cause| cause.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

fn network_config(pool: &Pool) -> coracle_network::Config {
    let bridge = pool.bridge();
    let table = pool.table();
    let state_dir = Some(STATE_DIR.into());
    let open_to_pods = coracle_network::OpenToPods::MarkedElsewhere;
    coracle_network::Config { bridge, table, state_dir, open_to_pods, ..coracle_network::Config::default() }
}

/// Removes the links and rules of containers whose monitor was killed.
pub(crate) fn release_abandoned(names: &HostNames) -> Result<()> {
    with_host_kernel(async |host| {
        for pool in Pool::user_defined(names)?.into_iter().chain([Pool::of_default(names)]) {
            match pool.release_abandoned(&host).await {
                // The network was removed meanwhile.
                Err(Error::Host(error)) if error.is_not_found() => {}
                other => other?,
            }
        }
        Ok(())
    })
}

/// Removes the bridges, links and tables. Returns what could not be removed.
pub(crate) async fn reset(names: &HostNames) -> Result<Vec<String>> {
    let host = Kernel::new()?;
    let mut leftovers = Vec::new();
    let mut tables = stale::list(names, &host).await?;
    // These go with their bridges.
    for pool in Pool::user_defined(names)? {
        tables.retain(|(_, table)| !pool.owns_table(table));
    }
    if host.has_table(Family::Ip, &guard_table(names)).await? {
        tables.insert((Family::Ip, guard_table(names)));
    }
    for (family, table) in tables {
        host.apply(family, &table, &[Change::DeleteTable]).await?;
    }
    for pool in Pool::user_defined(names)?.into_iter().chain([Pool::of_default(names)]) {
        leftovers.extend(coracle_network::reset(&network_config(&pool), &host).await);
    }
    Ok(leftovers.into_iter().map(|leftover| format!("{}: {}", leftover.what, leftover.reason)).collect())
}

/// Runs netlink requests on a runtime that exists only meanwhile, which keeps an idle monitor small.
pub(super) fn with_kernel<T>(work: impl AsyncFnOnce(Arc<Kernel>) -> Result<T>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.context(|| "start an async runtime".to_owned())?;
    runtime.block_on(async { work(Arc::new(Kernel::new()?)).await })
}

/// Like [`with_kernel`], for commands. Those of an ordinary user are outside the network namespace that has the bridges.
pub(super) fn with_host_kernel<T: Send>(work: impl AsyncFnOnce(Arc<Kernel>) -> Result<T> + Send) -> Result<T> {
    match coracle_rootless::netns() {
        Some(netns) => coracle_host::netns::run_in(netns, || with_kernel(work))?,
        None => with_kernel(work),
    }
}
