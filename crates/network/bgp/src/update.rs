//! The UPDATE message. Source: RFC 4271, section 4.3; RFC 4456, section 8; RFC 4760.
//!
//! zettabgp 0.6 is not used here: it encodes AS_SEQUENCE as AS_SET, and truncated attributes make it panic or loop.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use ipnet::IpNet;

use crate::message::Notification;

pub(crate) const SAFI_UNICAST: u8 = 1;

const ORIGIN: u8 = 1;
const AS_PATH: u8 = 2;
const NEXT_HOP: u8 = 3;
const LOCAL_PREF: u8 = 5;
const ORIGINATOR_ID: u8 = 9;
const CLUSTER_LIST: u8 = 10;
const MP_REACH_NLRI: u8 = 14;
const MP_UNREACH_NLRI: u8 = 15;

const FLAG_OPTIONAL: u8 = 0x80;
const FLAG_TRANSITIVE: u8 = 0x40;
const FLAG_EXTENDED_LENGTH: u8 = 0x10;

const AS_SET: u8 = 1;
const AS_SEQUENCE: u8 = 2;
const ORIGIN_IGP: u8 = 0;
const ORIGIN_INCOMPLETE: u8 = 2;

/// An address family, with its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Afi {
    Ipv4 = 1,
    Ipv6 = 2,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Update {
    pub(crate) withdrawn: Vec<IpNet>,
    pub(crate) announced: Vec<(IpNet, Arc<Path>)>,
    /// Marks the end of the initial routes of a family. Source: RFC 4724, section 2.
    pub(crate) end_of_rib: Option<Afi>,
}

/// The attributes of a route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Path {
    pub(crate) origin: u8,
    pub(crate) as_path: Vec<Segment>,
    pub(crate) next_hop: IpAddr,
    pub(crate) local_pref: Option<u32>,
    pub(crate) originator: Option<Ipv4Addr>,
    pub(crate) cluster_list: Vec<Ipv4Addr>,
}

/// At most 255 AS numbers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Segment {
    Set(Vec<u32>),
    Sequence(Vec<u32>),
}

impl Afi {
    pub(crate) const ALL: [Afi; 2] = [Afi::Ipv4, Afi::Ipv6];

    pub(crate) fn of(afi: u16, safi: u8) -> Option<Afi> {
        Afi::ALL.into_iter().find(|known| *known as u16 == afi && safi == SAFI_UNICAST)
    }

    pub(crate) fn of_net(net: &IpNet) -> Afi {
        if net.addr().is_ipv4() { Afi::Ipv4 } else { Afi::Ipv6 }
    }
}

impl Path {
    /// The path of one of the speaker's own networks.
    pub(crate) fn originated(next_hop: IpAddr) -> Path {
        Path {
            origin: ORIGIN_IGP,
            as_path: Vec::new(),
            next_hop,
            local_pref: None,
            originator: None,
            cluster_list: Vec::new(),
        }
    }
}

impl Segment {
    pub(crate) fn numbers(&self) -> &[u32] {
        let (Segment::Set(numbers) | Segment::Sequence(numbers)) = self;
        numbers
    }
}

impl Update {
    pub(crate) fn announce(prefix: IpNet, path: Path) -> Update {
        Update { announced: vec![(prefix, Arc::new(path))], ..Update::default() }
    }

    pub(crate) fn withdraw(prefix: IpNet) -> Update {
        Update { withdrawn: vec![prefix], ..Update::default() }
    }

    pub(crate) fn end_of_rib(afi: Afi) -> Update {
        Update { end_of_rib: Some(afi), ..Update::default() }
    }

    pub(crate) fn decode(body: &[u8]) -> Result<Update, Notification> {
        if body == [0; 4] {
            return Ok(Update::end_of_rib(Afi::Ipv4));
        }
        let mut body = Reader(body);
        let sections = body.section(true).zip(body.section(true));
        let (withdrawn, attributes) = sections.ok_or(Notification::MALFORMED_ATTRIBUTES)?;
        let attributes = Attributes::decode(attributes).ok_or(Notification::MALFORMED_ATTRIBUTES)?;
        let mut update = Update { withdrawn: withdrawn.prefixes(Afi::Ipv4)?, ..Update::default() };
        if let Some((afi, prefixes)) = attributes.unreachable {
            update.end_of_rib = prefixes.0.is_empty().then_some(afi);
            update.withdrawn.extend(prefixes.prefixes(afi)?);
        }
        let classic = (Afi::Ipv4, attributes.next_hop, body);
        let multiprotocol = attributes.reachable.map(|(afi, next_hop, prefixes)| (afi, Some(next_hop), prefixes));
        for (afi, next_hop, prefixes) in
            multiprotocol.into_iter().chain([classic]).filter(|entry| !entry.2.0.is_empty())
        {
            let path = Arc::new(attributes.path(next_hop).ok_or(Notification::MISSING_ATTRIBUTE)?);
            update.announced.extend(prefixes.prefixes(afi)?.into_iter().map(|prefix| (prefix, path.clone())));
        }
        Ok(update)
    }

