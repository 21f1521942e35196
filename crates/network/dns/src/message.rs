//! Parses queries and encodes responses.

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{DNSClass, Record, RecordType};

/// Maximum size of a UDP response without EDNS (RFC 1035).
const UDP_BYTES_PLAIN: u16 = 512;
/// Maximum size of a UDP response with EDNS, which avoids fragmentation on any path (DNS flag day 2020).
const UDP_BYTES_MAX: u16 = 1232;
/// The length prefix of a TCP message has 16 bits.
const TCP_BYTES_MAX: usize = u16::MAX as usize;
/// The size of a record with the shortest name and no data.
const RECORD_BYTES_MIN: usize = 11;

/// The transport of a query, which limits the size of its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Udp,
    Tcp,
}

/// A valid query.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    pub(crate) message: Message,
    pub(crate) query: Query,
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
    let message = match Message::from_vec(bytes) {
        Ok(message) => message,
        Err(_) => return malformed(bytes),
    };
    if message.metadata.message_type != MessageType::Query {
        return Parsed::Ignore;
    }
    if message.metadata.op_code != OpCode::Query {
        return reject(&message, ResponseCode::NotImp, transport);
    }
    if message.edns.as_ref().is_some_and(|edns| edns.version() != 0) {
        return reject(&message, ResponseCode::BADVERS, transport);
    }
    let [query] = message.queries.as_slice() else { return reject(&message, ResponseCode::FormErr, transport) };
    let transfer = matches!(query.query_type, RecordType::AXFR | RecordType::IXFR);
    if query.query_class != DNSClass::IN || transfer {
        return reject(&message, ResponseCode::Refused, transport);
    }
    let query = query.clone();
    Parsed::Request(Box::new(Request { message, query, transport }))
}

/// Responds with FORMERR if the message has a whole header and is a query.
fn malformed(bytes: &[u8]) -> Parsed {
    let (Some([a, b]), Some(flags)) = (bytes.first_chunk::<2>(), bytes.get(2)) else { return Parsed::Ignore };
    const RESPONSE: u8 = 0x80;
    if bytes.len() < 12 || flags & RESPONSE != 0 {
        return Parsed::Ignore;
    }
    let message = Message::error_msg(u16::from_be_bytes([*a, *b]), OpCode::Query, ResponseCode::FormErr);
    message.to_vec().map_or(Parsed::Ignore, Parsed::Reject)
}

fn reject(message: &Message, code: ResponseCode, transport: Transport) -> Parsed {
    let mut response = empty_response(message);
    response.metadata.response_code = code;
    encode(response, message, transport).map_or(Parsed::Ignore, Parsed::Reject)
}

/// A response without records.
fn empty_response(request: &Message) -> Message {
    let mut response = Message::response(request.metadata.id, request.metadata.op_code);
    response.metadata.recursion_desired = request.metadata.recursion_desired;
    response.metadata.checking_disabled = request.metadata.checking_disabled;
    response.metadata.recursion_available = true;
    response.queries = request.queries.clone();
    if let Some(edns) = &request.edns {
        let mut own = Edns::new();
        own.set_max_payload(UDP_BYTES_MAX);
        own.set_dnssec_ok(edns.flags().dnssec_ok);
        response.edns = Some(own);
    }
    response
}

/// The sections of a response.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Sections {
    pub(crate) code: Code,
    pub(crate) authoritative: bool,
    pub(crate) answers: Vec<Record>,
    pub(crate) authorities: Vec<Record>,
    pub(crate) additionals: Vec<Record>,
}

/// A response code that defaults to NOERROR.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Code(pub(crate) ResponseCode);

impl Default for Code {
    fn default() -> Code {
        Code(ResponseCode::NoError)
    }
}

impl Request {
    /// Encodes the response, truncated to the size that the client accepts. Returns `None` if encoding fails.
    pub(crate) fn respond(&self, sections: Sections) -> Option<Vec<u8>> {
        let mut response = empty_response(&self.message);
        response.metadata.response_code = sections.code.0;
        response.metadata.authoritative = sections.authoritative;
        response.answers = sections.answers;
        response.authorities = sections.authorities;
        response.additionals = sections.additionals;
        encode(response, &self.message, self.transport)
    }

    pub(crate) fn fail(&self) -> Option<Vec<u8>> {
        self.respond(Sections { code: Code(ResponseCode::ServFail), ..Sections::default() })
    }

    pub(crate) fn dnssec_ok(&self) -> bool {
        self.message.edns.as_ref().is_some_and(|edns| edns.flags().dnssec_ok)
    }
}

fn bytes_max(request: &Message, transport: Transport) -> usize {
    match (transport, &request.edns) {
        (Transport::Tcp, _) => TCP_BYTES_MAX,
        (Transport::Udp, None) => UDP_BYTES_PLAIN.into(),
        (Transport::Udp, Some(edns)) => edns.max_payload().clamp(UDP_BYTES_PLAIN, UDP_BYTES_MAX).into(),
    }
}

/// A response that is too long first loses its additional records, which are optional. If that is not enough, it is
/// marked as truncated and keeps as many answers as fit.
fn encode(mut response: Message, request: &Message, transport: Transport) -> Option<Vec<u8>> {
    let bytes_max = bytes_max(request, transport);
    let encoded = response.to_vec().ok()?;
    if encoded.len() <= bytes_max {
        return Some(encoded);
    }
    response.additionals.clear();
    let answers = std::mem::take(&mut response.answers);
    let mut fits = |count: usize, truncated: bool| -> Option<Vec<u8>> {
        response.answers = answers[..count].to_vec();
        response.metadata.truncation = truncated;
        if truncated {
            response.authorities.clear();
        }
        response.to_vec().ok().filter(|bytes| bytes.len() <= bytes_max)
    };
    if let Some(all) = fits(answers.len(), false) {
        return Some(all);
    }
    let too_many = answers.len().min(bytes_max / RECORD_BYTES_MIN + 1);
    let mut fitting = fits(0, true)?;
    let mut count_fits = 0;
    let mut count_fails = too_many;
    while count_fails - count_fits > 1 {
        let middle = count_fits.midpoint(count_fails);
        match fits(middle, true) {
            Some(bytes) => (fitting, count_fits) = (bytes, middle),
            None => count_fails = middle,
        }
    }
    Some(fitting)
}
