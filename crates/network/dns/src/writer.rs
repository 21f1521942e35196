//! Encodes records into a message of a limited size. Source: RFC 1035, section 4.1.
//!
//! hickory's encoder stops compressing after 120 names, which would leave out targets of a large Service.

use std::collections::HashMap;

use hickory_proto::rr::{Name, RData, Record};
use hickory_proto::serialize::binary::BinEncodable as _;

/// The size of a message's header.
pub(crate) const HEADER_BYTES: usize = 12;
/// The high bits of a compression pointer.
const POINTER: u16 = 0xc000;

/// A message whose header is still to be filled in.
pub(crate) struct Writer {
    bytes: Vec<u8>,
    bytes_max: usize,
    /// The offset of each name that was written, and of each of its suffixes.
    offsets: HashMap<Vec<u8>, u16>,
}

impl Writer {
    /// Starts a message with its encoded question.
    pub(crate) fn new(name: &Name, question: &[u8], bytes_max: usize) -> Writer {
        let mut writer = Writer { bytes: vec![0; HEADER_BYTES], bytes_max, offsets: HashMap::new() };
        writer.name(name, false);
        writer.bytes.truncate(HEADER_BYTES);
        writer.bytes.extend(question);
        writer
    }

    /// Appends the sections up to the first record that does not fit. Returns the message, and how many records it has.
    pub(crate) fn finish<'a>(mut self, records: impl Iterator<Item = &'a Record>) -> (Vec<u8>, usize) {
        let mut count = 0;
        for record in records {
            let start = self.bytes.len();
            if self.record(record).is_none() || self.bytes.len() > self.bytes_max {
                self.bytes.truncate(start);
                break;
            }
            count += 1;
        }
        (self.bytes, count)
    }

    fn record(&mut self, record: &Record) -> Option<()> {
        self.name(&record.name, true);
        self.bytes.extend(u16::from(record.record_type()).to_be_bytes());
        self.bytes.extend(u16::from(record.dns_class).to_be_bytes());
        self.bytes.extend(record.ttl.to_be_bytes());
        self.bytes.extend([0, 0]);

        let start = self.bytes.len();
        match &record.data {
            RData::CNAME(target) => self.name(target, true),
            RData::NS(target) => self.name(target, true),
            RData::PTR(target) => self.name(target, true),
            RData::SOA(soa) => {
                self.name(&soa.mname, true);
                self.name(&soa.rname, true);
                let [refresh, retry, expire] = [soa.refresh, soa.retry, soa.expire].map(i32::cast_unsigned);
                self.bytes
                    .extend([soa.serial, refresh, retry, expire, soa.minimum].map(u32::to_be_bytes).as_flattened());
            }
            RData::SRV(srv) => {
                self.bytes.extend([srv.priority, srv.weight, srv.port].map(u16::to_be_bytes).as_flattened());
                // RFC 2782 forbids compressing the target.
                self.name(&srv.target, false);
            }
            RData::A(address) => self.bytes.extend(address.octets()),
            RData::AAAA(address) => self.bytes.extend(address.octets()),
            other => self.bytes.extend(other.to_bytes().ok()?),
        }

        let length = u16::try_from(self.bytes.len() - start).ok()?;
        self.bytes[start - 2..start].copy_from_slice(&length.to_be_bytes());
        Some(())
    }

    fn name(&mut self, name: &Name, may_compress: bool) {
        let encoded = encode_name(name);
        let mut rest = &encoded[..];
        while let [length @ 1..=u8::MAX, ..] = rest {
            match (self.offsets.get(rest), u16::try_from(self.bytes.len())) {
                (Some(offset), _) if may_compress => return self.bytes.extend((POINTER | offset).to_be_bytes()),
                (None, Ok(offset)) if offset & POINTER == 0 => drop(self.offsets.insert(rest.to_vec(), offset)),
                _ => {}
            }
            let (label, after) = rest.split_at(1 + usize::from(*length));
            self.bytes.extend(label);
            rest = after;
        }
        self.bytes.push(0);
    }
}

/// Encodes a name without compression.
pub(crate) fn encode_name(name: &Name) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(name.len() + 5);
    for label in name.iter() {
        // A label has at most 63 bytes.
        bytes.push(label.len() as u8);
        bytes.extend(label);
    }
    bytes.push(0);
    bytes
}
