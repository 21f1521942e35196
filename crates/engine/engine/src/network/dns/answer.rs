//! Decides how to respond to a DNS query. Source: Docker's `libnetwork/resolver.go`.

use std::net::IpAddr;

use hickory_proto::op::{Message, MessageType, OpCode, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, PTR};
use hickory_proto::rr::{Name, RData, Record, RecordType};

/// Docker's.
const TTL_SECONDS: u32 = 600;
/// The size of a UDP response that every client accepts (RFC 1035).
const UDP_BYTES_MAX: usize = 512;

/// The names of containers.
pub(super) trait Directory {
    /// Returns the addresses of a lower-case name without a final dot; none if it is unknown.
    fn addresses(&self, name: &str) -> Vec<IpAddr>;
    fn name(&self, address: IpAddr) -> Option<String>;
}

#[derive(Debug)]
pub(super) enum Outcome {
    /// It is not a query.
    Ignore,
    Respond(Vec<u8>),
    /// The name is not a container's. `failure` is the response if no upstream server has one.
    Forward {
        failure: Vec<u8>,
    },
}

pub(super) fn decide(bytes: &[u8], is_tcp: bool, directory: &dyn Directory) -> Outcome {
    let Ok(request) = Message::from_vec(bytes) else { return Outcome::Ignore };
    let is_query = request.metadata.message_type == MessageType::Query && request.metadata.op_code == OpCode::Query;
    let ([query], true) = (request.queries.as_slice(), is_query) else { return Outcome::Ignore };
    let mut response = Message::response(request.metadata.id, OpCode::Query);
    response.metadata.recursion_desired = request.metadata.recursion_desired;
    response.metadata.recursion_available = true;
    response.queries.clone_from(&request.queries);
    let Some(mut data) = look_up(&query.name, query.query_type, directory) else {
        response.metadata.response_code = ResponseCode::ServFail;
        return response.to_vec().map_or(Outcome::Ignore, |failure| Outcome::Forward { failure });
    };
    // The ID is random, so clients spread over the containers that share an alias.
    let first = usize::from(request.metadata.id).checked_rem(data.len()).unwrap_or(0);
    data.rotate_left(first);
    response.answers = data.into_iter().map(|data| Record::from_rdata(query.name.clone(), TTL_SECONDS, data)).collect();
    loop {
        match response.to_vec() {
            Ok(bytes) if is_tcp || bytes.len() <= UDP_BYTES_MAX || response.answers.is_empty() => {
                return Outcome::Respond(bytes);
            }
            Ok(_) => {
                response.answers.truncate(response.answers.len() * 3 / 4);
                response.metadata.truncation = true;
            }
            Err(_) => return Outcome::Ignore,
        }
    }
}

/// Returns `None` for a name that is not a container's. One that is may have no record of the type.
fn look_up(name: &Name, record_type: RecordType, directory: &dyn Directory) -> Option<Vec<RData>> {
    if record_type == RecordType::PTR {
        let net = name.parse_arpa_name().ok().filter(|net| net.prefix_len() == net.max_prefix_len())?;
        let target = directory.name(net.addr())?;
        return Some(vec![RData::PTR(PTR(Name::from_labels(target.split('.').map(str::as_bytes)).ok()?))]);
    }
    let labels: Vec<_> = name.iter().map(String::from_utf8_lossy).collect();
    let addresses = directory.addresses(&labels.join(".").to_ascii_lowercase());
    let data = addresses.iter().filter_map(|address| match (address, record_type) {
        (IpAddr::V4(v4), RecordType::A | RecordType::ANY) => Some(RData::A(A(*v4))),
        (IpAddr::V6(v6), RecordType::AAAA | RecordType::ANY) => Some(RData::AAAA(AAAA(*v6))),
        _ => None,
    });
    (!addresses.is_empty()).then(|| data.collect())
}

/// Returns whether an upstream server's response is to this query, and no reason to ask the next server.
pub(super) fn is_final(query: &[u8], response: &[u8]) -> bool {
    let failures = [ResponseCode::ServFail.low(), ResponseCode::Refused.low()];
    response.get(..2) == query.get(..2) && response.get(3).is_some_and(|flags| !failures.contains(&(flags & 0xf)))
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::Query;

    use super::*;

    struct Containers;

    impl Directory for Containers {
        fn addresses(&self, name: &str) -> Vec<IpAddr> {
            let count = if name == "my_db" { 1 } else { u8::from(name == "many") * 100 };
            (0..count).map(|index| [10, 0, 0, 2 + index].into()).collect()
        }

        fn name(&self, address: IpAddr) -> Option<String> {
            (address == IpAddr::from([10, 0, 0, 2])).then(|| "my_db.app".to_owned())
        }
    }

    /// Returns `None` if the query is forwarded.
    fn ask(name: &str, record_type: RecordType, is_tcp: bool) -> Option<Message> {
        let mut query = Message::new(7, MessageType::Query, OpCode::Query);
        query.queries.push(Query::query(Name::from_labels(name.split('.').map(str::as_bytes)).unwrap(), record_type));
        match decide(&query.to_vec().unwrap(), is_tcp, &Containers) {
            Outcome::Respond(bytes) => Some(Message::from_vec(&bytes).unwrap()),
            Outcome::Forward { .. } => None,
            Outcome::Ignore => panic!("{name} was ignored"),
        }
    }

    #[test]
    fn only_the_names_of_containers_are_answered() {
        let count = |name, record_type| ask(name, record_type, false).map(|response| response.answers.len());
        assert_eq!([RecordType::A, RecordType::AAAA].map(|kind| count("MY_db", kind)), [Some(1), Some(0)]);
        assert_eq!(count("2.0.0.10.in-addr.arpa", RecordType::PTR), Some(1));
        assert_eq!([count("9.0.0.10.in-addr.arpa", RecordType::PTR), count("a.test", RecordType::A)], [None, None]);
        assert!(matches!(decide(b"\0\0junk", false, &Containers), Outcome::Ignore));
    }

    #[test]
    fn a_long_answer_is_whole_only_over_tcp() {
        let [udp, tcp] = [false, true].map(|is_tcp| ask("many", RecordType::A, is_tcp).unwrap());
        assert!(udp.metadata.truncation && !udp.answers.is_empty());
        assert_eq!((tcp.metadata.truncation, tcp.answers.len()), (false, 100));
    }
}
