//! Default API port and CIDRs of a new cluster: the first that no other cluster or program uses.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;

use anyhow::Result;
use coracle_bootstrap::DataDir;
use coracle_plan_host::ranges::Taken;
use coracle_well_known::ports;

/// Number of ports that are tried.
const PORTS_MAX: u8 = 100;

/// What a cluster's defaults are chosen from. [`Default`] gives those of the first cluster on an empty host.
#[derive(Debug)]
pub struct Defaults {
    /// `--listen`.
    pub listen: SocketAddr,
    /// What the default ranges must leave alone.
    pub taken: Taken,
    /// Keeps other new clusters from choosing the same values. Hold it until the cluster has started.
    _lock: Option<File>,
}

impl Default for Defaults {
    fn default() -> Self {
        Self { listen: listen(0), taken: Taken::default(), _lock: None }
    }
}

impl Defaults {
    /// Finds free values for a new cluster in `data_dir`. Without a node, CIDRs cannot conflict. `is_usable` may rule
    /// out further addresses of the API.
    pub async fn find(data_dir: &DataDir, node: bool, is_usable: fn(SocketAddr) -> bool) -> Result<Self> {
        let lock = super::lock_dir(Path::new("/run")).await;
        let peers = super::peers(data_dir);
        let port_of = |listen: &str| listen.rsplit(':').next()?.parse::<u16>().ok();
        let is_free = |address: &SocketAddr| {
            let reserved = peers.iter().any(|peer| port_of(&peer.settings.listen) == Some(address.port()));
            !reserved && TcpListener::bind(address).is_ok() && is_usable(*address)
        };
        // If none is free, the start reports the conflict of the first.
        let listen = (0..PORTS_MAX).map(listen).find(is_free).unwrap_or(listen(0));
        let taken = if node { crate::host_network::taken(data_dir).await? } else { Taken::default() };
        Ok(Self { listen, taken, _lock: lock })
    }
}

fn listen(index: u8) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, ports::API_SERVER + u16::from(index)).into()
}
