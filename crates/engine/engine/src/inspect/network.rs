//! Describes networks, and the networks of a container.

use std::collections::BTreeMap;

use coracle_json::{Value, json};

use super::{merge, time};
use crate::{
    Attachment, Container, DEFAULT_NETWORK, Endpoint, Engine, Network, NetworkMode, PortBinding, Result, Subnet,
};

impl Engine {
    /// Describes a network and the containers that run on it.
    pub fn inspect_network(&self, network: &Network) -> Result<Value> {
        self.describe_network(network, self.network_users(network)?)
    }

    /// Describes a network for a list. As Docker's lists do, it leaves `Containers` empty, and so reads no container.
    pub fn summarize_network(&self, network: &Network) -> Result<Value> {
        self.describe_network(network, Vec::new())
    }

    fn describe_network(&self, network: &Network, users: Vec<Container>) -> Result<Value> {
        let config = &network.config;
        let mut containers = BTreeMap::new();
        for container in users {
            let attachment = container.status.attachments.iter().find(|it| it.network == config.name);
            let address = |is_ipv4: bool| {
                let found = attachment.and_then(|it| it.addresses.iter().find(|it| it.ip.is_ipv4() == is_ipv4));
                text(found.map(|address| format!("{}/{}", address.ip, address.prefix_len)))
            };
            let endpoint = json!({
                "Name": container.config().name,
                "EndpointID": endpoint_id(&container, &network.id),
                "MacAddress": text(attachment.map(|it| mac(it.mac))),
                "IPv4Address": address(true),
                "IPv6Address": address(false),
            });
            containers.insert(container.record.id, endpoint);
        }
        let subnets: Vec<_> = self.subnets_of(network)?.iter().map(subnet).collect();
        Ok(json!({
            "Name": config.name,
            "Id": network.id,
            "Created": time(network.created_at),
            "Scope": "local",
            "Driver": network.driver_name(),
            "EnableIPv4": true,
            "EnableIPv6": config.ipv6,
            "IPAM": {"Driver": "default", "Options": (!config.ipam_options.is_empty()).then_some(&config.ipam_options), "Config": subnets},
            "Internal": config.internal,
            "Attachable": config.attachable,
            "Ingress": false,
            "ConfigFrom": {"Network": ""},
            "ConfigOnly": false,
            "Containers": containers,
            "Options": config.options,
            "Labels": config.labels,
        }))
    }
}

impl Container {
    /// Returns the field `NetworkSettings`. `known` are the engine's networks.
    #[must_use]
    pub fn network_settings(&self, known: &[Network]) -> Value {
        let config = self.config();
        let status = &self.status;
        let mut ports = port_map(&[status.ports.as_slice(), &status.implied_ports].concat());
        for port in config.exposed_ports.iter().filter(|_| status.address.is_some()) {
            ports.entry(port.clone()).or_default();
        }
        let endpoints = match &config.network {
            NetworkMode::Bridge | NetworkMode::Container(_) => config.networks.clone(),
            mode => vec![Endpoint::on(&mode.to_string())],
        };
        let attachment = |name: &str| status.attachments.iter().find(|attachment| attachment.network == name);
        let networks = endpoints.iter().map(|it| {
            let network = known.iter().find(|network| network.config.name == it.network);
            let mut details = merge([endpoint(self, it, network), addresses(attachment(&it.network))]);
            if let Some(fixed) = it.mac {
                details["MacAddress"] = json!(mac(fixed));
            }
            (it.network.as_str(), details)
        });
        let networks: BTreeMap<_, _> = networks.collect();
        let settings = json!({
            "EndpointID": text(networks.get(DEFAULT_NETWORK).and_then(|it| it["EndpointID"].as_str())),
            "SandboxKey": text((status.pid != 0).then(|| format!("/proc/{}/ns/net", status.pid))),
            "Ports": ports,
            "Networks": networks,
        });
        merge([addresses(attachment(DEFAULT_NETWORK)), settings])
    }
}

pub(super) fn port_map(ports: &[PortBinding]) -> BTreeMap<String, Option<Vec<Value>>> {
    let mut map = BTreeMap::<_, Option<Vec<_>>>::new();
    for port in ports {
        let host_port = if port.host_port == 0 { String::new() } else { port.host_port.to_string() };
        let binding = json!({"HostIp": port.host_ip.to_string(), "HostPort": host_port});
        map.entry(port.exposed_port()).or_default().get_or_insert_default().push(binding);
    }
    map
}

fn text(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

fn mac(address: [u8; 6]) -> String {
    address.map(|byte| format!("{byte:02x}")).join(":")
}

/// Half of each ID, while the container runs.
fn endpoint_id(container: &Container, network_id: &str) -> String {
    text(container.status.phase.has_processes().then(|| format!("{:.32}{network_id:.32}", container.id())))
}

fn subnet(subnet: &Subnet) -> Value {
    let mut value = json!({"Subnet": subnet.net.to_string(), "Gateway": subnet.gateway_address()});
    if let Some(range) = subnet.range {
        value["IPRange"] = json!(range.to_string());
    }
    if !subnet.reserved.is_empty() {
        value["AuxiliaryAddresses"] = json!(subnet.reserved);
    }
    value
}

fn endpoint(container: &Container, endpoint: &Endpoint, network: Option<&Network>) -> Value {
    let mut fixed = Value::Null;
    for address in endpoint.fixed_addresses() {
        let key = if address.is_ipv4() { "IPv4Address" } else { "IPv6Address" };
        fixed = merge([fixed, json!({(key): address})]);
    }
    if !endpoint.link_local.is_empty() {
        fixed = merge([fixed, json!({"LinkLocalIPs": endpoint.link_local})]);
    }
    let id = text(network.map(|it| &it.id));
    let has_dns = network.is_none_or(|it| !it.is_predefined());
    json!({
        "IPAMConfig": fixed,
        "Links": (!endpoint.links.is_empty()).then_some(&endpoint.links),
        "Aliases": (!endpoint.aliases.is_empty()).then_some(&endpoint.aliases),
        "DriverOpts": (!endpoint.options.is_empty()).then_some(&endpoint.options),
        "DNSNames": has_dns.then(|| container.record.dns_names(endpoint)),
        "NetworkID": id,
        "EndpointID": endpoint_id(container, &id),
    })
}

fn addresses(attachment: Option<&Attachment>) -> Value {
    let ipv4 = attachment.and_then(Attachment::ipv4);
    let ipv6 = attachment.and_then(Attachment::ipv6);
    json!({
        "Gateway": text(ipv4.map(|address| address.gateway)),
        "IPAddress": text(ipv4.map(|address| address.ip)),
        "IPPrefixLen": ipv4.map_or(0, |address| address.prefix_len),
        "IPv6Gateway": text(ipv6.map(|address| address.gateway)),
        "GlobalIPv6Address": text(ipv6.map(|address| address.ip)),
        "GlobalIPv6PrefixLen": ipv6.map_or(0, |address| address.prefix_len),
        "MacAddress": text(attachment.map(|attachment| mac(attachment.mac))),
    })
}
