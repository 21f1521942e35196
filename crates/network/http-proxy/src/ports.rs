//! Binds the model's ports. A Gateway's author chooses them, so none may be taken from the host or the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use coracle_well_known::ports;
use socket2::{Domain, Socket, Type};
use tokio_util::sync::DropGuard;

use crate::server::Server;

const WEB_PORTS: [u16; 2] = [80, 443];
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;
/// Besides the web ports.
const LISTENERS_MAX: usize = 64;
/// How long a port stays with a program that has closed it, so that it can restart.
const RELEASE_DELAY: Duration = Duration::from_secs(60);
const BACKLOG: i32 = 4096;

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("it is a port of the cluster's components")]
    Cluster,
    #[error("it is in the range of node ports")]
    NodePort,
    #[error("ports below {FIRST_UNPRIVILEGED_PORT} other than 80 and 443 must be allowed by an administrator")]
    Privileged,
    #[error("a node has at most {LISTENERS_MAX} listeners besides 80 and 443")]
    TooMany,
    #[error("another program had it within the last minute")]
    RecentlyUsed,
    #[error(transparent)]
    Bind(#[from] io::Error),
}

pub(crate) struct Ports {
    inherited: Vec<TcpListener>,
    open: BTreeMap<SocketAddr, (TcpListener, DropGuard)>,
    /// When another program last had each port.
    last_used: BTreeMap<u16, Instant>,
    pub unbound: BTreeMap<u16, String>,
}

impl Ports {
    pub fn new(inherited: Vec<TcpListener>) -> Self {
        Self { inherited, open: BTreeMap::new(), last_used: BTreeMap::new(), unbound: BTreeMap::new() }
    }

    pub fn bound(&self) -> BTreeSet<u16> {
        self.open.keys().map(SocketAddr::port).collect()
    }

    pub fn sockets(&self) -> io::Result<Vec<OwnedFd>> {
        self.open.values().map(|(listener, _)| Ok(listener.try_clone()?.into())).collect()
    }

    /// Listens on exactly the ports of the server's state, as far as it may and can.
    pub fn update(&mut self, server: &Server, now: Instant) {
        let state = server.shared.state();
        let config = &server.shared.config;
        let check = |port: u16| check(port, &config.cluster_ports, &state.settings.extra_ports);
        let is_wanted = |address: &SocketAddr| {
            let port = config.published_at(*address).unwrap_or(address.port());
            state.listeners.contains_key(&port)
                && check(port).is_ok()
                && config.addresses_of(port).any(|own| own == *address)
        };
        self.open.retain(|address, _| is_wanted(address));
        self.last_used.retain(|_, time| now < *time + RELEASE_DELAY);
        for listener in std::mem::take(&mut self.inherited) {
            if let Some(address) = listener.local_addr().ok().filter(is_wanted)
                && let Ok(stop) = server.start(&listener)
            {
                self.open.insert(address, (listener, stop));
            }
        }
        self.unbound.clear();
        for &port in state.listeners.keys() {
            for address in config.addresses_of(port) {
                if !self.open.contains_key(&address)
                    && let Err(error) = check(port).and_then(|()| self.listen(server, address, now))
                {
                    self.unbound.insert(port, error.to_string());
                }
            }
        }
    }

    fn listen(&mut self, server: &Server, address: SocketAddr, now: Instant) -> Result<(), Error> {
        let port = address.port();
        // The administrator has chosen the published ones.
        let is_exempt =
            |it: &SocketAddr| WEB_PORTS.contains(&it.port()) || server.shared.config.published_at(*it).is_some();
        if !is_exempt(&address) && self.open.keys().filter(|it| !is_exempt(it)).count() >= LISTENERS_MAX {
            return Err(Error::TooMany);
        }
        let socket = bind(address).inspect_err(|error| {
            if error.kind() == io::ErrorKind::AddrInUse && !is_exempt(&address) {
                self.last_used.insert(port, now);
            }
        })?;
        if self.last_used.contains_key(&port) {
            return Err(Error::RecentlyUsed);
        }
        socket.listen(BACKLOG)?;
        let listener = TcpListener::from(socket);
        let stop = server.start(&listener)?;
        self.open.insert(address, (listener, stop));
        Ok(())
    }
}

/// The host's services have the low ports, and may start later than the proxy does.
fn check(port: u16, cluster_ports: &BTreeSet<u16>, extra_ports: &[u16]) -> Result<(), Error> {
    match port {
        _ if cluster_ports.contains(&port) => Err(Error::Cluster),
        _ if ports::NODE_PORTS.contains(&port) => Err(Error::NodePort),
        1.. if port >= FIRST_UNPRIVILEGED_PORT || WEB_PORTS.contains(&port) || extra_ports.contains(&port) => Ok(()),
        _ => Err(Error::Privileged),
    }
}

/// Fails if another socket listens on the port at any address that overlaps.
fn bind(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.bind(&address.into())?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_free_ports_may_have_listeners() {
        let allowed = |port: &u16| check(*port, &[53, 6443].into(), &[0, 53, 853]).is_ok();
        let ports = [0, 22, 53, 80, 443, 853, 6443, 8080, 30000, 32768];
        assert_eq!(Vec::from_iter(ports.into_iter().filter(allowed)), [80, 443, 853, 8080, 32768]);
    }
}
