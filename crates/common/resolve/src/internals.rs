//! What the fuzz target uses: the reading of a response, without a socket.

use std::net::IpAddr;

use hickory_proto::rr::RecordType;

use crate::Query;

/// Returns the addresses in `message`, if it is a valid response to the query for the A records of `a.test` with the ID 1.
pub fn addresses(message: &[u8]) -> Option<Vec<IpAddr>> {
    Query::new([&b"a"[..], b"test"], RecordType::A)?.match_response(1, message)?.addresses()
}
