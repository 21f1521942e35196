//! The response of an upstream server, kept as its bytes. Only the framing of its records is read, so that a record of any
//! type and content passes.

use hickory_proto::rr::Record;
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder};

use crate::message::{AUTHENTIC_DATA, AUTHORITATIVE, RECURSION_AVAILABLE, RESPONSE_CODE, Request, TRUNCATED};
use crate::writer::HEADER_BYTES;

/// Source: `MinimalDefaultTTL` of CoreDNS.
const TTL_SECONDS_MIN: u32 = 5;
/// Source: `cache 30` in kubeadm's Corefile.
const TTL_SECONDS_MAX: u32 = 30;
const TYPE_SOA: u16 = 6;
const TYPE_OPT: u16 = 41;
const NO_ERROR: u16 = 0;
const NX_DOMAIN: u16 = 3;

/// An upstream response, without its OPT record, which is meant for one hop.
#[derive(Debug)]
pub(crate) struct Relayed {
    bytes: Vec<u8>,
    flags: u16,
    /// The number of answers and of authority records.
    counts: [usize; 2],
    question_end: usize,
    records: Vec<Span>,
    /// The TTL that all its records get at first.
    pub(crate) ttl: u32,
    /// Whether it is a success, or a denial with an SOA record. Source: RFC 2308, section 5.
    pub(crate) is_cacheable: bool,
}

/// Offsets in the message.
#[derive(Debug, Clone, Copy)]
struct Span {
    ttl: usize,
    end: usize,
}

impl Relayed {
    /// Returns `None` if the message is malformed, or has an extended response code.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Relayed> {
        let word = |at: usize| bytes.get(at..)?.first_chunk().copied().map(u16::from_be_bytes);
        let flags = word(2)?;
        let [questions, answers, authorities, additionals] = [4, 6, 8, 10].map(|at| word(at).map(usize::from));
        let counts = [answers?, authorities?];

        // Some servers send an error as a bare header.
        let (question_end, count) = match questions? {
            _ if bytes.len() == HEADER_BYTES => (HEADER_BYTES, 0),
            0 => (HEADER_BYTES, 0),
            1 => (after_name(bytes, HEADER_BYTES, false)? + 4, counts[0] + counts[1] + additionals?),
            _ => return None,
        };

        let mut records = Vec::new();
        let mut end = question_end;
        let mut shortest = None::<u32>;
        let mut has_soa = false;
        for _ in 0..count {
            let fields = after_name(bytes, end, true)?;
            let ttl = u32::from_be_bytes(*bytes.get(fields + 4..)?.first_chunk()?);
            match word(fields)? {
                TYPE_OPT if ttl >> 24 != 0 => return None,
                // Moving the records after it would break their pointers. They are additional ones, and rare.
                TYPE_OPT => break,
                kind => has_soa |= kind == TYPE_SOA,
            }
            shortest = Some(shortest.map_or(ttl, |other| other.min(ttl)));
            end = fields + 10 + usize::from(word(fields + 8)?);
            records.push(Span { ttl: fields + 4, end });
        }

