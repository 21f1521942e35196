//! The queries of a stub resolver, and which responses it accepts. Source: RFC 1035, RFC 5452, RFC 6891.

use std::io;
use std::net::IpAddr;

use hickory_proto::op::{Edns, Header, Message, MessageType, OpCode, Query as Question, ResponseCode};
use hickory_proto::rr::{Name, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder};

/// The UDP payload size that EDNS queries advertise (DNS flag day 2020).
const EDNS_PAYLOAD_BYTES: u16 = 1232;

/// One question for a recursive server.
#[derive(Debug, Clone)]
pub struct Query {
    question: Question,
    /// The DO bit.
    pub dnssec_ok: bool,
    /// The CD bit.
    pub checking_disabled: bool,
    /// The AD bit, which asks whether the server has validated the response. Source: RFC 6840, section 5.7.
    pub authentic_data: bool,
}

impl Query {
    /// A query of class IN. Returns `None` when a label is empty or too long, or the name is too long.
    pub fn new<'a>(labels: impl IntoIterator<Item = &'a [u8]>, record_type: RecordType) -> Option<Query> {
        let question = Question::query(Name::from_labels(labels).ok()?, record_type);
        Some(Query { question, dnssec_ok: false, checking_disabled: false, authentic_data: false })
    }

    pub(crate) fn encode(&self, id: u16, edns: bool) -> io::Result<Vec<u8>> {
        let mut message = Message::new(id, MessageType::Query, OpCode::Query);
        message.metadata.recursion_desired = true;
        message.metadata.checking_disabled = self.checking_disabled;
        message.metadata.authentic_data = self.authentic_data;
        message.add_query(self.question.clone());
        if edns {
            message.edns.insert(Edns::new()).set_max_payload(EDNS_PAYLOAD_BYTES).set_dnssec_ok(self.dnssec_ok);
        }
        message.to_vec().map_err(io::Error::other)
    }

    /// Returns the message as a response if it has the ID and repeats the question.
    pub(crate) fn match_response(&self, id: u16, message: &[u8]) -> Option<Response> {
        // The records are not read here, because a truncated response may end in the middle of one.
        let mut decoder = BinDecoder::new(message);
        let header = Header::read(&mut decoder).ok()?;
        if header.id != id || header.message_type != MessageType::Response {
            return None;
        }

        let matches = if decoder.is_empty() || header.counts.queries == 0 {
            // Some servers send errors and truncated responses as a bare header. Neither carries data.
            header.truncation || !matches!(header.response_code, ResponseCode::NoError | ResponseCode::NXDomain)
        } else {
            Question::read(&mut decoder).is_ok_and(|repeated| repeated == self.question)
        };
        matches.then(|| Response { header, message: message.to_vec() })
    }
}

/// A response with at least a whole header.
#[derive(Debug, Clone)]
pub struct Response {
    header: Header,
    message: Vec<u8>,
}

impl Response {
    /// Returns the whole message, in wire format.
    pub fn as_bytes(&self) -> &[u8] {
        &self.message
    }

    pub(crate) fn code(&self) -> ResponseCode {
        self.header.response_code
    }

    pub(crate) fn is_truncated(&self) -> bool {
        self.header.truncation
    }

    /// Whether another server may do better: an error, or an empty response from a server that does not recurse.
    /// Source: glibc `send_dg`.
    pub fn is_failure(&self) -> bool {
        let header = &self.header;
        match self.code() {
            ResponseCode::NoError => header.counts.answers == 0 && !header.authoritative && !header.recursion_available,
            code => code != ResponseCode::NXDomain,
        }
    }

    /// The A or AAAA records of the answer section, whatever CNAMEs lead to them. `None` when it is malformed.
    /// The later sections are not read, so that a fault in them does not fail the lookup.
    pub(crate) fn addresses(&self) -> Option<Vec<IpAddr>> {
        let mut decoder = BinDecoder::new(&self.message);
        let counts = Header::read(&mut decoder).ok()?.counts;
        for _ in 0..counts.queries {
            Question::read(&mut decoder).ok()?;
        }

        let mut addresses = Vec::new();
        for _ in 0..counts.answers {
            addresses.extend(Record::read(&mut decoder).ok()?.data.ip_addr());
        }
        Some(addresses)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(name: &str) -> Option<Query> {
        Query::new(name.split('.').map(str::as_bytes), RecordType::A)
    }

    #[test]
    fn parses_addresses_within_bounds() {
        let mut message = query("a.test").unwrap().encode(7, false).unwrap();
        let addresses = |message: &[u8]| query("a.test")?.match_response(7, message)?.addresses();
        message[2] |= 0x80;
        message[7] = 2;
        // A CNAME, then the address; both names point back at the question.
        message.extend([0xc0, 12, 0, 5, 0, 1, 0, 0, 0, 1, 0, 2, 0xc0, 12]);
        message.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4, 192, 0, 2, 9]);
        assert_eq!(addresses(&message).unwrap(), [IpAddr::from([192, 0, 2, 9])]);
        for length in 0..message.len() {
            assert!(addresses(&message[..length]).is_none());
        }
        assert!(query(&"a".repeat(64)).is_none());
    }

    #[test]
    fn response_must_match_id_and_question() {
        let query = query("a.test").unwrap();
        let mut response = query.encode(7, false).unwrap();
        assert!(query.match_response(7, &response).is_none(), "a query");
        response[2] |= 0x80;
        response[13] = b'A';
        response.extend([0; 9]);
        assert!(query.match_response(7, &response).is_some());
        let mut other_name = response.clone();
        other_name[13] = b'b';
        let mut other_id = response.clone();
        other_id[0] ^= 1;
        for forged in [&other_name[..], &other_id, &response[..20], &response[..12], b""] {
            assert!(query.match_response(7, forged).is_none(), "{forged:?}");
        }
    }
}
