//! The keys and peers of a WireGuard device. The private key is made here and is known only to the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;

use ipnet::IpNet;
use nlink::netlink::genl::wireguard::{AllowedIp, WgDevice, WgPeer, WgPeerBuilder};
use nlink::netlink::{Connection, Wireguard};

use super::Kernel;
use crate::error::Context;
use crate::{Error, PublicKey, Result, WireguardPeer, WireguardState};

impl Kernel {
    /// The port on which a WireGuard device listens.
    pub async fn wireguard_port(&self, name: &str) -> Result<Option<u16>> {
        Ok(read(&open().await?, name).await?.listen_port)
    }

    /// Gives a WireGuard device the port and exactly these peers, and a key if it has none.
    pub async fn set_wireguard(
        &self,
        name: &str,
        port: u16,
        peers: &BTreeMap<PublicKey, WireguardPeer>,
    ) -> Result<WireguardState> {
        let what = || format!("configure WireGuard device {name}");
        let connection = open().await?;
        let mut device = read(&connection, name).await?;
        if device.public_key.is_none() {
            let mut key = [0; 32];
            std::fs::File::open("/dev/urandom").and_then(|mut random| random.read_exact(&mut key)).context(what)?;
            connection.set_device_by_name(name, |device| device.private_key(key)).await.context(what)?;
            device = read(&connection, name).await?;
        }
        if device.listen_port != Some(port) {
            connection.set_device_by_name(name, |device| device.listen_port(port)).await.context(what)?;
        }
        let existing: BTreeMap<PublicKey, &WgPeer> = device.peers.iter().map(|peer| (peer.public_key, peer)).collect();
        for (key, peer) in
            peers.iter().filter(|(key, peer)| !existing.get(*key).is_some_and(|existing| equal(existing, peer)))
        {
            let allowed = peer.allowed.iter().map(|net| AllowedIp { addr: net.network(), cidr: net.prefix_len() });
            let mut desired = WgPeerBuilder::new(*key).persistent_keepalive(peer.keepalive_seconds);
            if !existing.get(key).is_some_and(|existing| has_endpoint(existing, peer)) {
                desired = desired.endpoint(peer.endpoint);
            }
            let desired = desired.replace_allowed_ips().allowed_ips(allowed);
            connection.set_device_by_name(name, |device| device.peer(desired)).await.context(what)?;
        }
        for key in existing.keys().filter(|key| !peers.contains_key(*key)) {
            connection.del_peer_by_name(name, *key).await.context(what)?;
        }
        let received = |key: &PublicKey| (*key, existing.get(key).map_or(0, |peer| peer.rx_bytes));
        Ok(WireguardState {
            public_key: device.public_key.ok_or_else(|| Error::Invalid(format!("{name} has no public key")))?,
            received_bytes: peers.keys().map(received).collect(),
        })
    }
}

async fn open() -> Result<Connection<Wireguard>> {
    Connection::<Wireguard>::new_async().await.context(|| "open a WireGuard netlink socket".to_owned())
}

async fn read(connection: &Connection<Wireguard>, name: &str) -> Result<WgDevice> {
    connection.get_device_by_name(name).await.context(|| format!("read WireGuard device {name}"))
}

fn equal(existing: &WgPeer, desired: &WireguardPeer) -> bool {
    let allowed: BTreeSet<IpNet> =
        existing.allowed_ips.iter().filter_map(|ip| IpNet::new(ip.addr, ip.cidr).ok()).collect();
    has_endpoint(existing, desired)
        && allowed == desired.allowed
        && existing.persistent_keepalive.unwrap_or(0) == desired.keepalive_seconds
}

fn has_endpoint(existing: &WgPeer, desired: &WireguardPeer) -> bool {
    existing.endpoint.is_some_and(|endpoint| desired.roams || endpoint == desired.endpoint)
}
