//! Reads and configures a WireGuard device. Source: `linux/wireguard.h`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;

use ipnet::IpNet;
use netlink_bindings::traits::NetlinkRequest as _;
use netlink_bindings::wireguard::{IterableWgpeer, OpGetDeviceDump, PushWgdevice, Request, WgpeerFlags};
use nix::sys::socket::SockProtocol;

use super::{Message, Result, Socket, wire};
use crate::{PublicKey, WireguardPeer};

#[derive(Default)]
pub(crate) struct Device {
    pub public_key: Option<PublicKey>,
    pub port: Option<u16>,
    pub peers: BTreeMap<PublicKey, Peer>,
}

pub(crate) struct Peer {
    pub endpoint: Option<SocketAddr>,
    pub allowed: BTreeSet<IpNet>,
    pub keepalive_seconds: u16,
    pub received_bytes: u64,
}

/// A device in the network namespace of the thread that opened it.
pub(crate) struct Wireguard<'a> {
    socket: Socket,
    family: u16,
    name: &'a str,
}

impl<'a> Wireguard<'a> {
    pub(crate) fn open(name: &'a str) -> Result<Self> {
        let mut socket = Socket::open(SockProtocol::NetlinkGeneric)?;
        let family =
            socket.generic_family("wireguard")?.ok_or_else(|| io::Error::other("the kernel has no WireGuard"))?;
        Ok(Wireguard { socket, family, name })
    }

    pub(crate) fn read(&mut self) -> Result<Device> {
        let mut request = Request::new().op_get_device_dump();
        request.encode().push_ifname_bytes(self.name.as_bytes());

        let mut device = Device::default();
        for part in self.socket.request(Message { kind: self.family, ..Message::of(&request) })? {
            let attrs = OpGetDeviceDump::decode_reply(&part);
            device.public_key = device.public_key.or_else(|| attrs.get_public_key().ok()?.try_into().ok());
            device.port = device.port.or(attrs.get_listen_port().ok());
            attrs.get_peers().into_iter().flatten().for_each(|peer| device.add_peer(peer));
        }
        Ok(device)
    }

    pub(crate) fn set_private_key(&mut self, key: &[u8; 32]) -> Result<()> {
        self.set(|device| drop(device.push_private_key(key)))
    }

    pub(crate) fn set_port(&mut self, port: u16) -> Result<()> {
        self.set(|device| drop(device.push_listen_port(port)))
    }

    pub(crate) fn set_peer(&mut self, key: &PublicKey, peer: &WireguardPeer, keeps_endpoint: bool) -> Result<()> {
        self.set(|device| {
            let mut attrs = device.array_peers().entry_nested().push_public_key(key);
            attrs = attrs.push_persistent_keepalive_interval(peer.keepalive_seconds);
            if !keeps_endpoint {
                attrs = attrs.push_endpoint(peer.endpoint);
            }

            let mut allowed = attrs.push_flags(WgpeerFlags::ReplaceAllowedips as u32).array_allowedips();
            for net in &peer.allowed {
                let entry = allowed.entry_nested().push_family(wire::family_of(net.addr()).into());
                allowed = entry.push_ipaddr(net.network()).push_cidr_mask(net.prefix_len()).end_nested();
            }
        })
    }

    pub(crate) fn delete_peer(&mut self, key: &PublicKey) -> Result<()> {
        self.set(|device| {
            device.array_peers().entry_nested().push_public_key(key).push_flags(WgpeerFlags::RemoveMe as u32);
        })
    }

    fn set(&mut self, encode: impl FnOnce(PushWgdevice<&mut Vec<u8>>)) -> Result<()> {
        let mut request = Request::new().op_set_device_do();
        encode(request.encode().push_ifname_bytes(self.name.as_bytes()));
        self.socket.request(Message { kind: self.family, ..Message::of(&request) }).map(drop)
    }
}

impl Device {
    /// A peer that does not fit into one message continues in the next, with its key and further addresses.
    fn add_peer(&mut self, attrs: IterableWgpeer) {
        let Some(key) = attrs.get_public_key().ok().and_then(|key| key.try_into().ok()) else { return };
        let peer = self.peers.entry(key).or_insert_with(|| Peer {
            endpoint: attrs.get_endpoint().ok(),
            allowed: BTreeSet::new(),
            keepalive_seconds: attrs.get_persistent_keepalive_interval().unwrap_or(0),
            received_bytes: attrs.get_rx_bytes().unwrap_or(0),
        });
        let allowed = attrs.get_allowedips().into_iter().flatten();
        peer.allowed
            .extend(allowed.filter_map(|net| IpNet::new(net.get_ipaddr().ok()?, net.get_cidr_mask().ok()?).ok()));
    }
}
