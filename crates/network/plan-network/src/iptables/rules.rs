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
const FORWARD: &str = "KUBE-FORWARD";
/// Marks the packets of other nodes for masquerading. It exists only while a Service needs it.
const OTHER_NODES: &str = "KUBE-EXT-NODES";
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
    for net in settings.family.untranslatable() {
        rules.nat(NODE_PORTS, format!("-d {net} -j RETURN"));
    }
    for net in settings.unfiltered_addresses() {
        rules.filter(EXTERNAL_SERVICES, format!("-d {net} -j RETURN"));
    }
    rules.0.insert(("filter", FORWARD.to_owned()), Vec::new());
    for net in settings.checked_networks() {
        for side in ["-s", "-d"] {
            rules.filter(FORWARD, format!("{side} {net} -p tcp -m conntrack --ctstate INVALID -j DROP"));
        }
    }

    rules.nat(MARK, format!("-j MARK --or-mark {MARK_MASQUERADE:#x}"));
    rules.nat(POSTROUTING, format!("-m mark ! --mark {MARK_MASQUERADE:#x}/{MARK_MASQUERADE:#x} -j RETURN"));
    rules.nat(POSTROUTING, format!("-j MARK --xor-mark {MARK_MASQUERADE:#x}"));
    rules.nat(POSTROUTING, "-j MASQUERADE --random-fully".to_owned());
    for port in &planner.ports() {
        PortRules { settings, port, rules: &mut rules }.add();
    }
    if let Some(chain) = rules.0.get_mut(&("nat", OTHER_NODES.to_owned())) {
        chain.extend(planner.other_nodes().map(|address| format!("-s {address} -j {MARK}")));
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
        let is_unserved = port.endpoints(port.external_local).is_empty();
        if is_unserved {
            for address in port.external_addresses() {
                self.rules.filter(EXTERNAL_SERVICES, self.refusal(&self.to(Some(address), port.port)));
            }
        }

        let Some(number) = port.node_port else { return };
        for address in &port.listeners {
            let exemption = self.rule(&self.to(Some(*address), number), "is used by the host", "RETURN");
            self.rules.nat(NODE_PORTS, exemption.clone());
            self.rules.filter(EXTERNAL_SERVICES, exemption);
        }
        let to = self.to(None, number);
        self.rules.nat(NODE_PORTS, self.rule(&to, "node port", &external));
        if is_unserved {
            self.rules.filter(EXTERNAL_SERVICES, self.refusal(&format!("{to} {TO_HOST}")));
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
        if self.port.is_closed_on_loopback {
            let to_loopback = format!("-d {}", self.settings.family.loopback());
            rules.push(self.rule(&to_loopback, "has an endpoint that loopback cannot reach", "RETURN"));
        }
        if let Some(cluster) = self.policy_chain(false) {
            let mut clients = "";
            if self.port.external_local {
                for net in of_family(&self.settings.node.pod_cidrs, self.settings.family) {
                    rules.push(self.rule(&format!("-s {net}"), "from pods", &cluster));
                }
                clients = "-m addrtype --src-type LOCAL";
            }
            rules.extend([self.rule(clients, "masquerade", MARK), self.rule(clients, "any endpoint", &cluster)]);
            if self.port.external_local && self.port.local.is_empty() {
                rules.extend(self.short_circuit_other_nodes(&cluster));
            }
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

    /// The other nodes leave an external IP that is this node's address to this node, also for their pods.
    fn short_circuit_other_nodes(&mut self, cluster: &str) -> Vec<String> {
        let marked = format!("-m mark --mark {MARK_MASQUERADE:#x}/{MARK_MASQUERADE:#x}");
        let mut rules = Vec::new();
        for address in &self.port.own_external_ips {
            self.rules.0.entry(("nat", OTHER_NODES.to_owned())).or_default();
            let to = self.to(Some(*address), self.port.port);
            rules.push(self.rule(&to, "from other nodes", OTHER_NODES));
            rules.push(self.rule(&format!("{to} {marked}"), "from other nodes", cluster));
        }
        rules
    }

    /// A client outside the source ranges is not translated, and so is dropped by the filter table. Without endpoints no
    /// client is translated, so all are refused instead, as in kube-proxy.
    fn load_balancer(&mut self, external: &str) {
        let port = self.port;
        let has_endpoints = !port.cluster.is_empty() || !port.local.is_empty();
        let is_restricted = has_endpoints && !port.source_ranges.is_empty() && !port.load_balancer_ips.is_empty();
        let target = if is_restricted { self.chain("FW", "") } else { external.to_owned() };
        for address in &port.load_balancer_ips {
            let to = self.to(Some(*address), port.port);
            self.rules.nat(SERVICES, self.rule(&to, "loadbalancer IP", &target));
            if is_restricted {
                self.rules.filter(FIREWALL, self.rule(&to, "is not open to this source", "DROP"));
            }
        }
        if is_restricted {
            for net in &port.source_ranges {
                self.rules.nat(&target, self.rule(&format!("-s {net}"), "source range", external));
            }
        }
    }
}
