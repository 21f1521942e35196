//! Message framing, and the OPEN and NOTIFICATION messages. Source: RFC 4271, section 4.

use std::collections::BTreeSet;
use std::fmt;
use std::net::Ipv4Addr;

use zettabgp::message::notification::BgpNotificationMessage;
use zettabgp::message::open::BgpOpenMessage;
use zettabgp::{BgpCapGR, BgpCapability, BgpMessage as _, BgpSessionParams, BgpTransportMode};

use crate::update::{Afi, SAFI_UNICAST, Update};

const MARKER: [u8; 16] = [0xff; 16];
const HEADER_BYTES: usize = 19;
const MESSAGE_BYTES_MAX: usize = 4096;

const OPEN: u8 = 1;
const UPDATE: u8 = 2;
const NOTIFICATION: u8 = 3;
const KEEPALIVE: u8 = 4;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Message {
    Open(Open),
    Update(Update),
    Notification(Notification),
    Keepalive,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Open {
    pub(crate) as_number: u32,
    pub(crate) hold_seconds: u16,
    pub(crate) router_id: Ipv4Addr,
    pub(crate) families: BTreeSet<Afi>,
    pub(crate) restart: Option<GracefulRestart>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct GracefulRestart {
    /// How long the peer should keep the routes after the connection is lost.
    pub(crate) seconds: u16,
    pub(crate) restarting: bool,
    /// The families that can restart gracefully, and whether their forwarding state survived.
    pub(crate) families: Vec<(Afi, bool)>,
}

/// An error code and its subcode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Notification(u8, u8);

impl Notification {
    pub(crate) const NOT_SYNCHRONIZED: Self = Self(1, 1);
    pub(crate) const BAD_LENGTH: Self = Self(1, 2);
    pub(crate) const BAD_TYPE: Self = Self(1, 3);
    pub(crate) const MALFORMED_OPEN: Self = Self(2, 0);
    pub(crate) const BAD_PEER_AS: Self = Self(2, 2);
    pub(crate) const BAD_IDENTIFIER: Self = Self(2, 3);
    pub(crate) const BAD_HOLD_TIME: Self = Self(2, 6);
    pub(crate) const UNSUPPORTED_CAPABILITY: Self = Self(2, 7);
    pub(crate) const MALFORMED_ATTRIBUTES: Self = Self(3, 1);
    pub(crate) const OPTIONAL_ATTRIBUTE: Self = Self(3, 9);
    pub(crate) const INVALID_NETWORK: Self = Self(3, 10);
    pub(crate) const HOLD_TIMER_EXPIRED: Self = Self(4, 0);
    pub(crate) const UNEXPECTED_MESSAGE: Self = Self(5, 0);
    // Source: RFC 4486.
    pub(crate) const TOO_MANY_PREFIXES: Self = Self(6, 1);
    pub(crate) const PEER_DECONFIGURED: Self = Self(6, 3);
    pub(crate) const CONFIGURATION_CHANGE: Self = Self(6, 6);
    pub(crate) const COLLISION: Self = Self(6, 7);
}

impl fmt::Display for Notification {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::TOO_MANY_PREFIXES => formatter.write_str("Cease: Maximum Number of Prefixes Reached"),
            Self(error_code, error_subcode) => {
                formatter.write_str(&BgpNotificationMessage { error_code, error_subcode, data: 0 }.error_text())
            }
        }
    }
}

