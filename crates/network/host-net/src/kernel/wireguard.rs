//! The keys and peers of a WireGuard device. The private key is made here and is known only to the kernel.

use std::collections::BTreeMap;
use std::io::Read as _;

use super::Kernel;
use crate::error::Context;
use crate::netlink::wireguard::{Peer, Wireguard};
use crate::{Error, PublicKey, Result, WireguardPeer, WireguardState};

impl Kernel {
    /// The port on which a WireGuard device listens.
    pub async fn wireguard_port(&self, name: &str) -> Result<Option<u16>> {
        let what = || format!("read WireGuard device {name}");
        Ok(Wireguard::open(name).context(what)?.read().context(what)?.port)
    }

    /// Gives a WireGuard device the port and exactly these peers, and a key if it has none.
    pub async fn set_wireguard(
        &self,
        name: &str,
        port: u16,
        peers: &BTreeMap<PublicKey, WireguardPeer>,
    ) -> Result<WireguardState> {
        let what = || format!("configure WireGuard device {name}");
        let mut wireguard = Wireguard::open(name).context(what)?;
        let mut device = wireguard.read().context(what)?;
        if device.public_key.is_none() {
            let mut key = [0; 32];
            std::fs::File::open("/dev/urandom").and_then(|mut random| random.read_exact(&mut key)).context(what)?;
            wireguard.set_private_key(&key).context(what)?;
            device = wireguard.read().context(what)?;
        }
        if device.port != Some(port) {
            wireguard.set_port(port).context(what)?;
        }

        let existing = device.peers;
        for (key, peer) in peers {
            let reachable = existing.get(key).filter(|existing| has_endpoint(existing, peer));
            if !reachable.is_some_and(|existing| has_settings(existing, peer)) {
                wireguard.set_peer(key, peer, reachable.is_some()).context(what)?;
            }
        }
        for key in existing.keys().filter(|key| !peers.contains_key(*key)) {
            wireguard.delete_peer(key).context(what)?;
        }
        let received = |key: &PublicKey| (*key, existing.get(key).map_or(0, |peer| peer.received_bytes));
        Ok(WireguardState {
            public_key: device.public_key.ok_or_else(|| Error::Invalid(format!("{name} has no public key")))?,
            received_bytes: peers.keys().map(received).collect(),
        })
    }
}

fn has_settings(existing: &Peer, desired: &WireguardPeer) -> bool {
    existing.allowed == desired.allowed && existing.keepalive_seconds == desired.keepalive_seconds
}

fn has_endpoint(existing: &Peer, desired: &WireguardPeer) -> bool {
    existing.endpoint.is_some_and(|endpoint| desired.roams || endpoint == desired.endpoint)
}
