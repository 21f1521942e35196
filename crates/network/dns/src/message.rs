//! Parses queries and frames responses.

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{DNSClass, Record, RecordType};

use crate::writer::{HEADER_BYTES, Writer, encode_name};

/// Maximum size of a UDP response without EDNS (RFC 1035).
const UDP_BYTES_PLAIN: u16 = 512;
/// The payload of the largest IPv4 datagram.
const UDP_BYTES_MAX: u16 = 65_507;
/// The size of an OPT record without options.
const OPT_BYTES: usize = 11;

// The flags of the header. Source: RFC 6895, section 2.
const RESPONSE: u16 = 0x8000;
pub(crate) const AUTHORITATIVE: u16 = 0x0400;
pub(crate) const TRUNCATED: u16 = 0x0200;
const RECURSION_DESIRED: u16 = 0x0100;
pub(crate) const RECURSION_AVAILABLE: u16 = 0x0080;
pub(crate) const AUTHENTIC_DATA: u16 = 0x0020;
const CHECKING_DISABLED: u16 = 0x0010;
pub(crate) const RESPONSE_CODE: u16 = 0x000f;

/// The transport of a query, which limits the size of its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Udp,
    Tcp,
}

/// A valid query.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    id: u16,
    flags: u16,
    edns: Option<Edns>,
    pub(crate) query: Query,
    /// `query`, encoded.
    pub(crate) question: Vec<u8>,
    pub(crate) transport: Transport,
}

/// The result of parsing a received message.
#[derive(Debug)]
pub(crate) enum Parsed {
    Request(Box<Request>),
    /// An encoded error response.
    Reject(Vec<u8>),
    /// No response is sent: the message is not a query, or too short to respond to.
    Ignore,
}

/// Parses a query, and rejects what the server does not support.
pub(crate) fn parse(bytes: &[u8], transport: Transport) -> Parsed {
    let Some(&[id_high, id_low, flags_high, flags_low, ..]) = bytes.first_chunk::<HEADER_BYTES>() else {
        return Parsed::Ignore;
    };
    let id = u16::from_be_bytes([id_high, id_low]);
    let flags = u16::from_be_bytes([flags_high, flags_low]);
    if flags & RESPONSE != 0 {
        return Parsed::Ignore;
    }

    let Ok(message) = Message::from_vec(bytes) else {
        return reject(Message::new(id, MessageType::Query, OpCode::Query), ResponseCode::FormErr);
    };
    if message.metadata.op_code != OpCode::Query {
        return reject(message, ResponseCode::NotImp);
    }
    if message.edns.as_ref().is_some_and(|edns| edns.version() != 0) {
        return reject(message, ResponseCode::BADVERS);
    }
    let [query] = message.queries.as_slice() else { return reject(message, ResponseCode::FormErr) };
    let transfer = matches!(query.query_type, RecordType::AXFR | RecordType::IXFR);
    if query.query_class != DNSClass::IN || transfer {
        return reject(message, ResponseCode::Refused);
    }

    let mut question = encode_name(&query.name);
    question.extend([u16::from(query.query_type), query.query_class.into()].map(u16::to_be_bytes).as_flattened());
    Parsed::Request(Box::new(Request { id, flags, query: query.clone(), question, edns: message.edns, transport }))
}

fn reject(request: Message, code: ResponseCode) -> Parsed {
    let mut response = Message::error_msg(request.metadata.id, request.metadata.op_code, code);
    response.metadata.recursion_desired = request.metadata.recursion_desired;
    response.metadata.checking_disabled = request.metadata.checking_disabled;
    response.queries.extend(request.queries.into_iter().take(1));
    if let Some(edns) = &request.edns {
        response.edns.insert(Edns::new()).set_max_payload(edns.max_payload()).set_dnssec_ok(edns.flags().dnssec_ok);
    }
    response.to_vec().map_or(Parsed::Ignore, Parsed::Reject)
}

impl Request {
    /// Encodes an authoritative response from its answers, authority records and additional records.
    pub(crate) fn respond(&self, code: ResponseCode, sections: [&[Record]; 3]) -> Vec<u8> {
        self.encode(AUTHORITATIVE | u16::from(code), sections)
    }

    /// Encodes SERVFAIL.
    pub(crate) fn fail(&self) -> Vec<u8> {
        self.encode(ResponseCode::ServFail.into(), [&[]; 3])
    }

    fn encode(&self, flags: u16, sections: [&[Record]; 3]) -> Vec<u8> {
        let writer = Writer::new(&self.query.name, &self.question, self.bytes_max());
        let (response, written) = writer.finish(sections.into_iter().flatten());
        self.complete(response, flags, sections.map(<[_]>::len), written)
    }

    /// Fills in the header of a response, and appends the OPT record. Its sections should have `counts` records, of which
    /// the first `written` did fit. As in CoreDNS, it is marked as truncated if any record is missing.
    pub(crate) fn complete(&self, mut response: Vec<u8>, flags: u16, counts: [usize; 3], written: usize) -> Vec<u8> {
        let mut flags = flags | RESPONSE | (self.flags & (RECURSION_DESIRED | CHECKING_DISABLED));
        if written < counts.iter().sum() {
            flags |= TRUNCATED;
        }

        let answers = counts[0].min(written);
        let authorities = counts[1].min(written - answers);
        let additionals = written - answers - authorities + usize::from(self.edns.is_some());
        // A message has room for fewer than 2^16 records.
        let header = [self.id, flags, 1, answers as u16, authorities as u16, additionals as u16];
        response[..HEADER_BYTES].copy_from_slice(header.map(u16::to_be_bytes).as_flattened());

        if let Some(edns) = &self.edns {
            let [high, low] = edns.max_payload().to_be_bytes();
            response.extend([0, 0, 41, high, low, 0, 0, u8::from(self.dnssec_ok()) << 7, 0, 0, 0]);
        }
        response
    }

    /// Returns the size that the client accepts, less the OPT record.
    pub(crate) fn bytes_max(&self) -> usize {
        let size = match (self.transport, &self.edns) {
            (Transport::Tcp, _) => u16::MAX,
            (Transport::Udp, None) => UDP_BYTES_PLAIN,
            (Transport::Udp, Some(edns)) => edns.max_payload().clamp(UDP_BYTES_PLAIN, UDP_BYTES_MAX),
        };
        usize::from(size) - if self.edns.is_some() { OPT_BYTES } else { 0 }
    }

    pub(crate) fn dnssec_ok(&self) -> bool {
        self.edns.as_ref().is_some_and(|edns| edns.flags().dnssec_ok)
    }

    pub(crate) fn checking_disabled(&self) -> bool {
        self.flags & CHECKING_DISABLED != 0
    }

    pub(crate) fn authentic_data(&self) -> bool {
        self.flags & AUTHENTIC_DATA != 0
    }
}
