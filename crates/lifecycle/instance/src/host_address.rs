//! Follows the addresses that the Node publishes, and detects when the host's network changes.

use std::net::{IpAddr, UdpSocket};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use coracle_bootstrap::DataDir;
use coracle_host_net::snapshot;
use coracle_plan_host::Family;
use coracle_plan_host::address::{self, Choice, History};
use coracle_tasks::warn_limited;
use ipnet::IpNet;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use serde::{Deserialize, Serialize};
use tokio::io::unix::AsyncFd;

/// `RTMGRP_LINK`, `RTMGRP_IPV4_IFADDR`, `RTMGRP_IPV4_ROUTE`, `RTMGRP_IPV6_IFADDR` and `RTMGRP_IPV6_ROUTE`.
/// Source: `linux/rtnetlink.h`.
const NETLINK_GROUPS: u32 = 0x1 | 0x10 | 0x40 | 0x100 | 0x400;
/// An address change comes in several steps; they are handled together.
const DEBOUNCE: Duration = Duration::from_millis(300);
const RECORD_VERSION: u32 = 1;

/// Chooses a node's addresses, and remembers its choices.
#[derive(Debug, Clone)]
pub struct AddressChooser {
    /// The addresses of `--node-ip`, which leave nothing to choose.
    fixed: Vec<IpAddr>,
    /// The primary one first.
    families: Vec<Family>,
    route_target: Option<IpAddr>,
    history: History,
    /// The contents of the file.
    saved: Option<Record>,
}

/// The file `node/addresses.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    version: u32,
    /// The choices hold only for this target.
    route_target: Option<IpAddr>,
    /// Each address, and the name of its link.
    choices: Vec<(IpAddr, String)>,
}

impl AddressChooser {
    /// Takes `--node-ip`, or else chooses an address in the family of each of the cluster's `cidrs`. The route to
    /// `route_target` decides instead of the default route, which often leads through a NAT that other nodes cannot pass.
    #[must_use]
    pub fn new(flag: &[IpAddr], cidrs: &[IpNet], route_target: Option<IpAddr>) -> Self {
        let mut families: Vec<Family> = cidrs.iter().map(|cidr| Family::of(cidr.addr())).collect();
        let mut fixed = flag.to_vec();
        if let [any] = *flag
            && any.is_unspecified()
        {
            fixed.clear();
            let both = if any.is_ipv4() { [Family::Ip, Family::Ip6] } else { [Family::Ip6, Family::Ip] };
            families = both.into_iter().take(cidrs.len().max(1)).collect();
        }
        Self { fixed, families, route_target, history: History::default(), saved: None }
    }

    /// Continues with the choices of the node's last run. An earlier release has recorded them only in the kubelet's
    /// serving certificate, whose addresses are `certified`.
    #[must_use]
    pub fn resume(mut self, data_dir: &DataDir, certified: &[IpAddr]) -> Self {
        let record =
            std::fs::read(path(data_dir)).ok().and_then(|bytes| coracle_json::from_slice::<Record>(&bytes).ok());
        self.saved = record.filter(|record| record.version == RECORD_VERSION);

        let first_of = |family: &Family| {
            let ip = certified.iter().find(|ip| Family::of(**ip) == *family && crate::is_global_unicast(ip))?;
            Some((*ip, String::new()))
        };
        let choices = match &self.saved {
            _ if !self.fixed.is_empty() => Vec::new(),
            Some(record) if record.route_target == self.route_target => record.choices.clone(),
            Some(_) => Vec::new(),
            None => self.families.iter().filter_map(first_of).collect(),
        };
        self.history = History(choices.into_iter().map(|(ip, link)| Choice { ip, link }).collect());
        self
    }

    /// Looks at the host. Returns `None` if it has no address of the primary family.
    #[coracle_tasks::boxed]
    pub async fn choose(&mut self) -> Result<Option<Vec<IpAddr>>> {
        if !self.fixed.is_empty() {
            return Ok(Some(self.fixed.clone()));
        }
        Ok(address::choose(&snapshot::take().await?, &self.families, self.route_target, &mut self.history))
    }

    /// Returns whether `chosen` only stands in for the address that the node had first.
    #[must_use]
    pub fn is_stand_in(&self, chosen: IpAddr) -> bool {
        let first = self.history.0.iter().find(|choice| Family::of(choice.ip) == Family::of(chosen));
        first.is_some_and(|first| first.ip != chosen)
    }

