//! Reads the host's network for `coracle_plan_host`, and leaves out what Coracle has added to it. It needs no privileges.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;

use coracle_plan_host::{self as plan, Action, Host, LinkKind, MAIN_TABLE, is_global_unicast};
use coracle_resolve::ResolvConf;
use nix::libc;
use nix::sys::socket::SockProtocol;

use crate::error::Context as _;
use crate::kernel::peer_routes;
use crate::netlink::route::{Address, Link, NextHop};
use crate::netlink::{Route, Socket};
use crate::{Result, bridges, floating};

/// The second has the servers behind systemd-resolved's stub.
const RESOLV_CONFS: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

/// Returns a snapshot of the calling thread's network namespace.
pub async fn take() -> Result<Host> {
    take_through(open_socket()?).await
}

/// Returns a socket for [`take_through`], which shows this network namespace to a process in another.
pub fn open_socket() -> Result<OwnedFd> {
    let socket = Socket::open(SockProtocol::NetlinkRoute).and_then(|socket| socket.as_fd().try_clone_to_owned());
    socket.context(|| "open a route netlink socket".to_owned())
}

/// Returns a snapshot of the network namespace in which [`open_socket`] has made the socket.
#[coracle_tasks::boxed]
pub async fn take_through(socket: OwnedFd) -> Result<Host> {
    read(&Route::adopt(socket).context(|| "use a route netlink socket".to_owned())?).await
}

pub(crate) async fn read(route: &Route) -> Result<Host> {
    let what = || "read the host's network".to_owned();
    let links = route.links().await.context(what)?;
    let addresses = route.addresses().await.context(what)?;
    let hops = route.next_hops().await.context(what)?;
    let neighbors = route.all_neighbors().await.context(what)?;

    let names: BTreeMap<u32, &str> = links.iter().map(|link| (link.index, link.name.as_str())).collect();
    let name = |index: u32| names.get(&index).copied().unwrap_or_default().to_owned();
    let own = own_links(&links, &addresses, &hops);
    let mut host = Host { rules: route.rules().await.context(what)?, name_servers: name_servers(), ..Host::default() };
    host.links.extend(links.iter().filter(|link| !own.contains(&link.index)).map(describe));

    for address in addresses.iter().filter(|it| !own.contains(&it.link) && !floating::is_floating(it)) {
        let has = |flag| address.flags & flag != 0;
        host.addresses.push(plan::Address {
            // For IPv4, the same bit marks a secondary address.
            is_temporary: address.net.addr().is_ipv6() && has(libc::IFA_F_TEMPORARY),
            is_deprecated: has(libc::IFA_F_DEPRECATED),
            is_tentative: has(libc::IFA_F_TENTATIVE | libc::IFA_F_DADFAILED),
            ..plan::Address::new(address.net, &name(address.link))
        });
    }

    for NextHop { route, link, protocol } in hops {
        if !own.contains(&link) && protocol != peer_routes::PROTOCOL {
            host.routes.push(plan::Route { link: name(link), ..route });
        } else if route.table == MAIN_TABLE && is_global_unicast(&route.net.addr()) {
            host.own_ranges.push((route.net, name(link)));
        }
    }

    let known = neighbors.iter().filter(|it| it.mac.is_some() && !own.contains(&it.link) && is_global_unicast(&it.ip));
    host.neighbors.extend(known.map(|it| plan::Neighbor { ip: it.ip, is_noarp: it.is_noarp }));
    Ok(host)
}

/// Returns the indexes of Coracle's bridges, and of their ports and tunnels. A user can name a bridge of the engine, and an
/// administrator may name a link `corp0`, so a bridge is known by its MAC address.
fn own_links(links: &[Link], addresses: &[Address], hops: &[NextHop]) -> BTreeSet<u32> {
    let is_own_bridge = |link: &&Link| {
        let mut ips = addresses.iter().filter(|it| it.link == link.index).map(|it| it.net.addr());
        // In an ordinary user's namespaces, a bridge stands in for a missing uplink.
        let is_uplink = |hop: &NextHop| {
            hop.link == link.index && hop.route.net.prefix_len() == 0 && hop.route.action == Action::Send
        };
        link.kind == "bridge"
            && (link.mac == Some(bridges::mac(None)) || ips.any(|ip| link.mac == Some(bridges::mac(Some(ip)))))
            && !hops.iter().any(is_uplink)
    };

    let mut own = BTreeSet::new();
    for bridge in links.iter().filter(is_own_bridge) {
        let tunnels = bridges::tunnel_names(&bridge.name);
        let attached = links.iter().filter(|link| link.master == Some(bridge.index) || tunnels.contains(&link.name));
        own.extend(attached.chain([bridge]).map(|link| link.index));
    }
    own
}

fn describe(link: &Link) -> plan::Link {
    let has = |flag: i32| link.flags & flag.cast_unsigned() != 0;
    let kind = if has(libc::IFF_LOOPBACK) {
        LinkKind::Loopback
    } else if has(libc::IFF_POINTOPOINT) || link.mac.is_none() && !has(libc::IFF_BROADCAST) {
        LinkKind::PointToPoint
    } else if link.kind == "bridge" {
        LinkKind::Bridge
    } else {
        LinkKind::Ethernet
    };
    let is_internal = bridges::is_internal(&link.name);
    let lacks_carrier = !has(libc::IFF_LOWER_UP);
    plan::Link { name: link.name.clone(), kind, mtu: link.mtu, is_up: link.is_up, lacks_carrier, is_internal }
}

fn name_servers() -> Vec<IpAddr> {
    let files = RESOLV_CONFS.iter().filter_map(|path| ResolvConf::read(Path::new(path)).ok());
    files.flat_map(|file| file.nameservers).map(|server| server.address.ip()).collect()
}
