//! Ports that other programs listen on. Reads the kernel's socket tables and binds nothing.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use coracle_host::socket_table::{self, TCP_LISTENING, UDP_UNCONNECTED};

use crate::{Check, Finding, Severity, read};

/// The socket tables, and the state of a listening socket in each.
const TABLES: [(&str, Protocol, u8); 4] = [
    ("tcp", Protocol::Tcp, TCP_LISTENING),
    ("tcp6", Protocol::Tcp, TCP_LISTENING),
    ("udp", Protocol::Udp, UDP_UNCONNECTED),
    ("udp6", Protocol::Udp, UDP_UNCONNECTED),
];

/// A transport protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// Looked up among the listening TCP sockets.
    Tcp,
    /// Looked up among the bound UDP sockets.
    Udp,
}

/// What a port is for, and what happens if it is taken.
#[derive(Debug, Clone, Copy)]
pub struct PortUse {
    /// "the API server".
    pub component: &'static str,
    /// How much it matters if the port is taken.
    pub severity: Severity,
    /// What the user can do in that case.
    pub remedy: &'static str,
}

/// An address that the cluster listens on.
#[derive(Debug, Clone, Copy)]
pub struct Port {
    /// The table in which a conflict is looked for.
    pub protocol: Protocol,
    /// The address and port that the cluster will bind.
    pub address: SocketAddr,
    /// What the port is for.
    pub usage: PortUse,
}

/// Another cluster of the same user. A new cluster takes other ports by itself, unless it was given one.
#[derive(Debug, Clone)]
pub struct Neighbor {
    /// What follows "your cluster".
    pub name: String,
    /// Its processes.
    pub pids: Vec<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Listener {
    protocol: Protocol,
    address: SocketAddr,
    inode: u64,
    /// ID and name of each process that has the socket open.
    processes: Vec<(u32, String)>,
}

impl Listener {
    fn conflicts_with(&self, port: &Port) -> bool {
        // The IPv6 wildcard covers IPv4 too.
        let covers =
            |wildcard: IpAddr, other: IpAddr| wildcard.is_unspecified() && (wildcard.is_ipv6() || other.is_ipv4());
        let taken = self.address.ip().to_canonical();
        let needed = port.address.ip();
        self.protocol == port.protocol
            && self.address.port() == port.address.port()
            && (taken == needed || covers(taken, needed) || covers(needed, taken))
    }
}

/// Returns the listeners that conflict with one of `ports`.
pub(crate) fn probe(ports: &[Port]) -> Vec<Listener> {
    let mut listeners = Vec::new();
    for (table, protocol, state) in TABLES {
        let text = read(format!("/proc/self/net/{table}"));
        listeners.extend(socket_table::in_state(&text, state).filter_map(|socket| {
            Some(Listener { protocol, address: socket.address, inode: socket.inode?, processes: Vec::new() })
        }));
    }
    listeners.retain(|listener| ports.iter().any(|port| listener.conflicts_with(port)));
    if !listeners.is_empty() {
        find_processes(&mut listeners);
    }
    listeners
}

fn find_processes(listeners: &mut [Listener]) {
    for process in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Ok(pid) = process.file_name().to_string_lossy().parse() else { continue };
        for descriptor in std::fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten() {
            let target = std::fs::read_link(descriptor.path()).unwrap_or_default();
            let inode = target.to_str().and_then(|text| text.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok());
            for listener in listeners.iter_mut().filter(|listener| Some(listener.inode) == inode) {
                listener.processes.push((pid, read(process.path().join("comm")).trim().to_owned()));
            }
        }
    }
}

