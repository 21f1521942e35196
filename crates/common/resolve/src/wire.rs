//! As much of the DNS message format as a stub resolver needs. Source: RFC 1035, RFC 3596, RFC 6891.

use std::net::IpAddr;

pub(crate) const TYPE_A: u16 = 1;
pub(crate) const TYPE_AAAA: u16 = 28;

pub(crate) const NOERROR: u8 = 0;
pub(crate) const FORMERR: u8 = 1;
pub(crate) const NXDOMAIN: u8 = 3;
pub(crate) const NOTIMP: u8 = 4;

const HEADER_BYTES: usize = 12;
const NAME_BYTES_MAX: usize = 255;
/// The UDP payload size that EDNS queries advertise (DNS flag day 2020).
const EDNS_PAYLOAD_BYTES: u16 = 1232;

/// One question for a recursive server.
#[derive(Debug, Clone)]
pub struct Query {
    /// The encoded question section.
    question: Vec<u8>,
    /// The DO bit.
    pub dnssec_ok: bool,
    /// The CD bit.
    pub checking_disabled: bool,
}

impl Query {
    /// A query of class IN. Returns `None` when a label is empty or too long, or the name is too long.
    pub fn new<'a>(labels: impl IntoIterator<Item = &'a [u8]>, record_type: u16) -> Option<Query> {
        let mut question = Vec::new();
        for label in labels {
            question.push(u8::try_from(label.len()).ok().filter(|length| (1..64).contains(length))?);
            question.extend_from_slice(label);
        }
        question.push(0);
        if question.len() > NAME_BYTES_MAX {
            return None;
        }
        question.extend(record_type.to_be_bytes());
        question.extend([0, 1]);
        Some(Query { question, dnssec_ok: false, checking_disabled: false })
    }

    pub(crate) fn encode(&self, id: u16, edns: bool) -> Vec<u8> {
        const RECURSION_DESIRED: u8 = 1;
        let mut message = id.to_be_bytes().to_vec();
        message.extend([RECURSION_DESIRED, u8::from(self.checking_disabled) << 4, 0, 1, 0, 0, 0, 0, 0, edns.into()]);
        message.extend(&self.question);
        if edns {
            let [high, low] = EDNS_PAYLOAD_BYTES.to_be_bytes();
            message.extend([0, 0, 41, high, low, 0, 0, u8::from(self.dnssec_ok) << 7, 0, 0, 0]);
        }
        message
    }

    /// Returns the message as a response if it has the ID and repeats the question.
    pub(crate) fn match_response(&self, id: u16, message: &[u8]) -> Option<Response> {
        const QR: u8 = 0x80;
        let (header, body) = message.split_first_chunk::<HEADER_BYTES>()?;
        if header[..2] != id.to_be_bytes() || header[2] & QR == 0 {
            return None;
        }
        let response = Response(message.to_vec());
        let repeated = body.get(..self.question.len()).is_some_and(|echo| echo.eq_ignore_ascii_case(&self.question));
        // Some servers send errors and truncated responses as a bare header. Neither carries data.
        let bare = (body.is_empty() || header[4..6] == [0, 0])
            && (response.is_truncated() || !matches!(response.code(), NOERROR | NXDOMAIN));
        (repeated || bare).then_some(response)
    }
}

/// A response with at least a whole header.
#[derive(Debug, Clone)]
pub struct Response(Vec<u8>);

impl Response {
    /// Returns the whole message, in wire format.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub(crate) fn code(&self) -> u8 {
        self.0[3] & 0x0f
    }

    pub(crate) fn is_truncated(&self) -> bool {
        self.0[2] & 0x02 != 0
    }

    /// Whether another server may do better: an error, or an empty response from a server that does not recurse.
    /// Source: glibc `send_dg`.
    pub(crate) fn is_failure(&self) -> bool {
        let authoritative = self.0[2] & 0x04 != 0;
        let recursive = self.0[3] & 0x80 != 0;
        match self.code() {
            NOERROR => self.0[6..8] == [0, 0] && !authoritative && !recursive,
            code => code != NXDOMAIN,
        }
    }

    /// The A or AAAA records of the answer section, whatever CNAMEs lead to them. `None` when it is malformed.
    pub(crate) fn addresses(&self) -> Option<Vec<IpAddr>> {
        let message = &self.0;
        let number = |at: usize| Some(u16::from_be_bytes(*message.get(at..)?.first_chunk()?));
        let mut at = HEADER_BYTES;
        for _ in 0..number(4)? {
            at = skip_name(message, at)? + 4;
        }
        let mut addresses = Vec::new();
        for _ in 0..number(6)? {
            at = skip_name(message, at)?;
            let record_type = number(at)?;
            let length = usize::from(number(at + 8)?);
            let data = message.get(at + 10..at + 10 + length)?;
            match (record_type, length) {
                (TYPE_A, 4) => addresses.push(IpAddr::from(*data.first_chunk::<4>()?)),
                (TYPE_AAAA, 16) => addresses.push(IpAddr::from(*data.first_chunk::<16>()?)),
                _ => {}
            }
            at += 10 + length;
        }
        Some(addresses)
    }
}

fn skip_name(message: &[u8], mut at: usize) -> Option<usize> {
    loop {
        match *message.get(at)? {
            0 => return Some(at + 1),
            length if length & 0xc0 == 0xc0 => return Some(at + 2),
            length => at += 1 + usize::from(length),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(name: &str) -> Option<Query> {
        Query::new(name.split('.').map(str::as_bytes), TYPE_A)
    }

    #[test]
    fn parses_addresses_within_bounds() {
        let mut message = query("a.test").unwrap().encode(7, false);
        message[7] = 2;
        // A CNAME, then the address; both names point back at the question.
        message.extend([0xc0, 12, 0, 5, 0, 1, 0, 0, 0, 1, 0, 2, 0xc0, 12]);
        message.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4, 192, 0, 2, 9]);
        assert_eq!(Response(message.clone()).addresses().unwrap(), [IpAddr::from([192, 0, 2, 9])]);
        for length in 0..message.len() {
            assert!(Response(message[..length].to_vec()).addresses().is_none());
        }
        assert!(query(&"a".repeat(64)).is_none());
    }

    #[test]
    fn response_must_match_id_and_question() {
        let query = query("a.test").unwrap();
        let mut response = query.encode(7, false);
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
