//! Says what a node does with a packet to a Service, by reading the table that the planner makes.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use coracle_nft::{Data, Expr, Parts, Proto, Value, Verdict};

use crate::base::{CLUSTER_IPS, NO_ENDPOINT_SERVICES, SERVICE_IPS};

/// The fate of a new connection from one of the node's pods.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Translation {
    /// The chain sends it to one of the endpoints.
    To {
        /// The name of the chain that picks the endpoint.
        chain: String,
        /// The endpoints that it picks from.
        endpoints: BTreeSet<SocketAddr>,
    },
    /// The Service has no usable endpoint on any node.
    NoEndpoints,
    /// The traffic policy is Local, and all endpoints are on other nodes.
    NoLocalEndpoints,
    /// The address is a ClusterIP, but its Service does not have the port.
    NoSuchPort,
}

/// Looks the destination up in a table of nftables mode. `None` if it is no Service's.
pub fn translate(table: &Parts, protocol: Proto, destination: SocketAddr) -> Option<Translation> {
    let address = Value::Address(destination.ip());
    let verdict = |map: &str| {
        let key = vec![address, Value::Proto(protocol), Value::Port(destination.port())];
        match table.elements.get(&(map.to_owned(), key)) {
            Some(Some(Data::Verdict(verdict))) => Some(verdict),
            _ => None,
        }
    };
    match (verdict(SERVICE_IPS), verdict(NO_ENDPOINT_SERVICES)) {
        (Some(Verdict::Goto(chain)), _) => {
            Some(Translation::To { chain: chain.clone(), endpoints: endpoints(table, chain) })
        }
        (_, Some(Verdict::Drop)) => Some(Translation::NoLocalEndpoints),
        (_, Some(_)) => Some(Translation::NoEndpoints),
        _ => table.elements.contains_key(&(CLUSTER_IPS.to_owned(), vec![address])).then_some(Translation::NoSuchPort),
    }
}

/// The targets of a chain and of those that it goes to.
fn endpoints(table: &Parts, chain: &str) -> BTreeSet<SocketAddr> {
    let mut found = BTreeSet::new();
    for expr in table.chains.get(chain).into_iter().flat_map(|chain| &chain.rules).flat_map(|rule| &rule.exprs) {
        match expr {
            Expr::Dnat { address, port } => found.extend([SocketAddr::new(*address, *port)]),
            Expr::DnatRandom(all) => found.extend(all),
            Expr::Verdict(Verdict::Goto(next)) => found.extend(endpoints(table, next)),
            _ => {}
        }
    }
    found
}
