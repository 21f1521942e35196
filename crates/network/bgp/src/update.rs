//! The UPDATE message. Source: RFC 4271, section 4.3; RFC 4456, section 8; RFC 4760. Errors: RFC 7606.
//!
//! zettabgp 0.6 is not used here: it encodes AS_SEQUENCE as AS_SET, and truncated attributes make it panic or loop.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use ipnet::IpNet;

use crate::message::Notification;

pub(crate) const SAFI_UNICAST: u8 = 1;

const ORIGIN: u8 = 1;
const AS_PATH: u8 = 2;
const NEXT_HOP: u8 = 3;
const MULTI_EXIT_DISC: u8 = 4;
const LOCAL_PREF: u8 = 5;
const ATOMIC_AGGREGATE: u8 = 6;
const COMMUNITIES: u8 = 8;
const ORIGINATOR_ID: u8 = 9;
const CLUSTER_LIST: u8 = 10;
const MP_REACH_NLRI: u8 = 14;
const MP_UNREACH_NLRI: u8 = 15;
const EXTENDED_COMMUNITIES: u8 = 16;
const IPV6_EXTENDED_COMMUNITIES: u8 = 25;
const LARGE_COMMUNITIES: u8 = 32;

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
    /// Why the message's routes are among the withdrawn ones.
    pub(crate) defect: Option<Defect>,
}

/// An error for which the routes of an UPDATE are treated as withdrawn, while the session goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Defect {
    /// The type code of a malformed attribute.
    Malformed(u8),
    Truncated,
    Missing,
}

impl std::fmt::Display for Defect {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Defect::Malformed(kind) => write!(formatter, "its attribute of type {kind} is malformed"),
            Defect::Truncated => formatter.write_str("its last attribute is truncated"),
            Defect::Missing => formatter.write_str("it lacks a mandatory attribute"),
        }
    }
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

    /// Fails, which ends the session, only if the message's prefixes cannot be told. `internal` is whether the peer is
    /// in our AS.
    pub(crate) fn decode(body: &[u8], internal: bool) -> Result<Update, Notification> {
        if body == [0; 4] {
            return Ok(Update::end_of_rib(Afi::Ipv4));
        }
        let mut body = Reader(body);
        let sections = body.section(true).zip(body.section(true));
        let (withdrawn, attributes) = sections.ok_or(Notification::MALFORMED_ATTRIBUTES)?;
        let attributes = Attributes::decode(attributes, internal)?;
        let mut update =
            Update { withdrawn: withdrawn.prefixes(Afi::Ipv4)?, defect: attributes.defect, ..Update::default() };
        if let Some((afi, prefixes)) = attributes.unreachable {
            update.end_of_rib = prefixes.0.is_empty().then_some(afi);
            update.withdrawn.extend(prefixes.prefixes(afi)?);
        }
        let classic = (Afi::Ipv4, attributes.next_hop, body);
        let multiprotocol = attributes.reachable.map(|(afi, next_hop, prefixes)| (afi, Some(next_hop), prefixes));
        let mut reachable = Vec::new();
        for (afi, next_hop, prefixes) in multiprotocol.into_iter().chain([classic]) {
            let path = attributes.path(next_hop).map(Arc::new);
            reachable.extend(prefixes.prefixes(afi)?.into_iter().map(|prefix| (prefix, path.clone())));
        }
        // The defect may hide the prefixes. Source: RFC 7606, section 5.2.
        if update.defect.is_some() && reachable.is_empty() && !attributes.has_other_family {
            return Err(Notification::MALFORMED_ATTRIBUTES);
        }
        if reachable.iter().any(|(_, path)| path.is_none()) {
            update.defect.get_or_insert(Defect::Missing);
        }
        for (prefix, path) in reachable {
            match path.filter(|_| update.defect.is_none()) {
                Some(path) => update.announced.push((prefix, path)),
                None => update.withdrawn.push(prefix),
            }
        }
        Ok(update)
    }

    /// Encodes the result of one of the constructors.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut withdrawn = Vec::new();
        let mut attributes = Vec::new();
        let mut reachable = Vec::new();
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
    /// Whether the message announces routes of a family that the speaker does not know.
    has_other_family: bool,
    defect: Option<Defect>,
}

