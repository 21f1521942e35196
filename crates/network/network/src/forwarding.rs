//! The sysctls with which the host routes for a bridge.

use std::path::Path;

use coracle_host_net::HostNet;
use coracle_nft::Family;
use coracle_plan_host::address::links_with_ipv6;
use coracle_plan_host::{Link, LinkKind};

use crate::journal::Journal;
use crate::{Error, forward_policy};

/// Turns on forwarding for an existing bridge. Host-wide settings are journaled in `state_dir`, for [`crate::reset`].
/// With `drops`, a host that did not forward gets the [`forward_policy`].
pub async fn enable_forwarding(
    host: &dyn HostNet,
    bridge: &str,
    families: &[Family],
    state_dir: Option<&Path>,
    drops: bool,
) -> Result<(), Error> {
    enable_on_host(host, families, &mut Journal::open(state_dir).await?, drops).await?;
    // These belong to the bridge and vanish with it. `route_localnet` allows DNAT from 127.0.0.1 to a pod.
    for (name, value) in [("send_redirects", "0"), ("route_localnet", "1")] {
        host.set_sysctl(&format!("net/ipv4/conf/{bridge}/{name}"), value).await?;
    }
    // A pod's router advertisements must not reach the host's routing table. Without IPv6 the setting does not
    // exist.
    let key = format!("net/ipv6/conf/{bridge}/accept_ra");
    if host.sysctl(&key).await?.is_some_and(|value| value != "0") {
        host.set_sysctl(&key, "0").await?;
    }
    Ok(())
}

/// The host-wide part of [`enable_forwarding`].
pub(crate) async fn enable_on_host(
    host: &dyn HostNet,
    families: &[Family],
    journal: &mut Journal,
    drops: bool,
) -> Result<(), Error> {
    forward_policy::repair(host, journal).await?;
    for family in families {
        if host.sysctl(sysctl(*family)).await?.as_deref() != Some("1") {
            prepare(host, *family, journal).await?;
            forward_policy::prepare(host, *family, journal, drops).await?;
        }
        journal.set(host, sysctl(*family), "1").await?;
    }
    if families.contains(&Family::Ip6) {
        keep_own_sources(host, journal).await?;
    }
    // ICMP redirects would tell pods to bypass the gateway, and they use up the ICMP rate limit that "port
    // unreachable" needs. They are sent if either `all` or the interface enables them; other interfaces keep their
    // own setting.
    journal.set(host, "net/ipv4/conf/all/send_redirects", "0").await
}

/// While a link's IPv6 addresses are deprecated, the kernel would send from those of our bridge, to which no reply comes.
/// Source: RFC 6724, section 5, rule 3.
pub(crate) async fn keep_own_sources(host: &dyn HostNet, journal: &mut Journal) -> Result<(), Error> {
    for link in links_with_ipv6(&host.snapshot().await?) {
        let key = format!("net/ipv6/conf/{link}/use_oif_addrs_only");
        // The link may be gone by now.
        if host.sysctl(&key).await?.is_some() {
            journal.set(host, &key, "1").await?;
        }
    }
    Ok(())
}

/// The sysctl that enables forwarding for the family.
pub(crate) fn sysctl(family: Family) -> &'static str {
    match family {
        Family::Ip => "net/ipv4/ip_forward",
        Family::Ip6 => "net/ipv6/conf/all/forwarding",
    }
}

/// The sysctl with which one link forwards although the host as a whole does not.
pub(crate) fn sysctl_of_link(family: Family, link: &str) -> String {
    match family {
        Family::Ip => format!("net/ipv4/conf/{link}/forwarding"),
        Family::Ip6 => format!("net/ipv6/conf/{link}/force_forwarding"),
    }
}

/// Returns whether a host that keeps forwarding must keep our value of this sysctl.
pub(crate) fn depends_on(key: &str) -> bool {
    [Family::Ip, Family::Ip6].map(sysctl).contains(&key) || key.ends_with("/accept_ra")
}

/// Returns the step in which a sysctl is restored. A family's switch overwrites the settings of all links, and turning on a
/// link's IPv6 forwarding deletes the advertised default routes of the links whose `accept_ra` is not 2.
pub(crate) fn restore_step(key: &str) -> u8 {
    if [Family::Ip, Family::Ip6].map(sysctl).contains(&key) {
        0
    } else if key.ends_with("forwarding") {
        1
    } else {
        2
    }
}

/// Deals with the side effects of turning forwarding on. Source: the kernel's `ip-sysctl.rst`.
async fn prepare(host: &dyn HostNet, family: Family, journal: &mut Journal) -> Result<(), Error> {
    let links = host.snapshot().await?.links;
    remember_forwarding_links(host, family, &links, journal).await?;
    if family == Family::Ip {
        // The kernel overwrites it whenever `ip_forward` changes.
        return journal.remember(host, "net/ipv4/conf/all/accept_redirects").await;
    }
    // A forwarding host ignores router advertisements, and loses its default route, unless `accept_ra` is 2.
    // `default` is for the links that appear later.
    for link in
        links.iter().filter(|link| link.kind != LinkKind::Loopback).map(|it| it.name.as_str()).chain(["default"])
    {
        let key = format!("net/ipv6/conf/{link}/accept_ra");
        if host.sysctl(&key).await?.as_deref() == Some("1") {
            journal.set(host, &key, "2").await?;
        }
    }
    Ok(())
}

/// A link can forward although the host as a whole does not. Turning the family's switch off again ends that.
async fn remember_forwarding_links(
    host: &dyn HostNet,
    family: Family,
    links: &[Link],
    journal: &mut Journal,
) -> Result<(), Error> {
    let (dir, settings) = if family == Family::Ip {
        ("ipv4", &["forwarding"][..])
    } else {
        ("ipv6", &["forwarding", "force_forwarding"][..])
    };
    for link in links.iter().map(|link| link.name.as_str()).chain(["default"]) {
        for setting in settings {
            let key = format!("net/{dir}/conf/{link}/{setting}");
            if host.sysctl(&key).await?.is_some_and(|value| value != "0") {
                journal.remember(host, &key).await?;
            }
        }
    }
    Ok(())
}
