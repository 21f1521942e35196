//! Withdraws the routes of a node that is reset. Routers would keep them until its graceful restart times out.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use coracle_bgp::{Config, PeerConfig};
use serde::{Deserialize, Serialize};

use super::Driver;
use crate::overlay::names::Names;

/// How long a reset waits for the routers.
const WAIT_MAX: Duration = Duration::from_secs(15);

/// What it takes to open the sessions with routers again. Like the network's other records, it lasts until the next boot.
#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) struct Sessions {
    as_number: u32,
    router_id: Ipv4Addr,
    next_hops: Vec<IpAddr>,
    /// Each with its AS number.
    routers: Vec<(SocketAddr, u32)>,
}

impl Sessions {
    /// Leaves out the peers that are nodes, which drop the routes with the Node.
    pub(crate) fn of(config: &Config, is_router: impl Fn(&IpAddr) -> bool) -> Self {
        let routers = config.peers.iter().filter(|(address, _)| is_router(address));
        let routers = routers.map(|(address, peer)| (SocketAddr::new(*address, peer.port), peer.as_number)).collect();
        Self { as_number: config.as_number, router_id: config.router_id, next_hops: config.next_hops.clone(), routers }
    }

    /// Stores the record for [`withdraw`].
    pub(crate) fn save(&self, names: &Names) -> std::io::Result<()> {
        let Some(path) = record_path(names) else { return Ok(()) };
        let bytes = coracle_json::to_vec(self).map_err(std::io::Error::other)?;
        crate::state_dir::create_file(&path, || std::fs::write(&path, &bytes))
    }

    /// Returns a speaker that announces and accepts nothing.
    fn into_config(self) -> Config {
        let peer =
            |(address, as_number): (SocketAddr, u32)| (address.ip(), PeerConfig { as_number, port: address.port() });
        Config {
            as_number: self.as_number,
            router_id: self.router_id,
            reflector: false,
            networks: Vec::new(),
            next_hops: self.next_hops,
            accepted: Default::default(),
            whole: Default::default(),
            origins: Default::default(),
            peers: self.routers.into_iter().map(peer).collect(),
        }
    }
}

/// Ends the graceful restart without announcing anything, on which routers drop the stale routes. Source: RFC 4724, 4.2.
/// A router that is down must not fail a reset, so failures are only logged.
pub(crate) async fn withdraw(names: &Names) {
    let Some(path) = record_path(names).filter(|path| path.exists()) else { return };
    let withdrawn = async {
        let sessions: Sessions = coracle_json::from_slice(&std::fs::read(&path)?).map_err(std::io::Error::other)?;
        let count = sessions.routers.len();
        let mut speaker = Driver::start(sessions.into_config(), 0, false).await?;
        let established = async {
            while speaker.status().sessions.values().filter(|is_up| **is_up).count() < count {
                speaker.changed().await;
            }
        };
        let waited = tokio::time::timeout(WAIT_MAX, established).await;
        speaker.finish(&[]).await;
        waited.map_err(std::io::Error::from)
    };
    if let Err(error) = withdrawn.await.and(std::fs::remove_file(&path)) {
        tracing::warn!(%error, "a BGP router may keep the routes of this node for up to an hour");
    }
}

fn record_path(names: &Names) -> Option<PathBuf> {
    Some(names.state_dir.as_ref()?.join(format!("{}.bgp", names.bridge)))
}