    /// Encodes the result of one of the constructors.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let (mut withdrawn, mut attributes, mut reachable) = (Vec::new(), Vec::new(), Vec::new());
        let ipv6_unicast = [0, Afi::Ipv6 as u8, SAFI_UNICAST];
        if let Some((prefix, path)) = self.announced.first() {
            let next_hop = octets(path.next_hop);
            if Afi::of_net(prefix) == Afi::Ipv4 {
                encode_path(path, Some(&next_hop), &mut attributes);
                reachable = encode_prefix(prefix);
            } else {
                encode_path(path, None, &mut attributes);
                let value = [&ipv6_unicast[..], &[next_hop.len() as u8], &next_hop, &[0], &encode_prefix(prefix)];
                encode_attribute(FLAG_OPTIONAL, MP_REACH_NLRI, &value.concat(), &mut attributes);
            }
        } else if let Some(afi) = self.withdrawn.first().map(Afi::of_net).or(self.end_of_rib) {
            let prefix = self.withdrawn.first().map(encode_prefix).unwrap_or_default();
            match afi {
                Afi::Ipv4 => withdrawn = prefix,
                Afi::Ipv6 => {
                    let value = [&ipv6_unicast[..], &prefix].concat();
                    encode_attribute(FLAG_OPTIONAL, MP_UNREACH_NLRI, &value, &mut attributes);
                }
            }
        }
        let length = |section: &[u8]| (section.len() as u16).to_be_bytes().to_vec();
        [length(&withdrawn), withdrawn, length(&attributes), attributes, reachable].concat()
    }
}

fn encode_path(path: &Path, next_hop: Option<&[u8]>, out: &mut Vec<u8>) {
    let mut as_path = Vec::new();
    for segment in &path.as_path {
        let kind = if matches!(segment, Segment::Set(_)) { AS_SET } else { AS_SEQUENCE };
        as_path.extend([kind, segment.numbers().len() as u8]);
        as_path.extend(segment.numbers().iter().flat_map(|number| number.to_be_bytes()));
    }
    encode_attribute(FLAG_TRANSITIVE, ORIGIN, &[path.origin], out);
    encode_attribute(FLAG_TRANSITIVE, AS_PATH, &as_path, out);
    if let Some(next_hop) = next_hop {
        encode_attribute(FLAG_TRANSITIVE, NEXT_HOP, next_hop, out);
    }
    if let Some(preference) = path.local_pref {
        encode_attribute(FLAG_TRANSITIVE, LOCAL_PREF, &preference.to_be_bytes(), out);
    }
    if let Some(originator) = path.originator {
        encode_attribute(FLAG_OPTIONAL, ORIGINATOR_ID, &originator.octets(), out);
    }
    if !path.cluster_list.is_empty() {
        let ids: Vec<u8> = path.cluster_list.iter().flat_map(Ipv4Addr::octets).collect();
        encode_attribute(FLAG_OPTIONAL, CLUSTER_LIST, &ids, out);
    }
}

fn encode_attribute(flags: u8, kind: u8, value: &[u8], out: &mut Vec<u8>) {
    match (value.len() as u16).to_be_bytes() {
        [0, length] => out.extend([flags, kind, length]),
        [high, low] => out.extend([flags | FLAG_EXTENDED_LENGTH, kind, high, low]),
    }
    out.extend(value);
}

