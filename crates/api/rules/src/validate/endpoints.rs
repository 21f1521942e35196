//! Validation of Endpoints and EndpointSlices.

use std::collections::BTreeSet;
use std::net::IpAddr;

use coracle_api_meta::names;

use crate::cursor::{Cursor, Errors};
use crate::formats::{ip, ip_legacy, parse_ip_sloppy, port_number};

pub fn endpoints(endpoints: &Cursor<'_>, errors: &mut Errors) {
    for subset in endpoints.get("subsets").items() {
        let ready = subset.get("addresses");
        let not_ready = subset.get("notReadyAddresses");
        let ports = subset.get("ports");
        if ready.is_empty() && not_ready.is_empty() {
            subset.required(errors, "must specify `addresses` or `notReadyAddresses`");
        }
        ready.items().iter().chain(&not_ready.items()).for_each(|item| address(item, errors));
        ports.items().iter().for_each(|item| port(item, ports.len() > 1, errors));
    }
}

fn address(address: &Cursor<'_>, errors: &mut Errors) {
    let ip = address.get("ip");
    for message in ip_legacy(ip.str(), ip.version()) {
        ip.invalid(errors, message);
    }
    let host = address.get("hostname");
    let node = address.get("nodeName");
    if !host.is_empty() {
        host.invalid_all(errors, names::is_dns1123_label(host.str()));
    }
    if node.exists() {
        node.invalid_all(errors, names::is_dns1123_subdomain(node.str()));
    }
    routable_ip(&ip, ip.str(), errors);
}

/// Rejects unspecified, loopback and link-local addresses, which other hosts cannot reach.
pub(crate) fn routable_ip(at: &Cursor<'_>, value: &str, errors: &mut Errors) {
    let Some(ip) = parse_ip_sloppy(value) else { return at.invalid_as(errors, value, "must be a valid IP address") };
    // Treat an IPv4-mapped IPv6 address as IPv4.
    let ip = ip.to_canonical();
    let (link_local, multicast) = match ip {
        IpAddr::V4(v4) => (v4.is_link_local(), v4.octets()[..3] == [224, 0, 0]),
        IpAddr::V6(v6) => (v6.is_unicast_link_local(), v6.segments()[0] & 0xff0f == 0xff02),
    };
    let checks = [
        (ip.is_unspecified(), format!("may not be unspecified ({value})")),
        (ip.is_loopback(), "may not be in the loopback range (127.0.0.0/8, ::1/128)".to_owned()),
        (link_local, "may not be in the link-local range (169.254.0.0/16, fe80::/10)".to_owned()),
        (multicast, "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)".to_owned()),
    ];
    checks.into_iter().filter(|(failed, _)| *failed).for_each(|(_, detail)| at.invalid_as(errors, value, detail));
}

fn port(port: &Cursor<'_>, name_required: bool, errors: &mut Errors) {
    let name = port.get("name");
    if !name.is_empty() {
        name.invalid_all(errors, names::is_dns1123_label(name.str()));
    } else if name_required {
        name.required(errors, "");
    }
    for message in port_number(port.int_field("port")) {
        port.get("port").invalid_as(errors, port.int_field("port"), message);
    }
    port.get("protocol").required_one_of(errors, &["SCTP", "TCP", "UDP"]);
    let application = port.get("appProtocol");
    if application.exists() {
        application.invalid_all(errors, names::is_qualified_name(application.str()));
    }
}

// EndpointSlices.

const ADDRESSES_MAX: usize = 100;
const PORTS_MAX: usize = 20_000;
const ENDPOINTS_MAX: usize = 1000;
const ZONE_HINTS_MAX: usize = 8;
const TOPOLOGY_MAX: usize = 16;
const FAMILIES: &[&str] = &["FQDN", "IPv4", "IPv6"];

pub fn slice(slice: &Cursor<'_>, errors: &mut Errors) {
    let kind = slice.get("addressType");
    kind.required_one_of(errors, FAMILIES);
    slice_ports(&slice.get("ports"), errors);
    slice_endpoints(&slice.get("endpoints"), kind.str(), errors);
}