    /// Records the choices for the next run, if they have changed. After a failure, the next call tries again.
    pub fn save(&mut self, data_dir: &DataDir) {
        let choices = self.history.0.iter().map(|choice| (choice.ip, choice.link.clone())).collect();
        let record = Record { version: RECORD_VERSION, route_target: self.route_target, choices };
        if self.saved.as_ref() == Some(&record) {
            return;
        }

        let write = || anyhow::Ok(coracle_host::fs::replace(&path(data_dir), &coracle_json::to_vec(&record)?, true)?);
        match coracle_tasks::blocking(write) {
            Ok(()) => self.saved = Some(record),
            Err(error) => warn_limited!("failed to record the node's address: {error:#}"),
        }
    }
}

fn path(data_dir: &DataDir) -> PathBuf {
    data_dir.node().join("addresses.json")
}

/// Fails if the host lacks an address of `--node-ip`. Source: kubelet `validateNodeIP`.
pub fn validate_node_ips(ips: &[IpAddr]) -> Result<()> {
    for ip in ips {
        ensure!(is_local(*ip), "--node-ip {ip} not found in the host's network interfaces: correct or omit the flag");
    }
    Ok(())
}

/// Returns whether `ip` is assigned to this host, or unspecified.
#[must_use]
pub fn is_local(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

/// Returns an address of one IP family at which other hosts reach this one.
pub async fn detect_ip(ipv4: bool) -> Result<Option<IpAddr>> {
    let family = if ipv4 { Family::Ip } else { Family::Ip6 };
    let chosen = address::choose(&snapshot::take().await?, &[family], None, &mut History::default());
    Ok(chosen.map(|ips| ips[0]))
}

/// Netlink notifications about links, addresses and routes.
pub struct NetworkEvents(AsyncFd<OwnedFd>);

impl NetworkEvents {
    /// Opens the netlink socket.
    pub fn subscribe() -> std::io::Result<Self> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        // The default protocol is `NETLINK_ROUTE`.
        let socket = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, None)?;
        rustix::net::bind(&socket, &SocketAddrNetlink::new(0, NETLINK_GROUPS))?;
        // The descriptor is owned, so the unsafe `register` would guarantee nothing more.
        #[allow(deprecated)]
        Ok(Self(AsyncFd::new(socket)?))
    }

    /// Waits until something has changed. The messages themselves are discarded.
    pub async fn changed(&self) {
        let Ok(mut ready) = self.0.readable().await else { return std::future::pending().await };
        tokio::time::sleep(DEBOUNCE).await;
        // `ENOBUFS` reports an overflow, after which more messages may be queued.
        while matches!(rustix::io::read(self.0.get_ref(), &mut [0; 64]), Ok(_) | Err(rustix::io::Errno::NOBUFS)) {}
        ready.clear_ready();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_resumes_its_record_or_else_its_certificate() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let data_dir = DataDir::new(dir.path());
        let cidrs = ["10.244.0.0/24".parse()?];
        let certified = ["127.0.0.1".parse()?, "192.0.2.7".parse()?, "10.244.0.1".parse()?];
        let resumed = |flag: &[IpAddr], target| {
            let history = AddressChooser::new(flag, &cidrs, target).resume(&data_dir, &certified).history;
            Vec::from_iter(history.0.iter().map(|choice| format!("{} {}", choice.ip, choice.link))).join(",")
        };
        assert_eq!(resumed(&[], None), "192.0.2.7 ");

        std::fs::create_dir(data_dir.node())?;
        std::fs::write(path(&data_dir), r#"{"version":1,"routeTarget":null,"choices":[["192.0.2.5","eth0"]]}"#)?;
        assert_eq!(resumed(&[], None), "192.0.2.5 eth0");
        assert_eq!(resumed(&[], Some("198.51.100.1".parse()?)), "", "another control plane");

        AddressChooser::new(&["192.0.2.9".parse()?], &cidrs, None).resume(&data_dir, &certified).save(&data_dir);
        assert_eq!(resumed(&[], None), "", "--node-ip lasts for one start");
        Ok(())
    }

    #[test]
    fn only_a_later_choice_of_a_family_is_a_stand_in() -> Result<()> {
        let [own, later, other_family] = ["192.0.2.5".parse()?, "10.96.200.5".parse()?, "fd00::5".parse()?];
        let mut chooser = AddressChooser::new(&[], &[], None);
        assert!(!chooser.is_stand_in(later), "--node-ip has no history");

        chooser.history = History([own, later, other_family].map(|ip| Choice { ip, link: String::new() }).into());
        assert_eq!([own, later, other_family].map(|ip| chooser.is_stand_in(ip)), [false, true, false]);
        Ok(())
    }
}