impl<'a> Attributes<'a> {
    fn decode(mut section: Reader<'a>, internal: bool) -> Result<Attributes<'a>, Notification> {
        let mut attributes = Attributes::default();
        let mut seen = BTreeSet::new();
        while !section.0.is_empty() {
            let has_prefixes = matches!(section.0, [_, MP_REACH_NLRI | MP_UNREACH_NLRI, ..]);
            let Some((flags, kind, value)) = section.attribute() else {
                attributes.defect = Some(Defect::Truncated);
                return if has_prefixes { Err(Notification::OPTIONAL_ATTRIBUTE) } else { Ok(attributes) };
            };
            let is_first = seen.insert(kind);
            if has_prefixes && !is_first {
                return Err(Notification::MALFORMED_ATTRIBUTES);
            }
            if has_prefixes {
                attributes.read_prefixes(flags, kind, value).ok_or(Notification::OPTIONAL_ATTRIBUTE)?;
            } else if is_first && attributes.read(flags, kind, value, internal).is_none() {
                attributes.defect.get_or_insert(Defect::Malformed(kind));
            }
        }
        Ok(attributes)
    }

    /// Returns `None` if the attribute is malformed, unless RFC 7606 has it discarded then.
    fn read(&mut self, flags: u8, kind: u8, value: Reader<'a>, internal: bool) -> Option<()> {
        let expected_flags = match kind {
            LOCAL_PREF | ORIGINATOR_ID | CLUSTER_LIST if !internal => return Some(()),
            ORIGIN | AS_PATH | NEXT_HOP | LOCAL_PREF => FLAG_TRANSITIVE,
            MULTI_EXIT_DISC | ORIGINATOR_ID | CLUSTER_LIST => FLAG_OPTIONAL,
            COMMUNITIES | EXTENDED_COMMUNITIES | IPV6_EXTENDED_COMMUNITIES | LARGE_COMMUNITIES => {
                FLAG_OPTIONAL | FLAG_TRANSITIVE
            }
            ATOMIC_AGGREGATE => return Some(()),
            _ => return (flags & FLAG_OPTIONAL != 0).then_some(()),
        };
        if flags != expected_flags || (value.0.is_empty() && kind != AS_PATH) {
            return None;
        }
        let has_items_of = |bytes: usize| value.0.len().is_multiple_of(bytes).then_some(());
        match kind {
            ORIGIN => {
                self.origin = Some(value.exactly().map(u8::from_be_bytes).filter(|code| *code <= ORIGIN_INCOMPLETE)?)
            }
            AS_PATH => self.as_path = Some(value.repeat(Reader::segment)?),
            NEXT_HOP => self.next_hop = Some(value.exactly::<4>()?.into()),
            LOCAL_PREF => self.local_pref = Some(u32::from_be_bytes(value.exactly()?)),
            ORIGINATOR_ID => self.originator = Some(value.exactly::<4>()?.into()),
            CLUSTER_LIST => self.cluster_list = value.repeat(|value| value.array::<4>().map(Ipv4Addr::from))?,
            MULTI_EXIT_DISC => return value.exactly::<4>().map(drop),
            COMMUNITIES => return has_items_of(4),
            EXTENDED_COMMUNITIES => return has_items_of(8),
            LARGE_COMMUNITIES => return has_items_of(12),
            _ => return has_items_of(20),
        }
        Some(())
    }

    /// Reads MP_REACH_NLRI or MP_UNREACH_NLRI.
    fn read_prefixes(&mut self, flags: u8, kind: u8, mut value: Reader<'a>) -> Option<()> {
        let [high, low, safi] = value.array().filter(|_| flags == FLAG_OPTIONAL)?;
        let Some(afi) = Afi::of(u16::from_be_bytes([high, low]), safi) else {
            self.has_other_family |= kind == MP_REACH_NLRI;
            return Some(());
        };
        if kind == MP_UNREACH_NLRI {
            self.unreachable = Some((afi, value));
            return Some(());
        }
        let mut next_hops = value.section(false)?;
        let next_hop = match (afi, next_hops.0.len()) {
            (Afi::Ipv4, 4) => next_hops.array::<4>()?.into(),
            // A link-local address may follow the global one.
            (Afi::Ipv6, 16 | 32) => next_hops.array::<16>()?.into(),
            _ => return None,
        };
        let [_reserved] = value.array()?;
        self.reachable = Some((afi, next_hop, value));
        Some(())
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

    /// The optional and transitive flags, the type code and the value.
    fn attribute(&mut self) -> Option<(u8, u8, Reader<'a>)> {
        let [flags, kind] = self.array()?;
        Some((flags & (FLAG_OPTIONAL | FLAG_TRANSITIVE), kind, self.section(flags & FLAG_EXTENDED_LENGTH != 0)?))
    }

    /// Reads items up to the end. Each must consume at least one byte.
    fn repeat<T>(mut self, item: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        std::iter::from_fn(|| (!self.0.is_empty()).then(|| item(&mut self))).collect()
    }

    fn segment(&mut self) -> Option<Segment> {
        let [kind, count] = self.array()?;
        let numbers = (0..count).map(|_| self.array().map(u32::from_be_bytes)).collect::<Option<Vec<u32>>>()?;
        match kind {
            // Source: RFC 7607.
            _ if numbers.contains(&0) => None,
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

#[cfg(test)]
mod tests;
