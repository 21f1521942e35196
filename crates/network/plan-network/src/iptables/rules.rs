//! Renders Service ports as iptables rules.

use std::net::{IpAddr, SocketAddr};

use coracle_nft::{Family, MARK_MASQUERADE};
use ipnet::IpNet;

use super::{Ruleset, owner_chain};
use crate::name::hash;
use crate::{Planner, ServicePort, Settings};

const SERVICES: &str = "KUBE-SERVICES";
const EXTERNAL_SERVICES: &str = "KUBE-EXTERNAL-SERVICES";
const FIREWALL: &str = "KUBE-PROXY-FIREWALL";
const NODE_PORTS: &str = "KUBE-NODEPORTS";
const POSTROUTING: &str = "KUBE-POSTROUTING";
const MARK: &str = "KUBE-MARK-MASQ";
const TO_HOST: &str = "-m addrtype --dst-type LOCAL";
/// iptables accepts 255 bytes.
const COMMENT_BYTES_MAX: usize = 200;

/// All chains of the proxy. `owner` tells it from other proxies.
pub fn ruleset(planner: &Planner, owner: &str) -> Ruleset {
    let settings = planner.settings();
    let mut rules = Ruleset::default();
    rules.0.insert(owner_chain(owner), Vec::new());
    rules.0.insert(("nat", NODE_PORTS.to_owned()), Vec::new());
    for (table, chain) in [("nat", SERVICES), ("filter", SERVICES), ("filter", EXTERNAL_SERVICES), ("filter", FIREWALL)]
    {
        rules.0.insert((table, chain.to_owned()), host_socket_exemptions(settings));
    }
    rules.nat(MARK, format!("-j MARK --or-mark {MARK_MASQUERADE:#x}"));
    rules.nat(POSTROUTING, format!("-m mark ! --mark {MARK_MASQUERADE:#x}/{MARK_MASQUERADE:#x} -j RETURN"));
    rules.nat(POSTROUTING, format!("-j MARK --xor-mark {MARK_MASQUERADE:#x}"));
    rules.nat(POSTROUTING, "-j MASQUERADE --random-fully".to_owned());
    for port in &planner.ports() {
        PortRules { settings, port, rules: &mut rules }.add();
    }
    rules.nat(SERVICES, format!("{TO_HOST} {} -j {NODE_PORTS}", comment("kubernetes service nodeports")));
    for net in of_family(&settings.service_cidrs, settings.family) {
        rules.filter(SERVICES, format!("-d {net} {} -j REJECT", comment("no such service port")));
    }
    rules
}

impl Ruleset {
    fn nat(&mut self, chain: &str, rule: String) {
        self.0.entry(("nat", chain.to_owned())).or_default().push(rule);
    }

    fn filter(&mut self, chain: &str, rule: String) {
        self.0.entry(("filter", chain.to_owned())).or_default().push(rule);
    }
}

fn of_family(nets: &[IpNet], family: Family) -> impl Iterator<Item = &IpNet> {
    nets.iter().filter(move |net| Family::of(net.addr()) == family)
}

/// Keeps only characters that cannot end the quoted text.
fn comment(text: &str) -> String {
    let safe = text.chars().filter(|character| character.is_ascii_alphanumeric() || " -./:>[]".contains(*character));
    format!("-m comment --comment \"{}\"", safe.take(COMMENT_BYTES_MAX).collect::<String>())
}

fn host_socket_exemptions(settings: &Settings) -> Vec<String> {
    let mut rules = Vec::new();
    for (protocol, socket) in &settings.host_sockets {
        let address = match socket.ip() {
            address if address.is_unspecified() => TO_HOST.to_owned(),
            address if Family::of(address) == settings.family => format!("-d {address}"),
            _ => continue,
        };
        let protocol = protocol.name();
        let port = socket.port();
        let comment = comment("a socket of the node");
        rules.push(format!("{address} -p {protocol} -m {protocol} --dport {port} {comment} -j RETURN"));
    }
    rules
}

struct PortRules<'a> {
    settings: &'a Settings,
    port: &'a ServicePort,
    rules: &'a mut Ruleset,
}