        let code = flags & RESPONSE_CODE;
        Some(Relayed {
            bytes: bytes.get(..end)?.to_vec(),
            flags,
            counts: [counts[0].min(records.len()), counts[1].min(records.len().saturating_sub(counts[0]))],
            question_end,
            records,
            ttl: shortest.unwrap_or(0).clamp(TTL_SECONDS_MIN, TTL_SECONDS_MAX),
            is_cacheable: code == NO_ERROR || (code == NX_DOMAIN && has_soa),
        })
    }

    /// Returns roughly how much memory it takes.
    pub(crate) fn size(&self) -> usize {
        self.bytes.len() + self.records.len() * size_of::<Span>()
    }

    /// Returns the response to a client with the same question, in which each record has the TTL `ttl`.
    pub(crate) fn respond(&self, request: &Request, ttl: u32) -> Vec<u8> {
        let fitting = self.records.partition_point(|record| record.end <= request.bytes_max());
        let records = &self.records[..fitting];
        let end = records.last().map_or(self.question_end, |record| record.end);

        // The client's question differs only in the case of letters, so all offsets stay valid.
        let mut response = [&[0; HEADER_BYTES], &request.question[..], &self.bytes[self.question_end..end]].concat();
        for record in records {
            if let Some(field) = response.get_mut(record.ttl..record.ttl + 4) {
                field.copy_from_slice(&ttl.to_be_bytes());
            }
        }

        let mut flags = self.flags & (AUTHORITATIVE | TRUNCATED | RECURSION_AVAILABLE | RESPONSE_CODE);
        if request.authentic_data() || request.dnssec_ok() {
            flags |= self.flags & AUTHENTIC_DATA;
        }
        let [answers, authorities] = self.counts;
        request.complete(response, flags, [answers, authorities, self.records.len() - answers - authorities], fitting)
    }

    /// Decodes the answers, for a response with another question. One that cannot be decoded is left out.
    pub(crate) fn answers(&self) -> Vec<Record> {
        let starts = std::iter::once(self.question_end).chain(self.records.iter().map(|record| record.end));
        let decode = |start: usize| Record::read(&mut BinDecoder::new(&self.bytes).clone(start.try_into().ok()?)).ok();
        starts.take(self.counts[0]).filter_map(decode).collect()
    }
}

/// Returns the offset after the name that starts at `at`.
fn after_name(bytes: &[u8], mut at: usize, may_point: bool) -> Option<usize> {
    loop {
        match *bytes.get(at)? {
            0 => return Some(at + 1),
            length @ 1..64 => at += 1 + usize::from(length),
            0xc0.. if may_point => return Some(at + 2),
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{Parsed, Transport, parse};

    const QUESTION: &[u8] = b"\x01a\x04test\0\0\x41\0\x01";
    /// An HTTPS record whose data no decoder accepts.
    const RECORD: &[u8] = b"\xc0\x0c\0\x41\0\x01\0\0\x01\0\0\x01\xff";
    const OPT: &[u8] = b"\0\0\x29\x04\xd0\0\0\0\0\0\0";

    fn request(flags: u8) -> Box<Request> {
        match parse(&[&[0, 7, 1, flags, 0, 1, 0, 0, 0, 0, 0, 0], QUESTION].concat(), Transport::Udp) {
            Parsed::Request(request) => request,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn only_the_id_and_the_ttls_change() {
        let upstream = [&[9, 9, 0x81, 0xa0, 0, 1, 0, 1, 0, 0, 0, 1], QUESTION, RECORD, OPT].concat();
        let relayed = Relayed::parse(&upstream).expect("a response");
        let record = [&RECORD[..6], &[0, 0, 0, 30], &RECORD[10..]].concat();
        for (asked, flags) in [(0x20, 0xa0), (0, 0x80)] {
            let expected = [&[0, 7, 0x81, flags, 0, 1, 0, 1, 0, 0, 0, 0], QUESTION, &record].concat();
            assert_eq!(relayed.respond(&request(asked), relayed.ttl), expected);
        }
    }

    #[test]
    fn a_damaged_response_is_refused_or_relayed_within_its_bounds() {
        let upstream = [&[9, 9, 0x81, 0x80, 0, 1, 0, 1, 0, 1, 0, 1], QUESTION, RECORD, RECORD, RECORD].concat();
        for end in HEADER_BYTES + 1..upstream.len() {
            assert!(Relayed::parse(&upstream[..end]).is_none(), "{end}");
        }
        for (position, value) in (0..upstream.len()).flat_map(|at| [0, 1, 41, 0x40, 0xff].map(|value| (at, value))) {
            let mut damaged = upstream.clone();
            damaged[position] = value;
            if let Some(relayed) = Relayed::parse(&damaged) {
                assert!(relayed.respond(&request(0), 1).len() <= upstream.len() + QUESTION.len());
                assert!(relayed.answers().len() <= 3);
            }
        }
    }
}
