//! Describers for NetworkPolicies and EndpointSlices.

use coracle_api_meta::{LabelSelector, Value, object::ObjectExt as _};
use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::text::{Text, list, number, or, plain, scalar_at};

/// The field names and labels that differ between ingress and egress.
struct Direction {
    kind: &'static str,
    field: &'static str,
    peers: &'static str,
    label: &'static str,
    end: &'static str,
}

const DIRECTIONS: [Direction; 2] = [
    Direction { kind: "Ingress", field: "ingress", peers: "from", label: "From", end: "source" },
    Direction { kind: "Egress", field: "egress", peers: "to", label: "To", end: "destination" },
];

pub fn policy(text: &mut Text, object: &Value) {
    text.field(0, "Name", object.name());
    text.field(0, "Namespace", object.namespace());
    text.field(0, "Created on", created(object.meta_str("creationTimestamp")));
    text.labels("Labels", object.labels());
    text.annotations("Annotations", object.annotations());
    text.raw(0, "Spec:");
    let pods = match selector(object.at(&["spec", "podSelector"])).as_str() {
        "<none>" => "<none> (Allowing the specific traffic to all pods in this namespace)".to_owned(),
        pods => pods.to_owned(),
    };
    text.raw(1, &format!("PodSelector:     {pods}"));
    let kinds: Vec<String> = list(object, &["spec", "policyTypes"]).into_iter().map(|kind| plain(Some(kind))).collect();
    for direction in DIRECTIONS {
        let field = direction.field;
        if kinds.iter().any(|kind| kind == direction.kind) {
            text.raw(1, &format!("Allowing {field} traffic:"));
            rules(text, &list(object, &["spec", field]), &direction);
        } else {
            text.raw(1, &format!("Not affecting {field} traffic"));
        }
    }
    text.raw(1, &format!("Policy Types: {}", or(&kinds.join(", "), "<none>")));
}

fn created(time: &str) -> String {
    let time = time.parse::<Timestamp>().unwrap_or_default();
    time.to_zoned(TimeZone::system()).strftime("%Y-%m-%d %H:%M:%S %z %Z").to_string()
}

fn rules(text: &mut Text, rules: &[&Value], direction: &Direction) {
    let Direction { field, peers, label, end, .. } = direction;
    if rules.is_empty() {
        return text.raw(2, &format!("<none> (Selected pods are isolated for {field} connectivity)"));
    }
    for (index, rule) in rules.iter().enumerate() {
        if index > 0 {
            text.raw(2, "----------");
        }
        let ports = list(rule, &["ports"]);
        if ports.is_empty() {
            text.raw(2, "To Port: <any> (traffic allowed to all ports)");
        }
        for port in ports {
            let first = scalar_at(port, &["port"]);
            let protocol = or(port.str_at(&["protocol"]), "TCP");
            match number(port, &["endPort"]) {
                0 => text.raw(2, &format!("To Port: {first}/{protocol}")),
                last => text.raw(2, &format!("To Port Range: {first}-{last}/{protocol}")),
            }
        }
        let all = list(rule, &[peers]);
        if all.is_empty() {
            text.raw(2, &format!("{label}: <any> (traffic not restricted by {end})"));
        }
        for peer in all {
            text.raw(2, &format!("{label}:"));
            self::peer(text, peer);
        }
    }
}

fn peer(text: &mut Text, peer: &Value) {
    for (title, field) in [("NamespaceSelector", "namespaceSelector"), ("PodSelector", "podSelector")] {
        if let Some(value) = peer.get(field) {
            text.raw(3, &format!("{title}: {}", selector(Some(value))));
        }
    }
    if let Some(block) = peer.get("ipBlock") {
        let except: Vec<String> = list(block, &["except"]).into_iter().map(|net| plain(Some(net))).collect();
        text.raw(3, "IPBlock:");
        text.raw(4, &format!("CIDR: {}", block.str_at(&["cidr"])));
        text.raw(4, &format!("Except: {}", except.join(", ")));
    }
}

fn selector(value: Option<&Value>) -> String {
    let parsed = LabelSelector::from_value(value.unwrap_or(&Value::Null));
    parsed.map(|selector| selector.to_string()).ok().filter(|text| !text.is_empty()).unwrap_or("<none>".to_owned())
}

pub fn slice(text: &mut Text, object: &Value) {
    text.field(0, "Name", object.name());
    text.field(0, "Namespace", object.namespace());
    text.labels("Labels", object.labels());
    text.annotations("Annotations", object.annotations());
    text.field(0, "AddressType", object.str_at(&["addressType"]));
    let ports = list(object, &["ports"]);
    if ports.is_empty() {
        text.raw(0, "Ports: <unset>");
    } else {
        text.raw(0, "Ports:");
        text.raw(1, "Name\tPort\tProtocol");
        text.raw(1, "----\t----\t--------");
    }
    for port in ports {
        let name = port.str_at(&["name"]);
        let number = scalar_at(port, &["port"]);
        let name = or(name, "<unset>");
        let number = or(&number, "<unset>");
        text.raw(1, &format!("{name}\t{number}\t{}", port.str_at(&["protocol"])));
    }
    let endpoints = list(object, &["endpoints"]);
    text.raw(0, if endpoints.is_empty() { "Endpoints: <none>" } else { "Endpoints:" });
    endpoints.into_iter().for_each(|endpoint| self::endpoint(text, endpoint));
}

fn endpoint(text: &mut Text, endpoint: &Value) {
    let addresses: Vec<String> = list(endpoint, &["addresses"]).into_iter().map(|value| plain(Some(value))).collect();
    text.field(1, "- Addresses", or(&addresses.join(", "), "<none>"));
    text.raw(2, "Conditions:");
    let or_unset = |path: &[&str]| or(&scalar_at(endpoint, path), "<unset>").to_owned();
    text.field(3, "Ready", or_unset(&["conditions", "ready"]));
    text.field(2, "Hostname", or_unset(&["hostname"]));
    if let Some(target) = endpoint.get("targetRef") {
        text.field(2, "TargetRef", format!("{}/{}", target.kind(), target.str_at(&["name"])));
    }
    text.field(2, "NodeName", or_unset(&["nodeName"]));
    text.field(2, "Zone", or_unset(&["zone"]));
}
