//! Asks the keeper to forward ports of the host into the namespaces.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use serde::{Deserialize, Serialize};

use crate::protocol::{self, Request, Response};
use crate::state::{STATE_LINK, StateDir};

/// Of one owner. They must fit in one message.
const FORWARDS_MAX: usize = 512;
/// Added to a port that only root may bind. Browsers refuse 10080, and 8080 is often in use.
const PRIVILEGED_PORT_OFFSET: u16 = 20000;
const PRIVILEGED_PORTS_END: u16 = 1024;
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The transport protocol of a [`Forward`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

impl Protocol {
    /// Reads the `protocol` of a port in the API. Returns `None` for SCTP, which no relay carries.
    #[must_use]
    pub fn of(name: Option<&str>) -> Option<Self> {
        match name {
            None | Some("TCP") => Some(Self::Tcp),
            Some("UDP") => Some(Self::Udp),
            Some(_) => None,
        }
    }
}

/// A port of the host that leads into the namespaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Forward {
    /// The protocol of both sides.
    pub protocol: Protocol,
    /// The address on the host. With port 0 the kernel chooses one.
    pub listen: SocketAddr,
    /// The address inside. Port 0 stands for the port on the host.
    pub target: SocketAddr,
}

impl Forward {
    /// Makes `target` reachable at the same port of localhost. A [`Publisher`] moves a port that only root may bind.
    #[must_use]
    pub fn from_localhost(protocol: Protocol, target: SocketAddr) -> Self {
        Self { protocol, listen: (Ipv4Addr::LOCALHOST, target.port()).into(), target }
    }
}

/// A forward that lasts until its connection is closed.
#[derive(Debug)]
pub struct Held {
    /// The address on the host.
    pub address: SocketAddr,
    /// The connection to the keeper.
    pub connection: OwnedFd,
}

/// Binds exactly this port on the host, and forwards it. Call it inside the namespaces. Blocks briefly.
pub fn hold(forward: Forward) -> Result<Held> {
    let (connection, mut bound) = call(&Request::Hold(forward))?;
    let address = bound.pop().context("the keeper has bound no port")?.map_err(|reason| anyhow!(reason))?;
    Ok(Held { address, connection })
}

/// Returns the lowest port that ordinary users may bind in this thread's network namespace.
pub(crate) fn unprivileged_start() -> u16 {
    crate::read("/proc/sys/net/ipv4/ip_unprivileged_port_start").parse().unwrap_or(PRIVILEGED_PORTS_END)
}

/// Returns the port that stands for `port` on the host.
pub(crate) fn host_port(port: u16, unprivileged_start: u16) -> u16 {
    if port < unprivileged_start.min(PRIVILEGED_PORTS_END) { port + PRIVILEGED_PORT_OFFSET } else { port }
}

/// A set of forwards that outlasts this process, as the Services and the Ingress proxy do.
#[derive(Debug)]
pub struct Publisher {
    owner: PathBuf,
    /// `None` until the keeper has been told, since it may hold those of an earlier process.
    results: Option<BTreeMap<Forward, Result<SocketAddr, String>>>,
    failures: tokio::sync::watch::Sender<BTreeMap<u16, String>>,
}

impl Publisher {
    /// Takes over the forwards of this `name`. They end when `run_dir` is removed.
    #[must_use]
    pub fn new(run_dir: &Path, name: &str) -> Self {
        Self { owner: run_dir.join(name), results: None, failures: Default::default() }
    }

    /// Follows the target ports that are not forwarded, each with the reason.
    #[must_use]
    pub fn failures(&self) -> tokio::sync::watch::Receiver<BTreeMap<u16, String>> {
        self.failures.subscribe()
    }

    /// Replaces the forwards, each of which has a description, and tells the user about the changes. Then it keeps trying
    /// the ports that were in use, so it never returns: drop the future when the forwards change.
    pub async fn keep(&mut self, forwards: BTreeMap<Forward, String>) {
        if forwards.len() > FORWARDS_MAX {
            coracle_tasks::warn_limited!(
                "only {FORWARDS_MAX} of {} ports are forwarded from localhost",
                forwards.len()
            );
        }
        let wanted: Vec<Forward> = forwards.keys().copied().take(FORWARDS_MAX).collect();
        let is_done =
            |results: &BTreeMap<_, Result<_, _>>| results.keys().eq(&wanted) && results.values().all(Result::is_ok);
        while !self.results.as_ref().is_some_and(is_done) {
            let request = Request::Publish { owner: self.owner.clone(), forwards: wanted.clone() };
            // Not on another thread, where a dropped request could overtake the next one.
            match coracle_tasks::blocking(|| call(&request)) {
                Ok((_, bound)) => self.report(wanted.iter().copied().zip(bound).collect(), &forwards),
                Err(error) => coracle_tasks::warn_limited!("failed to forward ports from localhost: {error:#}"),
            }
            if !self.results.as_ref().is_some_and(is_done) {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
        std::future::pending().await
    }

    fn report(&mut self, results: BTreeMap<Forward, Result<SocketAddr, String>>, names: &BTreeMap<Forward, String>) {
        let before = self.results.take().unwrap_or_default();
        for (forward, result) in results.iter().filter(|(forward, result)| before.get(*forward) != Some(*result)) {
            let name = names.get(forward).map_or("", String::as_str);
            match result {
                Ok(address) => drop(writeln!(std::io::stdout(), "{name} is at {address}")),
                Err(reason) => tracing::warn!("{name} is not forwarded from localhost: {reason}"),
            }
        }
        let failures =
            results.iter().filter_map(|(forward, result)| Some((forward.target.port(), result.clone().err()?)));
        self.failures.send_replace(failures.collect());
        self.results = Some(results);
    }
}

fn call(request: &Request) -> Result<(OwnedFd, Vec<Result<SocketAddr, String>>)> {
    let connection = protocol::connect(&StateDir(STATE_LINK.into()).socket())?;
    match protocol::call(&connection, request)? {
        (Response::Bound(bound), _) => Ok((connection, bound)),
        _ => bail!("unexpected response of the namespaces' keeper"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moves_only_the_ports_that_the_user_may_not_bind() {
        assert_eq!([80, 443, 1024, 30080].map(|port| host_port(port, 1024)), [20080, 20443, 1024, 30080]);
        assert_eq!([53, 80].map(|port| host_port(port, 80)), [20053, 80]);
        assert_eq!(host_port(60000, u16::MAX), 60000);
    }
}
