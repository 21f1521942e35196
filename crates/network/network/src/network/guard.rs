//! Keeps pods from the host's own ports: behind its firewall, and against host ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};

use coracle_host_net::{Admitted, Listener, Listeners, RulesetEvent};
use coracle_nft::{Change, Family, Parts, Proto};

use super::Network;
use crate::host_access::{self, Inputs};
use crate::rules::HostPort;
use crate::{Error, OpenToPods};

/// The state of the table of [`host_access`].
#[derive(Default)]
pub(super) struct AccessTables {
    /// The last result of `admit`.
    firewall: Admitted,
    /// See [`Network::set_ingress_ports`].
    ingress_ports: BTreeSet<u16>,
    /// The contents of the kernel's tables; absent where they are unknown, and empty where there is none.
    installed: BTreeMap<Family, Parts>,
}

/// The sockets of the host that host ports would take.
#[derive(Default)]
pub(super) struct Conflicts {
    listeners: Listeners,
    /// With the sandbox that was told about each.
    reported: BTreeSet<(String, Listener)>,
}

impl Network {
    /// Sets the TCP ports on which the Ingress controller listens, so that pods reach them through the host's firewall.
    pub async fn set_ingress_ports(&self, ports: BTreeSet<u16>) -> Result<(), Error> {
        self.access.lock().await.ingress_ports = ports;
        self.sync_access_tables(None).await
    }

    /// Makes the next sync restore what another program may have changed.
    pub(super) async fn forget_access_tables(&self, event: &RulesetEvent) {
        let table = host_access::table_name(&self.config.table);
        self.access.lock().await.installed.retain(|family, parts| {
            parts.chains.is_empty() || (*event != RulesetEvent::Unknown && !event.affects(*family, &table))
        });
    }

    /// The table exists only while a firewall guards the host.
    pub(super) async fn sync_access_tables(&self, firewall: Option<&Admitted>) -> Result<(), Error> {
        let mut tables = self.access.lock().await;
        if let Some(firewall) = firewall {
            tables.firewall = firewall.clone();
        }
        let name = host_access::table_name(&self.config.table);
        let peer_cidrs = self.state().peer_cidrs.clone();
        let mut families = self.families();
        // The bridge of the nodes always has IPv4.
        if self.config.nodes_bridge.is_some() && !families.contains(&Family::Ip) {
            families.push(Family::Ip);
        }

        for family in families {
            let desired = match &self.config.open_to_pods {
                OpenToPods::Ports(ports) if tables.firewall.guards_host => {
                    let ports =
                        ports.iter().copied().chain(tables.ingress_ports.iter().map(|port| (Proto::Tcp, *port)));
                    let open: Vec<_> = self.config.host_sockets.iter().copied().chain(ports.map(everywhere)).collect();
                    let bridge = self.config.bridge.as_str();
                    let drop_others = tables.firewall.ignores_marks;
                    let nodes_bridge = self.config.nodes_bridge.as_deref();
                    let inputs = Inputs { bridge, nodes_bridge, peer_cidrs: &peer_cidrs, open: &open, drop_others };
                    host_access::table(family, &inputs)
                }
                _ => Parts::default(),
            };
            if tables.installed.remove(&family).as_ref() != Some(&desired) {
                if !desired.chains.is_empty() {
                    let changes = [vec![Change::ReplaceTable], desired.changes_from_empty()].concat();
                    self.host.apply(family, &name, &changes).await?;
                } else if self.host.has_table(family, &name).await? {
                    self.host.apply(family, &name, &[Change::DeleteTable]).await?;
                }
            }
            tables.installed.insert(family, desired);
        }
        Ok(())
    }

    /// Finds the sockets of the host that the pods' host ports must spare. Returns whether they have changed.
    pub(super) async fn find_conflicts(&self) -> Result<bool, Error> {
        let mut conflicts = self.conflicts.lock().await;
        let mut wanted: Vec<(String, HostPort)> = Vec::new();
        for sandbox in self.state().sandboxes.values() {
            wanted.extend(sandbox.host_ports.iter().map(|port| (sandbox.pod.clone(), *port)));
        }
        let mut ports: BTreeSet<(Proto, u16)> =
            wanted.iter().map(|(_, port)| (port.protocol, port.host_port)).collect();
        ports.retain(|(_, port)| !self.config.redirectable_ports.contains(port));
        let mut sockets = conflicts.listeners.scan(&*self.host, &ports).await?;
        sockets.extend(self.config.reserved_ports.iter().copied().filter(|port| ports.contains(port)).map(everywhere));
        let mut found = BTreeSet::new();
        for (pod, port) in &wanted {
            found.extend(sockets.iter().filter(|socket| would_take(port, socket)).map(|socket| (pod.clone(), *socket)));
        }
        for (pod, (protocol, socket)) in found.difference(&conflicts.reported) {
            let protocol = protocol.name();
            let port = socket.port();
            tracing::warn!(
                "pod {pod} does not get its host port at {socket}/{protocol}, which the host uses; \
                 choose another port, or start the node with --allow-redirect {port}"
            );
        }
        let spared: BTreeSet<Listener> = found.iter().map(|(_, socket)| *socket).collect();
        conflicts.reported = found;
        Ok(std::mem::replace(&mut self.state().spared_sockets, spared.clone()) != spared)
    }

    /// Gives a port to a program that has started to listen on it, and back to the pod afterwards.
    pub(super) async fn follow_listeners(&self) -> Result<(), Error> {
        // Until `reconcile`, the table of the previous run holds host ports that this one does not know.
        if self.tables.lock().await.is_empty() || !self.find_conflicts().await? {
            return Ok(());
        }
        self.update_tables().await?;
        let ports: Vec<HostPort> =
            self.state().sandboxes.values().flat_map(|sandbox| sandbox.host_ports.clone()).collect();
        self.delete_stale_flows(&ports).await
    }
}

fn everywhere((protocol, port): (Proto, u16)) -> Listener {
    (protocol, SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)))
}

fn would_take(port: &HostPort, (protocol, socket): &Listener) -> bool {
    let overlaps = socket.ip().is_unspecified() || port.host_ip.is_none_or(|address| address == socket.ip());
    (port.protocol, port.host_port) == (*protocol, socket.port()) && overlaps
}