impl Message {
    /// Decodes the first message and returns its length; `None` if it is incomplete. `internal` is whether the peer is
    /// in our AS.
    pub(crate) fn decode(bytes: &[u8], internal: bool) -> Result<Option<(Message, usize)>, Notification> {
        let Some([marker @ .., high, low, kind]) = bytes.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
        let length = usize::from(u16::from_be_bytes([*high, *low]));
        if *marker != MARKER {
            return Err(Notification::NOT_SYNCHRONIZED);
        }
        if !(HEADER_BYTES..=MESSAGE_BYTES_MAX).contains(&length) {
            return Err(Notification::BAD_LENGTH);
        }
        let Some(body) = bytes.get(HEADER_BYTES..length) else { return Ok(None) };
        let message = match (*kind, body) {
            (OPEN, _) => Message::Open(Open::decode(body)?),
            (UPDATE, _) => Message::Update(Update::decode(body, internal)?),
            (NOTIFICATION, [code, subcode, ..]) => Message::Notification(Notification(*code, *subcode)),
            (KEEPALIVE, []) => Message::Keepalive,
            (NOTIFICATION | KEEPALIVE, _) => return Err(Notification::BAD_LENGTH),
            _ => return Err(Notification::BAD_TYPE),
        };
        Ok(Some((message, length)))
    }

    /// Appends the message. Returns `false`, and appends nothing, if it is too long.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) -> bool {
        let (kind, body) = match self {
            Message::Open(open) => (OPEN, open.encode()),
            Message::Update(update) => (UPDATE, Some(update.encode())),
            Message::Notification(Notification(code, subcode)) => (NOTIFICATION, Some(vec![*code, *subcode])),
            Message::Keepalive => (KEEPALIVE, Some(Vec::new())),
        };
        let Some(body) = body.filter(|body| HEADER_BYTES + body.len() <= MESSAGE_BYTES_MAX) else { return false };
        out.extend(MARKER);
        out.extend(((HEADER_BYTES + body.len()) as u16).to_be_bytes());
        out.push(kind);
        out.extend(body);
        true
    }
}

/// Returns an OPEN with only the capabilities that are used. RFC 5492 has the others ignored, but the library rejects
/// some, such as a host name with a domain.
fn without_unused_capabilities(body: &[u8]) -> Option<Vec<u8>> {
    const CAPABILITIES: u8 = 2;
    /// Multiprotocol, graceful restart and four-byte AS numbers.
    const USED: [u8; 3] = [1, 64, 65];
    /// Takes the type and the value of the first item.
    fn take<'a>(bytes: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
        let whole: &'a [u8] = bytes;
        let ([kind, length], rest) = whole.split_first_chunk::<2>()?;
        let (value, rest) = rest.split_at_checked(usize::from(*length))?;
        *bytes = rest;
        Some((*kind, value))
    }
    let (head, mut parameters) = body.split_at_checked(10)?;
    let mut kept = head.to_vec();
    while !parameters.is_empty() {
        let (_, mut capabilities) = take(&mut parameters).filter(|(kind, _)| *kind == CAPABILITIES)?;
        while !capabilities.is_empty() {
            let (code, value) = take(&mut capabilities)?;
            if USED.contains(&code) {
                kept.extend([CAPABILITIES, value.len() as u8 + 2, code, value.len() as u8].iter().chain(value));
            }
        }
    }
    Some(kept)
}

impl Open {
    fn decode(body: &[u8]) -> Result<Open, Notification> {
        let mut message = BgpOpenMessage::new();
        let body = without_unused_capabilities(body).ok_or(Notification::MALFORMED_OPEN)?;
        message.decode_from(&session_params(), &body).map_err(|_| Notification::MALFORMED_OPEN)?;
        let mut as_number = None;
        let mut restart = None;
        let mut multiprotocol = Vec::new();
        for capability in &message.caps {
            match capability {
                BgpCapability::CapASN32(number) => as_number = Some(*number),
                BgpCapability::CapGR { restart_time, restart_state, afis } => {
                    let family = |entry: &BgpCapGR| Some((Afi::of(entry.afi, entry.safi)?, entry.forwarding_state));
                    let families = afis.iter().filter_map(family).collect();
                    restart = Some(GracefulRestart { seconds: *restart_time, restarting: *restart_state, families });
                }
                other => multiprotocol.extend(other.afi_safi()),
            }
        }
        let families = match multiprotocol.is_empty() {
            true => BTreeSet::from([Afi::Ipv4]),
            false => multiprotocol.into_iter().filter_map(|(afi, safi)| Afi::of(afi, safi)).collect(),
        };
        let as_number = as_number.ok_or(Notification::UNSUPPORTED_CAPABILITY)?;
        Ok(Open { as_number, hold_seconds: message.hold_time, router_id: message.router_id, families, restart })
    }

