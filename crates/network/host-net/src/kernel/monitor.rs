//! Watches the kernel's notifications of nftables transactions. Source: `net/netfilter/nf_tables_api.c`.

use std::collections::BTreeSet;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use coracle_nft::Family;
use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, socket};
use tokio::net::UnixDatagram;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;

use crate::error::Context;
use crate::netlink::{messages, nftables, wire};
use crate::ruleset_events::RulesetEvent;
use crate::{Error, Result};

/// `NFNLGRP_NFTABLES`, as a bit.
const GROUP_NFTABLES: u32 = 1 << 6;
const SUBSYSTEM_NFTABLES: u8 = 10;
/// `NFT_MSG_NEWGEN`: the last notification of a transaction.
const MESSAGE_NEW_GENERATION: u8 = 15;
/// Larger than any notification of the kernel.
const NOTIFICATION_BYTES_MAX: usize = 128 << 10;
/// After this silence, tables are reported without the end of their transaction, which the kernel may have dropped.
const TRANSACTION_END_WAIT: Duration = Duration::from_millis(200);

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
            received = socket.recv(&mut buffer) => Some(received),
            () = tokio::time::sleep(TRANSACTION_END_WAIT), if !tables.is_empty() => None,
            () = sender.closed() => return Ok(()),
        };
        let event = match received {
            None => Some(RulesetEvent::Tables(std::mem::take(&mut tables))),
            Some(Ok(length)) => read(buffer.get(..length).unwrap_or_default(), own, &mut tables),
            // The kernel dropped notifications.
            Some(Err(error)) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => Some(RulesetEvent::Unknown),
            Some(Err(error)) => return Err(error).context(|| "read nftables notifications".to_owned()),
        };
        if let Some(Err(TrySendError::Full(RulesetEvent::Tables(unsent)))) = event.map(|event| sender.try_send(event)) {
            tables.extend(unsent);
        }
    }
}

/// Parses a datagram of notifications. Returns an event at the end of another program's transaction.
fn read(notifications: &[u8], own: u32, tables: &mut BTreeSet<(Family, String)>) -> Option<RulesetEvent> {
    let mut has_ended = false;
    for (header, payload) in messages(notifications) {
        let [subsystem, kind] = header.r#type.to_be_bytes();
        if header.pid == own || subsystem != SUBSYSTEM_NFTABLES {
            continue;
        }
        if kind == MESSAGE_NEW_GENERATION {
            has_ended = true;
        } else if let Some(family) = payload.first().copied().and_then(family)
            && let Some(attrs) = payload.get(nftables::HEADER_BYTES..)
        {
            tables.insert((family, wire::text(attrs, nftables::TABLE)));
        }
    }
    has_ended.then(|| RulesetEvent::Tables(std::mem::take(tables)))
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
        let attributes = wire::Attrs::new().text(nftables::TABLE, table).finish();
        let length = u32::try_from(16 + nftables::HEADER_BYTES + attributes.len()).expect("short");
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