pub(crate) fn check(
    ports: &[Port],
    listeners: &[Listener],
    running_pid: Option<u32>,
    neighbors: &[Neighbor],
) -> Vec<Finding> {
    let is_own = |listener: &Listener| listener.processes.iter().any(|(pid, _)| Some(*pid) == running_pid);
    let mut findings = Vec::new();
    let mut shared = BTreeSet::new();
    for port in ports {
        let conflicts: Vec<&Listener> = listeners.iter().filter(|listener| listener.conflicts_with(port)).collect();
        let Some(listener) = conflicts.first().filter(|_| !conflicts.iter().any(|listener| is_own(listener))) else {
            continue;
        };
        let PortUse { component, severity, remedy } = port.usage;
        let neighbor = neighbors.iter().find(|it| listener.processes.iter().any(|(pid, _)| it.pids.contains(pid)));
        let owner = match (neighbor, listener.processes.first()) {
            (Some(neighbor), _) if severity < Severity::Error => {
                shared.insert(&neighbor.name);
                continue;
            }
            (Some(neighbor), _) => format!("your cluster {}", neighbor.name),
            (None, Some((pid, name))) => format!("{name} (pid {pid})"),
            (None, None) => "another program".to_owned(),
        };
        let protocol = if port.protocol == Protocol::Tcp { "TCP" } else { "UDP" };
        let message = format!("{owner} listens on {protocol} {}, the port of {component}: {remedy}", listener.address);
        findings.push(Check::Ports.finding(severity, message));
    }
    if findings.is_empty() {
        let mut numbers: Vec<String> = ports.iter().map(|port| port.address.port().to_string()).collect();
        numbers.dedup();
        findings.push(Check::Ports.ok(format!("no other program uses {}", numbers.join(", "))));
    }
    findings
        .extend(shared.iter().map(|name| Check::Ports.ok(format!("a new cluster can run beside your cluster {name}"))));
    findings
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::lines;

    fn port(address: SocketAddr) -> Port {
        let usage = PortUse { component: "the API server", severity: Severity::Error, remedy: "stop it" };
        Port { protocol: Protocol::Tcp, address, usage }
    }

    #[test]
    fn reports_only_overlapping_listeners_of_other_programs() {
        let check = |taken: &str, needed: &str, running_pid| {
            let address = taken.parse().expect("address");
            let listener = Listener { protocol: Protocol::Tcp, address, inode: 1, processes: vec![(7, "k3s".into())] };
            check(&[port(needed.parse().expect("address"))], &[listener], running_pid, &[])
        };
        let findings = [
            check("[::]:6443", "127.0.0.1:6443", None),
            check("10.0.0.1:6443", "0.0.0.0:6443", Some(8)),
            check("10.0.0.1:6443", "127.0.0.1:6443", None),
            check("[::1]:6443", "0.0.0.0:6443", None),
            check("127.0.0.1:6443", "127.0.0.1:6443", Some(7)),
        ];
        expect![[r#"
            error   ports      k3s (pid 7) listens on TCP [::]:6443, the port of the API server: stop it
            error   ports      k3s (pid 7) listens on TCP 10.0.0.1:6443, the port of the API server: stop it
            ok      ports      no other program uses 6443
            ok      ports      no other program uses 6443
            ok      ports      no other program uses 6443
        "#]]
        .assert_eq(&lines(findings.concat()));
    }

    #[test]
    fn another_cluster_of_the_user_is_a_conflict_only_for_a_port_that_was_given() {
        let given = port("127.0.0.1:6443".parse().expect("address"));
        let default = Port { usage: PortUse { severity: Severity::Warning, ..given.usage }, ..given };
        let processes = vec![(7, "coracle".into())];
        let listeners = [Listener { protocol: Protocol::Tcp, address: given.address, inode: 1, processes }];
        let neighbors = [Neighbor { name: "dev".into(), pids: vec![7] }];
        expect![[r#"
            ok      ports      no other program uses 6443
            ok      ports      a new cluster can run beside your cluster dev
            error   ports      your cluster dev listens on TCP 127.0.0.1:6443, the port of the API server: stop it
        "#]]
        .assert_eq(&lines([default, given].map(|port| check(&[port], &listeners, None, &neighbors)).concat()));
    }

    #[test]
    fn finds_the_process_of_a_real_socket() {
        let socket = std::net::TcpListener::bind("127.0.0.1:0").expect("bind");
        let address = socket.local_addr().expect("address");
        let listeners = probe(&[port(address)]);
        assert_eq!(listeners.len(), 1, "{listeners:?}");
        assert_eq!((listeners[0].address, listeners[0].processes[0].0), (address, std::process::id()));
    }
}