    fn encode(&self) -> Option<Vec<u8>> {
        let unicast = |afi: &Afi| BgpCapability::from_afi_safi(*afi as u16, SAFI_UNICAST);
        let mut caps: Vec<BgpCapability> = self.families.iter().filter_map(unicast).collect();
        caps.push(BgpCapability::CapASN32(self.as_number));
        if let Some(restart) = &self.restart {
            let family = |&(afi, forwarding_state): &(Afi, bool)| BgpCapGR {
                afi: afi as u16,
                safi: SAFI_UNICAST,
                forwarding_state,
            };
            let afis = restart.families.iter().map(family).collect();
            caps.push(BgpCapability::CapGR { restart_time: restart.seconds, restart_state: restart.restarting, afis });
        }
        let message =
            BgpOpenMessage { as_num: self.as_number, hold_time: self.hold_seconds, router_id: self.router_id, caps };
        let mut body = vec![0; MESSAGE_BYTES_MAX];
        let length = message.encode_to(&session_params(), &mut body).ok()?;
        body.truncate(length);
        Some(body)
    }
}

/// The library requires these, and does not use them for OPEN.
fn session_params() -> BgpSessionParams {
    BgpSessionParams::new(0, 0, BgpTransportMode::IPv4, Ipv4Addr::UNSPECIFIED, Vec::new())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::update::{Path, Segment};

    fn samples() -> Vec<Message> {
        let id = Ipv4Addr::new(192, 0, 2, 1);
        let restart = Some(GracefulRestart { seconds: 3600, restarting: true, families: vec![(Afi::Ipv6, true)] });
        let open =
            Open { as_number: 4_200_000_000, hold_seconds: 90, router_id: id, families: Afi::ALL.into(), restart };
        let mut messages =
            vec![Message::Open(open), Message::Keepalive, Message::Notification(Notification::COLLISION)];
        for (prefix, next_hop) in [("10.244.1.128/25", "192.0.2.1"), ("fd00:1::/64", "2001:db8::1")] {
            let prefix = prefix.parse().expect("a prefix");
            let path = Path {
                as_path: vec![Segment::Sequence(vec![1, 70_000]), Segment::Set(vec![3])],
                local_pref: Some(100),
                originator: Some(id),
                cluster_list: vec![id, id],
                ..Path::originated(next_hop.parse().expect("an address"))
            };
            let updates =
                [Update::announce(prefix, path), Update::withdraw(prefix), Update::end_of_rib(Afi::of_net(&prefix))];
            messages.extend(updates.map(Message::Update));
        }
        messages
    }

    fn encoded(message: &Message) -> Vec<u8> {
        let mut bytes = Vec::new();
        assert!(message.encode(&mut bytes));
        bytes
    }

    #[test]
    fn messages_round_trip() {
        for message in samples() {
            let bytes = encoded(&message);
            assert!((0..bytes.len()).all(|length| Message::decode(&bytes[..length], true) == Ok(None)));
            assert_eq!(Message::decode(&bytes, true), Ok(Some((message, bytes.len()))));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 4000, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn damaged_messages_do_not_panic(
            message in prop::sample::select(samples()),
            edits in prop::collection::vec((any::<prop::sample::Index>(), prop_oneof![0..20u8, any::<u8>()]), 1..5),
        ) {
            let mut bytes = encoded(&message);
            for (index, byte) in edits {
                *index.get_mut(&mut bytes[MARKER.len()..]) = byte;
            }
            if let Ok(Some((decoded, _))) = Message::decode(&bytes, true) {
                decoded.encode(&mut Vec::new());
            }
        }
    }
}
