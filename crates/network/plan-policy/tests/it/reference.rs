//! Evaluates NetworkPolicies as the API reference describes them, on JSON and without indexes.

use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_api_meta::ObjectExt as _;
use coracle_json::Value;
use coracle_nft::Proto;
use ipnet::IpNet;

use crate::kernel::Packet;

#[derive(Default)]
pub struct Cluster {
    /// Labels, by name.
    pub namespaces: BTreeMap<String, Value>,
    pub pods: BTreeMap<IpAddr, Value>,
    pub policies: BTreeMap<(String, String), Value>,
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn selects(selector: &Value, labels: &Value) -> bool {
    let mut equalities = selector["matchLabels"].as_object().into_iter().flatten();
    equalities.all(|(key, value)| labels[&**key] == *value)
        && selector["matchExpressions"].items().iter().all(|expression| {
            let label = &labels[text(&expression["key"])];
            let is_listed = expression["values"].items().iter().any(|value| value == label);
            match text(&expression["operator"]) {
                "In" => is_listed,
                "NotIn" => !is_listed,
                "Exists" => !label.is_null(),
                _ => label.is_null(),
            }
        })
}

impl Cluster {
    pub fn allows(&self, packet: &Packet) -> bool {
        packet.source == packet.destination
            || (!packet.from_bridge || self.pod_allows("Egress", packet))
                && (!packet.to_bridge || self.pod_allows("Ingress", packet))
    }

    fn pod_allows(&self, direction: &str, packet: &Packet) -> bool {
        let (own, other, rules, peers) = match direction {
            "Ingress" => (packet.destination, packet.source, "ingress", "from"),
            _ => (packet.source, packet.destination, "egress", "to"),
        };
        let Some(pod) = self.pods.get(&own) else { return false };
        let namespace = text(&pod["metadata"]["namespace"]);
        let specs = self.policies.iter().filter(|((of, _), _)| of == namespace).map(|(_, policy)| &policy["spec"]);
        let specs: Vec<&Value> = specs
            .filter(|spec| spec["policyTypes"].items().iter().any(|listed| text(listed) == direction))
            .filter(|spec| selects(&spec["podSelector"], &pod["metadata"]["labels"]))
            .collect();
        let any_or_none = |list: &Value, matches: &dyn Fn(&Value) -> bool| {
            list.items().iter().count() == 0 || list.items().iter().any(matches)
        };
        specs.is_empty()
            || specs.iter().flat_map(|spec| spec[rules].items().iter()).any(|rule| {
                any_or_none(&rule[peers], &|peer| self.is_peer(peer, namespace, other))
                    && any_or_none(&rule["ports"], &|port| self.is_port(port, packet))
            })
    }

    fn is_peer(&self, peer: &Value, own_namespace: &str, address: IpAddr) -> bool {
        let block = &peer["ipBlock"];
        if !block.is_null() {
            let contains = |cidr: &Value| text(cidr).parse::<IpNet>().expect("a CIDR").contains(&address);
            return contains(&block["cidr"]) && !block["except"].items().iter().any(contains);
        }
        let Some(pod) = self.pods.get(&address) else { return false };
        let namespace = text(&pod["metadata"]["namespace"]);
        let in_namespace = match &peer["namespaceSelector"] {
            Value::Null => namespace == own_namespace,
            selector => self.namespaces.get(namespace).is_some_and(|labels| selects(selector, labels)),
        };
        in_namespace && selects(&peer["podSelector"], &pod["metadata"]["labels"])
    }

    fn is_port(&self, port: &Value, packet: &Packet) -> bool {
        let has_protocol = |port: &Value| packet.protocol == Proto::parse(text(&port["protocol"]));
        let number = i64::from(packet.port);
        has_protocol(port)
            && match (&port["port"], port["port"].as_i64()) {
                (Value::Null, _) => true,
                (_, Some(first)) => (first..=port["endPort"].as_i64().unwrap_or(first)).contains(&number),
                (name, None) => self.pods.get(&packet.destination).is_some_and(|pod| {
                    pod["spec"]["containers"][0]["ports"].items().iter().any(|declared| {
                        declared["name"] == *name
                            && has_protocol(declared)
                            && declared["containerPort"].as_i64() == Some(number)
                    })
                }),
            }
    }
}
