//! Says which policies decide a connection, by evaluating the rules that the planner makes of each.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::{Namespace, Pod};
use coracle_api_types::k8s_openapi::api::networking::v1::NetworkPolicy;
use coracle_nft::{Data, Expr, Family, Field, Key, Parts, Proto, Value, Verdict};

pub use crate::policy::Direction;
use crate::{LocalPod, Planner, Settings, Workload, base};

/// The objects that policies depend on.
pub struct Cluster<'a> {
    /// The policies of all namespaces.
    pub policies: &'a [NetworkPolicy],
    /// The Namespaces, whose labels namespace selectors match.
    pub namespaces: &'a [Namespace],
    /// The addresses of the cluster's DNS servers.
    pub dns_servers: &'a [IpAddr],
}

/// The first packet of a connection, after Services have been translated.
pub struct Connection<'a> {
    /// Each address comes with its pod, if it is in the pod network.
    pub source: (IpAddr, Option<&'a Pod>),
    /// The endpoint's address, with its pod if it has one.
    pub destination: (IpAddr, Option<&'a Pod>),
    /// The transport protocol.
    pub protocol: Proto,
    /// The destination port on the endpoint, not that of a Service.
    pub port: u16,
}

/// The names of the policies that matter in one direction.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// Those that select the pod.
    pub selecting: Vec<String>,
    /// Those of them that allow the connection.
    pub allowing: Vec<String>,
}

impl Decision {
    /// Returns whether no policy selects the pod, or at least one allows the connection.
    pub fn is_allowed(&self) -> bool {
        self.selecting.is_empty() || !self.allowing.is_empty()
    }
}

/// Decides the egress of the source, or the ingress of the destination.
pub fn decide(cluster: &Cluster<'_>, connection: &Connection<'_>, direction: Direction) -> Decision {
    let mut decision = Decision::default();
    let subject = if direction == Direction::Egress { connection.source } else { connection.destination };
    let (address, Some(pod)) = subject else { return decision };
    let local = |(address, pod): (IpAddr, Option<&Pod>)| {
        let pod = pod?;
        Some((address, LocalPod { namespace: pod.namespace().to_owned(), workload: Some(Arc::new(Workload::of(pod))) }))
    };
    let pods: BTreeMap<IpAddr, LocalPod> =
        [connection.source, connection.destination].into_iter().filter_map(local).collect();
    let mut planner = Planner::new(Settings { family: Family::of(address), bridge: String::new() });
    cluster.namespaces.iter().for_each(|namespace| planner.set_namespace(namespace.name(), Some(namespace)));
    planner.set_dns_servers(cluster.dns_servers);
    planner.set_local_pods(&pods);
    for policy in cluster.policies.iter().filter(|policy| policy.namespace() == pod.namespace()) {
        let key = ObjectKey::new(policy.namespace(), policy.name());
        planner.set_policy(&key, Some(policy));
        planner.plan();
        let table = planner.full_table();
        if let Some(Some(Data::Verdict(Verdict::Goto(chain)))) =
            table.elements.get(&(base::pods_map(direction), vec![Value::Address(address)]))
        {
            decision.selecting.push(key.name.clone());
            decision.allowing.extend(passes(&table, chain, connection).then(|| key.name.clone()));
        }
        planner.set_policy(&key, None);
    }
    decision
}

/// Whether a chain of a profile returns instead of dropping the packet.
fn passes(table: &Parts, chain: &str, connection: &Connection<'_>) -> bool {
    let mut rules = table.chains.get(chain).into_iter().flat_map(|chain| &chain.rules);
    match rules.find_map(|rule| verdict(table, &rule.exprs, connection)) {
        Some(Verdict::Goto(next)) => passes(table, next, connection),
        verdict => verdict != Some(&Verdict::Drop),
    }
}

fn verdict<'a>(table: &'a Parts, exprs: &'a [Expr], connection: &Connection<'_>) -> Option<&'a Verdict> {
    for expr in exprs {
        let matches = match expr {
            Expr::Counter => true,
            Expr::L4Proto(protocol) => connection.protocol == *protocol,
            Expr::DestinationPort(port) => connection.port == *port,
            Expr::InSet { fields, set, not } => lookup(table, set, fields, connection).is_some() != *not,
            Expr::VerdictMap { fields, map } => match lookup(table, map, fields, connection)? {
                Some(Data::Verdict(verdict)) => return Some(verdict),
                _ => false,
            },
            Expr::Verdict(verdict) => return Some(verdict),
            // Profiles use no other expression.
            _ => false,
        };
        if !matches {
            break;
        }
    }
    None
}

fn lookup<'a>(table: &'a Parts, set: &str, fields: &[Field], connection: &Connection<'_>) -> Option<&'a Option<Data>> {
    let matches = |(value, field): (&Value, &Field)| {
        let address = if *field == Field::Source { connection.source.0 } else { connection.destination.0 };
        match *value {
            Value::Address(only) => only == address,
            Value::AddressRange(first, last) => (first..=last).contains(&address),
            Value::Proto(protocol) => protocol == connection.protocol,
            Value::Port(only) => only == connection.port,
            Value::PortRange(first, last) => (first..=last).contains(&connection.port),
        }
    };
    let mut elements = table.elements.range((set.to_owned(), Key::new())..).take_while(|((of, _), _)| of == set);
    elements.find(|((_, key), _)| key.iter().zip(fields).all(matches)).map(|(_, data)| data)
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn names_the_policies_that_select_and_allow() {
        let pod = |app: &str| -> Pod {
            Pod::from_value(&json!({"metadata": {"namespace": "n", "name": app, "labels": {"app": app}}}))
                .expect("a pod")
        };
        let policy = |name: &str, app: &str, ingress: coracle_json::Value| {
            let spec =
                json!({"podSelector": {"matchLabels": {"app": app}}, "policyTypes": ["Ingress"], "ingress": ingress});
            NetworkPolicy::from_value(&json!({"metadata": {"namespace": "n", "name": name}, "spec": spec}))
                .expect("a policy")
        };
        let from_a =
            json!([{"from": [{"podSelector": {"matchLabels": {"app": "a"}}}], "ports": [{"port": 80, "endPort": 81}]}]);
        let block = json!([{"from": [{"ipBlock": {"cidr": "10.0.0.0/8"}}], "ports": [{"port": 81}]}]);
        let policies = [
            policy("deny", "b", json!([])),
            policy("web", "b", from_a),
            policy("block", "b", block),
            policy("other", "c", json!([{}])),
        ];
        let a = pod("a");
        let b = pod("b");
        let cluster = Cluster { policies: &policies, namespaces: &[], dns_servers: &[] };
        let decide = |port, direction| {
            let source = ([10, 0, 0, 1].into(), Some(&a));
            let destination = ([10, 0, 0, 2].into(), Some(&b));
            let decision = decide(&cluster, &Connection { source, destination, protocol: Proto::Tcp, port }, direction);
            format!("{} / {}", decision.selecting.join(" "), decision.allowing.join(" "))
        };
        let ingress = [80, 81, 82].map(|port| decide(port, Direction::Ingress));
        assert_eq!(ingress, ["deny web block / web", "deny web block / web block", "deny web block / "]);
        assert_eq!(decide(80, Direction::Egress), " / ");
    }
}