impl PortRules<'_> {
    fn add(&mut self) {
        let port = self.port;
        let to_cluster_ip = self.to(Some(port.cluster_ip), port.port);
        match self.policy_chain(port.internal_local) {
            Some(chain) => self.rules.nat(SERVICES, self.rule(&to_cluster_ip, "cluster IP", &chain)),
            None => self.rules.filter(SERVICES, self.refusal(&to_cluster_ip)),
        }
        if port.node_port.is_none() && port.external_addresses().next().is_none() {
            return;
        }
        let external = self.external_chain();
        for address in &port.external_ips {
            self.rules.nat(SERVICES, self.rule(&self.to(Some(*address), port.port), "external IP", &external));
        }
        self.load_balancer(&external);
        let to_node_port = port.node_port.map(|number| self.to(None, number));
        if let Some(to) = &to_node_port {
            self.rules.nat(NODE_PORTS, self.rule(to, "node port", &external));
        }
        if port.endpoints(port.external_local).is_empty() {
            let to_addresses: Vec<String> = port.external_addresses().map(|ip| self.to(Some(ip), port.port)).collect();
            for to in to_addresses.into_iter().chain(to_node_port.map(|to| format!("{to} {TO_HOST}"))) {
                self.rules.filter(EXTERNAL_SERVICES, self.refusal(&to));
            }
        }
    }

    fn chain(&self, kind: &str, detail: &str) -> String {
        format!("KUBE-{kind}-{}", hash(&format!("{}/{}{detail}", self.port.name, self.port.protocol.name())))
    }

    fn to(&self, address: Option<IpAddr>, port: u16) -> String {
        let address = address.map(|address| format!("-d {address} "));
        let protocol = self.port.protocol.name();
        format!("{}-p {protocol} -m {protocol} --dport {port}", address.unwrap_or_default())
    }

    fn rule(&self, matches: &str, purpose: &str, target: &str) -> String {
        format!("{matches} {} -j {target}", comment(&format!("{} {purpose}", self.port.name))).trim_start().to_owned()
    }

    fn refusal(&self, to: &str) -> String {
        match self.port.cluster.is_empty() && self.port.local.is_empty() {
            true => self.rule(to, "has no endpoints", "REJECT"),
            false => self.rule(to, "has no local endpoints", "DROP"),
        }
    }

    /// The chain that picks an endpoint under a traffic policy; `None` if there is none.
    fn policy_chain(&mut self, local: bool) -> Option<String> {
        let port = self.port;
        let endpoints = Some(port.endpoints(local)).filter(|endpoints| !endpoints.is_empty())?;
        let chain = self.chain(if local { "SVL" } else { "SVC" }, "");
        let mut rules = Vec::new();
        for net in of_family(&self.settings.node.pod_cidrs, self.settings.family) {
            rules.push(self.rule(&format!("! -s {net} -d {}", port.cluster_ip), "cluster IP", MARK));
        }
        let targets: Vec<(String, String)> =
            endpoints.iter().map(|endpoint| (format!("-> {endpoint}"), self.endpoint_chain(*endpoint))).collect();
        if let Some(seconds) = port.affinity_seconds {
            for (purpose, target) in &targets {
                let known = format!("-m recent --name {target} --rcheck --seconds {seconds} --reap");
                rules.push(self.rule(&known, purpose, target));
            }
        }
        for (index, (purpose, target)) in targets.iter().enumerate() {
            let share = match targets.len() - index {
                1 => String::new(),
                remaining => format!("-m statistic --mode random --probability {:.10}", 1.0 / remaining as f64),
            };
            rules.push(self.rule(&share, purpose, target));
        }
        self.rules.0.insert(("nat", chain.clone()), rules);
        Some(chain)
    }

    fn endpoint_chain(&mut self, endpoint: SocketAddr) -> String {
        let chain = self.chain("SEP", &format!("/{endpoint}"));
        let mut matches = format!("-p {}", self.port.protocol.name());
        if self.port.affinity_seconds.is_some() {
            matches.push_str(&format!(" -m recent --name {chain} --set"));
        }
        let hairpin = self.rule(&format!("-s {}", endpoint.ip()), "hairpin", MARK);
        let translate = self.rule(&matches, "endpoint", &format!("DNAT --to-destination {endpoint}"));
        self.rules.0.insert(("nat", chain.clone()), vec![hairpin, translate]);
        chain
    }

    fn external_chain(&mut self) -> String {
        let mut rules = Vec::new();
        if let Some(cluster) = self.policy_chain(false) {
            let mut clients = "";
            if self.port.external_local {
                for net in of_family(&self.settings.node.pod_cidrs, self.settings.family) {
                    rules.push(self.rule(&format!("-s {net}"), "from pods", &cluster));
                }
                clients = "-m addrtype --src-type LOCAL";
            }
            rules.extend([self.rule(clients, "masquerade", MARK), self.rule(clients, "any endpoint", &cluster)]);
        }
        if self.port.external_local
            && let Some(local) = self.policy_chain(true)
        {
            rules.push(self.rule("", "local endpoints", &local));
        }
        let chain = self.chain("EXT", "");
        self.rules.0.insert(("nat", chain.clone()), rules);
        chain
    }

    /// A client outside the source ranges is not translated, and so is dropped by the filter table.
    fn load_balancer(&mut self, external: &str) {
        let port = self.port;
        let is_restricted = !port.source_ranges.is_empty() && !port.load_balancer_ips.is_empty();
        let target = if is_restricted { self.chain("FW", "") } else { external.to_owned() };
        for address in &port.load_balancer_ips {
            let to = self.to(Some(*address), port.port);
            self.rules.nat(SERVICES, self.rule(&to, "loadbalancer IP", &target));
            if is_restricted {
                self.rules.filter(FIREWALL, self.rule(&to, "is not open to this source", "DROP"));
            }
        }
        if is_restricted {
            let own = port.load_balancer_ips.iter().map(|address| IpNet::from(*address));
            for net in port.source_ranges.iter().copied().chain(own) {
                self.rules.nat(&target, self.rule(&format!("-s {net}"), "source range", external));
            }
        }
    }
}