fn slice_endpoints(endpoints: &Cursor<'_>, kind: &str, errors: &mut Errors) {
    if endpoints.len() > ENDPOINTS_MAX {
        return endpoints.too_many(errors, ENDPOINTS_MAX);
    }
    for endpoint in endpoints.items() {
        let addresses = endpoint.get("addresses");
        if addresses.is_empty() {
            addresses.required(errors, "must contain at least 1 address");
        } else if addresses.len() > ADDRESSES_MAX {
            addresses.too_many(errors, ADDRESSES_MAX);
        }
        addresses.items().iter().for_each(|address| slice_address(address, &addresses, kind, errors));
        let node = endpoint.get("nodeName");
        if node.exists() {
            node.invalid_all(errors, names::is_dns1123_subdomain(node.str()));
        }
        let topology = endpoint.get("deprecatedTopology");
        if topology.len() > TOPOLOGY_MAX {
            topology.too_many(errors, TOPOLOGY_MAX);
        }
        crate::meta::labels(&topology, errors);
        let host = endpoint.get("hostname");
        if host.exists() {
            host.invalid_all(errors, names::is_dns1123_label(host.str()));
        }
        hints(&endpoint.get("hints"), errors);
    }
}

fn slice_address(address: &Cursor<'_>, addresses: &Cursor<'_>, kind: &str, errors: &mut Errors) {
    match kind {
        "FQDN" => {
            let bare = address.str().strip_suffix('.').unwrap_or(address.str());
            let messages = names::is_dns1123_subdomain(bare);
            if !messages.is_empty() {
                address.invalid_as(errors, bare, messages.join(","));
            } else if !bare.contains('.') {
                address.invalid_as(errors, bare, "should be a domain with at least two segments separated by dots");
            }
        }
        "IPv4" | "IPv6" => {
            let messages = if kind == "IPv4" { ip_legacy(address.str(), address.version()) } else { ip(address.str()) };
            if !messages.is_empty() {
                return address.invalid_all(errors, messages);
            }
            if parse_ip_sloppy(address.str()).is_some_and(|ip| ip.to_canonical().is_ipv4() != (kind == "IPv4")) {
                // Upstream reports the path of the list, not of the element.
                addresses.invalid_as(errors, address.str(), format!("must be an {kind} address"));
            }
            routable_ip(address, address.str(), errors);
        }
        _ => {}
    }
}

type NameCheck = fn(&str) -> Vec<String>;
const HINTS: [(&str, NameCheck); 2] = [("forZones", names::is_label_value), ("forNodes", names::is_dns1123_subdomain)];

fn hints(hints: &Cursor<'_>, errors: &mut Errors) {
    for (field, check) in HINTS {
        let list = hints.get(field);
        let mut seen = BTreeSet::new();
        if list.len() > ZONE_HINTS_MAX {
            return list.too_many(errors, ZONE_HINTS_MAX);
        }
        for hint in list.items() {
            let name = hint.get("name");
            if !seen.insert(name.str()) {
                name.duplicate(errors);
            }
            name.invalid_all(errors, check(name.str()));
        }
    }
}

fn slice_ports(ports: &Cursor<'_>, errors: &mut Errors) {
    if ports.len() > PORTS_MAX {
        return ports.too_many(errors, PORTS_MAX);
    }
    let mut seen = BTreeSet::new();
    for port in ports.items() {
        let name = port.get("name");
        let application = port.get("appProtocol");
        if !name.is_empty() {
            name.invalid_all(errors, names::is_dns1123_label(name.str()));
        }
        if !seen.insert(name.str()) {
            name.duplicate(errors);
        }
        port.get("protocol").one_of(errors, &["SCTP", "TCP", "UDP"]);
        if application.exists() {
            application.invalid_all(errors, names::is_qualified_name(application.str()));
        }
    }
}

pub fn slice_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let kind = new.get("addressType");
    kind.required_one_of(errors, FAMILIES);
    slice_ports(&new.get("ports"), errors);
    if !new.get("endpoints").is_same(&old.get("endpoints")) {
        slice_endpoints(&new.get("endpoints"), kind.str(), errors);
    }
    kind.immutable(errors, &old.get("addressType"));
}
