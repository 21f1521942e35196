//! Watches the kernel's notifications of nftables transactions. Source: `net/netfilter/nf_tables_api.c`.

use std::collections::BTreeSet;
use std::os::fd::{AsRawFd, OwnedFd};

use coracle_nft::Family;
use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, getsockname, socket};
use tokio::net::UnixDatagram;
use tokio::sync::mpsc;

use crate::error::Context;
use crate::ruleset_events::RulesetEvent;
use crate::{Error, Result};

/// `NFNLGRP_NFTABLES`, as a bit.
const GROUP_NFTABLES: u32 = 1 << 6;
const SUBSYSTEM_NFTABLES: u8 = 10;
/// `NFT_MSG_NEWGEN`: the last notification of a transaction.
const MESSAGE_NEW_GENERATION: u8 = 15;
/// The name of the table is the first attribute of every object in it.
const ATTRIBUTE_TABLE: u16 = 1;
const HEADER_BYTES: usize = 16;
const GENERIC_BYTES: usize = 4;
/// Larger than any notification of the kernel.
const NOTIFICATION_BYTES_MAX: usize = 128 << 10;

/// Opens the socket, in the network namespace of this thread.
pub(super) fn open() -> Result<OwnedFd> {
    let opened = (|| {
        let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
        let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, SockProtocol::NetlinkNetFilter)?;
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, GROUP_NFTABLES))?;
        Ok(socket)
    })();
    opened.map_err(|errno: Errno| io(errno, "watch nftables for changes"))
}

/// Returns the port ID of a netlink socket, which notifications name as their sender.
pub(super) fn port_id_of(socket: &impl AsRawFd) -> Result<u32> {
    let address = getsockname::<NetlinkAddr>(socket.as_raw_fd());
    address.map(|address| address.pid()).map_err(|errno| io(errno, "read the port ID of a netlink socket"))
}

fn io(errno: Errno, what: &str) -> Error {
    Error::Io { what: what.to_owned(), source: errno.into() }
}

/// Reports the transactions of sockets other than `own`, until the receiver is dropped.
pub(super) async fn watch(socket: OwnedFd, own: u32, sender: mpsc::Sender<RulesetEvent>) -> Result<()> {
    // `UnixDatagram` can receive from a datagram socket of any family, which avoids `unsafe`.
    let socket = UnixDatagram::from_std(socket.into()).context(|| "watch nftables for changes".to_owned())?;
    let mut buffer = vec![0; NOTIFICATION_BYTES_MAX];
    let mut tables = BTreeSet::new();
    loop {
        let received = tokio::select! {
            received = socket.recv(&mut buffer) => received,
            () = sender.closed() => return Ok(()),
        };
        let event = match received {
            Ok(length) => read(buffer.get(..length).unwrap_or_default(), own, &mut tables),
            // The kernel dropped notifications.
            Err(error) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => Some(RulesetEvent::Unknown),
            Err(error) => return Err(error).context(|| "read nftables notifications".to_owned()),
        };
        if let Some(event) = event {
            // If the queue is full, the queued events already trigger a check.
            let _ = sender.try_send(event);
        }
    }
}

/// Parses a datagram of notifications. Returns an event at the end of another program's transaction.
fn read(mut notifications: &[u8], own: u32, tables: &mut BTreeSet<(Family, String)>) -> Option<RulesetEvent> {
    let mut event = None;
    while let Some((message, rest)) = next_message(notifications) {
        notifications = rest;
        if message.sender == own || message.subsystem != SUBSYSTEM_NFTABLES {
            continue;
        }
        if message.kind == MESSAGE_NEW_GENERATION {
            event = Some(RulesetEvent::Tables(std::mem::take(tables)));
        } else if let Some(family) = family(message.family)
            && let Some(table) = text_attribute(message.attributes, ATTRIBUTE_TABLE)
        {
            tables.insert((family, table));
        }
    }
    event
}

struct Message<'a> {
    subsystem: u8,
    kind: u8,
    sender: u32,
    family: u8,
    attributes: &'a [u8],
}

fn next_message(bytes: &[u8]) -> Option<(Message<'_>, &[u8])> {
    let length = usize::try_from(u32_at(bytes, 0)?).ok()?;
    let raw = bytes.get(..length)?;
    let [kind, subsystem] = raw.get(4..6)?.try_into().map(u16::from_ne_bytes).ok()?.to_le_bytes();
    let message = Message {
        subsystem,
        kind,
        sender: u32_at(raw, 12)?,
        family: *raw.get(HEADER_BYTES)?,
        attributes: raw.get(HEADER_BYTES + GENERIC_BYTES..)?,
    };
    Some((message, bytes.get(aligned(length)..).unwrap_or_default()))
}

fn text_attribute(attributes: &[u8], kind: u16) -> Option<String> {
    let value = super::wire::attribute(attributes, kind)?;
    String::from_utf8(value.split(|byte| *byte == 0).next()?.to_vec()).ok()
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..at + 4)?.try_into().map(u32::from_ne_bytes).ok()
}

/// Netlink pads everything to four bytes.
fn aligned(length: usize) -> usize {
    length.next_multiple_of(4)
}

/// Source: `NFPROTO_IPV4`, `NFPROTO_IPV6`.
fn family(number: u8) -> Option<Family> {
    match number {
        2 => Some(Family::Ip),
        10 => Some(Family::Ip6),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(kind: u8, sender: u32, table: &str) -> Vec<u8> {
        let mut attributes = Vec::new();
        if !table.is_empty() {
            attributes.extend(u16::try_from(4 + table.len() + 1).expect("short").to_ne_bytes());
            attributes.extend(ATTRIBUTE_TABLE.to_ne_bytes());
            attributes.extend(table.bytes().chain([0]));
            attributes.resize(aligned(attributes.len()), 0);
        }
        let length = u32::try_from(HEADER_BYTES + GENERIC_BYTES + attributes.len()).expect("short");
        let mut bytes = length.to_ne_bytes().to_vec();
        bytes.extend(u16::from_le_bytes([kind, SUBSYSTEM_NFTABLES]).to_ne_bytes());
        bytes.extend([0; 6]);
        bytes.extend(sender.to_ne_bytes());
        bytes.extend([2, 0, 0, 0]);
        bytes.extend(attributes);
        bytes
    }

    #[test]
    fn reports_only_foreign_transactions() {
        let mut tables = BTreeSet::new();
        let ours = [message(2, 7, "a"), message(MESSAGE_NEW_GENERATION, 7, "")].concat();
        assert_eq!(read(&ours, 7, &mut tables), None);
        let theirs = [message(2, 8, "a"), message(8, 8, "b"), message(MESSAGE_NEW_GENERATION, 8, "")].concat();
        let event = read(&theirs, 7, &mut tables).expect("a report");
        assert!(event.affects(Family::Ip, "a") && event.affects(Family::Ip, "b") && !event.affects(Family::Ip6, "a"));
        assert!(tables.is_empty());
        for end in 0..theirs.len() {
            let _ = read(&theirs[..end], 7, &mut BTreeSet::new());
        }
    }
}
