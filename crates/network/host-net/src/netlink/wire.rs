//! Encodes and decodes netlink attributes. Numbers are big-endian, as nftables has them.

use std::net::{IpAddr, SocketAddr};

use coracle_nft::{Family, Verdict};
use netlink_bindings::utils::{IterableChunks, NLA_F_NESTED};
use nix::libc;

const NFTA_DATA_VALUE: u16 = 1;

/// Attributes of one message or nest, encoded.
#[derive(Default)]
pub(crate) struct Attrs(Vec<u8>);

impl Attrs {
    pub(crate) fn new() -> Attrs {
        Attrs::default()
    }

    pub(crate) fn bytes(mut self, kind: u16, payload: &[u8]) -> Attrs {
        // The length has 16 bits. The socket refuses a message that is too long for it.
        let length = u16::try_from(payload.len() + 4).unwrap_or(u16::MAX);
        self.0.extend_from_slice(&length.to_ne_bytes());
        self.0.extend_from_slice(&kind.to_ne_bytes());
        self.0.extend_from_slice(payload);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    pub(crate) fn number(self, kind: u16, value: u32) -> Attrs {
        self.bytes(kind, &value.to_be_bytes())
    }

    pub(crate) fn text(self, kind: u16, text: &str) -> Attrs {
        let mut bytes = text.as_bytes().to_vec();
        bytes.push(0);
        self.bytes(kind, &bytes)
    }

    pub(crate) fn nest(self, kind: u16, inner: Attrs) -> Attrs {
        self.bytes(kind | NLA_F_NESTED, &inner.0)
    }

    pub(crate) fn finish(self) -> Vec<u8> {
        self.0
    }
}

/// Iterates over the types and payloads of encoded attributes, up to the first malformed one.
pub(crate) fn attributes(bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    IterableChunks::new(bytes).map(|(header, payload)| (header.r#type, payload))
}

/// Returns the payload of the first attribute of the type.
pub(crate) fn attribute(bytes: &[u8], kind: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(other, _)| *other == kind).map(|(_, payload)| payload)
}

pub(crate) fn number(bytes: &[u8], kind: u16) -> Option<u32> {
    attribute(bytes, kind)?.first_chunk().copied().map(u32::from_be_bytes)
}

/// Returns the text of an attribute, which is empty if it is missing.
pub(crate) fn text(bytes: &[u8], kind: u16) -> String {
    until_nul(attribute(bytes, kind).unwrap_or_default())
}

pub(crate) fn until_nul(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned()
}

/// Encodes a constant of nftables.
pub(crate) fn value(bytes: &[u8]) -> Attrs {
    Attrs::new().bytes(NFTA_DATA_VALUE, bytes)
}

/// Returns the constant in a nested attribute.
pub(crate) fn value_in(bytes: &[u8], kind: u16) -> &[u8] {
    attribute(bytes, kind).and_then(|nested| attribute(nested, NFTA_DATA_VALUE)).unwrap_or_default()
}

/// Returns the `AF_*`, which is also the `NFPROTO_*`.
pub(crate) fn family(family: Family) -> u8 {
    (if family == Family::Ip { libc::AF_INET } else { libc::AF_INET6 }) as u8
}

pub(crate) fn family_of(address: IpAddr) -> u8 {
    family(Family::of(address))
}

pub(crate) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    }
}

/// `NFTA_DATA_VALUE` of an address and a port, each padded to 32 bits.
pub(crate) fn socket(socket: SocketAddr) -> Attrs {
    let mut bytes = octets(socket.ip());
    bytes.extend(socket.port().to_be_bytes());
    bytes.extend([0, 0]);
    value(&bytes)
}

/// `NFTA_DATA_VERDICT` with its code and chain.
pub(crate) fn verdict(verdict: &Verdict) -> Attrs {
    let (code, chain) = match verdict {
        Verdict::Drop => (0, None),
        Verdict::Accept => (1, None),
        Verdict::Jump(chain) => (-3, Some(chain)),
        Verdict::Goto(chain) => (-4, Some(chain)),
        Verdict::Return => (-5, None),
    };
    let code: i32 = code;
    let mut attrs = Attrs::new().bytes(1, &code.to_be_bytes());
    if let Some(chain) = chain {
        attrs = attrs.text(2, chain);
    }
    Attrs::new().nest(2, attrs)
}