fn encode_prefix(prefix: &IpNet) -> Vec<u8> {
    let significant = octets(prefix.network()).into_iter().take(prefix.prefix_len().div_ceil(8).into());
    [prefix.prefix_len()].into_iter().chain(significant).collect()
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// The attributes that the speaker uses.
#[derive(Default)]
struct Attributes<'a> {
    origin: Option<u8>,
    as_path: Option<Vec<Segment>>,
    next_hop: Option<IpAddr>,
    local_pref: Option<u32>,
    originator: Option<Ipv4Addr>,
    cluster_list: Vec<Ipv4Addr>,
    reachable: Option<(Afi, IpAddr, Reader<'a>)>,
    unreachable: Option<(Afi, Reader<'a>)>,
}

impl<'a> Attributes<'a> {
    fn decode(mut section: Reader<'a>) -> Option<Attributes<'a>> {
        let mut attributes = Attributes::default();
        while !section.0.is_empty() {
            let [flags, kind] = section.array()?;
            let mut value = section.section(flags & FLAG_EXTENDED_LENGTH != 0)?;
            match kind {
                ORIGIN => {
                    attributes.origin =
                        Some(value.exactly().map(u8::from_be_bytes).filter(|code| *code <= ORIGIN_INCOMPLETE)?)
                }
                AS_PATH => attributes.as_path = Some(value.repeat(Reader::segment)?),
                NEXT_HOP => attributes.next_hop = Some(value.exactly::<4>()?.into()),
                LOCAL_PREF => attributes.local_pref = Some(u32::from_be_bytes(value.exactly()?)),
                ORIGINATOR_ID => attributes.originator = Some(value.exactly::<4>()?.into()),
                CLUSTER_LIST => {
                    attributes.cluster_list = value.repeat(|value| value.array::<4>().map(Ipv4Addr::from))?
                }
                MP_REACH_NLRI | MP_UNREACH_NLRI => {
                    let [high, low, safi] = value.array()?;
                    let Some(afi) = Afi::of(u16::from_be_bytes([high, low]), safi) else { continue };
                    if kind == MP_UNREACH_NLRI {
                        attributes.unreachable = Some((afi, value));
                        continue;
                    }
                    // A link-local address may follow the global one.
                    let mut next_hops = value.section(false)?;
                    let next_hop = match afi {
                        Afi::Ipv4 => next_hops.exactly::<4>()?.into(),
                        Afi::Ipv6 => next_hops.array::<16>()?.into(),
                    };
                    let [_reserved] = value.array()?;
                    attributes.reachable = Some((afi, next_hop, value));
                }
                _ => {}
            }
        }
        Some(attributes)
    }

    fn path(&self, next_hop: Option<IpAddr>) -> Option<Path> {
        Some(Path {
            origin: self.origin?,
            as_path: self.as_path.clone()?,
            next_hop: next_hop?,
            local_pref: self.local_pref,
            originator: self.originator,
            cluster_list: self.cluster_list.clone(),
        })
    }
}

/// The bytes that are still to be read. Every method returns `None` if they are too few.
#[derive(Clone, Copy)]
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        self.0.split_off(..length)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    fn exactly<const N: usize>(self) -> Option<[u8; N]> {
        self.0.try_into().ok()
    }

    /// A length of one or two bytes, and that many bytes.
    fn section(&mut self, wide: bool) -> Option<Reader<'a>> {
        let length = if wide { u16::from_be_bytes(self.array()?) } else { u8::from_be_bytes(self.array()?).into() };
        self.take(length.into()).map(Reader)
    }

    /// Reads items up to the end. Each must consume at least one byte.
    fn repeat<T>(mut self, item: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        std::iter::from_fn(|| (!self.0.is_empty()).then(|| item(&mut self))).collect()
    }

    fn segment(&mut self) -> Option<Segment> {
        let [kind, count] = self.array()?;
        let numbers = (0..count).map(|_| self.array().map(u32::from_be_bytes)).collect::<Option<Vec<u32>>>()?;
        match kind {
            AS_SET if count > 0 => Some(Segment::Set(numbers)),
            AS_SEQUENCE if count > 0 => Some(Segment::Sequence(numbers)),
            _ => None,
        }
    }

    fn prefixes(self, afi: Afi) -> Result<Vec<IpNet>, Notification> {
        let prefix = |reader: &mut Self| {
            let [length] = reader.array()?;
            let significant = reader.take(length.div_ceil(8).into())?;
            let mut bytes = [0; 16];
            bytes.get_mut(..significant.len())?.copy_from_slice(significant);
            let address = if afi == Afi::Ipv4 { IpAddr::from(*bytes.first_chunk::<4>()?) } else { IpAddr::from(bytes) };
            Some(IpNet::new(address, length).ok()?.trunc())
        };
        self.repeat(prefix).ok_or(Notification::INVALID_NETWORK)
    }
}
