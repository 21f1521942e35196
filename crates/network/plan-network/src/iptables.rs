//! The iptables mode: chains with kube-proxy's names, and the input of `iptables-restore --noflush` that installs them.

mod rules;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::IpAddr;

use coracle_nft::Proto;

pub use rules::ruleset;

use crate::name::hash;

/// The chains of the table `nat` that have a rule for each destination of a Service.
pub const DESTINATION_CHAINS: [&str; 2] = ["KUBE-SERVICES", "KUBE-NODEPORTS"];
const TABLES: [&str; 2] = ["filter", "nat"];
/// The names of our chains start with one of these.
const CHAIN_PREFIXES: [&str; 12] = [
    "KUBE-SERVICES",
    "KUBE-FORWARD",
    "KUBE-EXTERNAL-SERVICES",
    "KUBE-PROXY-FIREWALL",
    "KUBE-NODEPORTS",
    "KUBE-POSTROUTING",
    "KUBE-MARK-MASQ",
    "KUBE-SVC-",
    "KUBE-SVL-",
    "KUBE-EXT-",
    "KUBE-FW-",
    "KUBE-SEP-",
];
/// Table, built-in chain and target.
const JUMPS: [(&str, &str, &str); 12] = [
    ("filter", "INPUT", "KUBE-EXTERNAL-SERVICES"),
    ("filter", "INPUT", "KUBE-PROXY-FIREWALL"),
    ("filter", "FORWARD", "KUBE-SERVICES"),
    ("filter", "FORWARD", "KUBE-EXTERNAL-SERVICES"),
    ("filter", "FORWARD", "KUBE-PROXY-FIREWALL"),
    ("filter", "FORWARD", "KUBE-FORWARD"),
    ("filter", "OUTPUT", "KUBE-SERVICES"),
    ("filter", "OUTPUT", "KUBE-EXTERNAL-SERVICES"),
    ("filter", "OUTPUT", "KUBE-PROXY-FIREWALL"),
    ("nat", "PREROUTING", "KUBE-SERVICES"),
    ("nat", "OUTPUT", "KUBE-SERVICES"),
    ("nat", "POSTROUTING", "KUBE-POSTROUTING"),
];

/// The rules of each chain, by table and chain name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ruleset(BTreeMap<(&'static str, String), Vec<String>>);

/// The empty chain that says whose the other chains are. Their names are the same for every proxy.
fn owner_chain(owner: &str) -> (&'static str, String) {
    ("nat", format!("CORACLE-PROXY-{}", hash(owner)))
}

fn is_proxy_chain(name: &str) -> bool {
    CHAIN_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// What `iptables-save` shows of a proxy.
#[derive(Debug, Default)]
pub struct Listing {
    /// In iptables' own spelling, which differs from ours.
    chains: Ruleset,
    /// The rules of other chains that lead to the proxy's, with their table.
    jumps: Vec<(&'static str, String)>,
    is_ours: bool,
}

impl Listing {
    /// Reads the output of `iptables-save`. `owner` identifies the cluster whose chains are looked for.
    pub fn parse(saved: &str, owner: &str) -> Listing {
        let mut listing = Listing::default();
        let mut current = None;
        let (_, owner_chain) = owner_chain(owner);
        for line in saved.lines() {
            if let Some(name) = line.strip_prefix('*') {
                current = TABLES.into_iter().find(|table| *table == name);
            }
            let Some(table) = current else { continue };
            if let Some((name, _)) = line.strip_prefix(':').and_then(|declaration| declaration.split_once(' ')) {
                listing.is_ours |= name == owner_chain;
                if name == owner_chain || is_proxy_chain(name) {
                    listing.chains.0.insert((table, name.to_owned()), Vec::new());
                }
            } else if let Some(rule) = line.strip_prefix("-A ") {
                let (chain, matches) = rule.split_once(' ').unwrap_or((rule, ""));
                if let Some(rules) = listing.chains.0.get_mut(&(table, chain.to_owned())) {
                    rules.push(matches.to_owned());
                } else if rule.rsplit_once(" -j ").is_some_and(|(_, target)| is_proxy_chain(target)) {
                    listing.jumps.push((table, rule.to_owned()));
                }
            }
        }
        listing
    }

    /// Whether the chains belong to another proxy, and must be left alone.
    pub fn is_foreign(&self) -> bool {
        !self.is_ours && self.chains.0.contains_key(&("nat", "KUBE-SERVICES".to_owned()))
    }

    /// The input that removes our chains.
    pub fn removal(&self) -> String {
        if !self.is_ours {
            return String::new();
        }
        let jumps: Vec<_> = self.jumps.iter().map(|(table, rule)| (*table, format!("-D {rule}"))).collect();
        input(&self.chains, &Ruleset::default(), &jumps)
    }

    /// The input that leads to `desired`. A chain is kept if it was `written` as desired and has all its rules.
    pub fn repair(mut self, written: &Ruleset, desired: &Ruleset) -> String {
        for (chain, listed) in &mut self.chains.0 {
            match written.0.get(chain) {
                Some(rules) if rules.len() == listed.len() => listed.clone_from(rules),
                // Equals no desired chain, not even an empty one.
                _ => *listed = vec![String::new()],
            }
        }
        let mut missing = Vec::new();
        for (table, chain, target) in JUMPS {
            let is_jump = |rule: &str| rule.starts_with(&format!("{chain} ")) && rule.ends_with(&format!(" {target}"));
            if !self.jumps.iter().any(|(of, rule)| *of == table && is_jump(rule)) {
                let is_for_new = table == "filter" && target != "KUBE-FORWARD";
                let new = if is_for_new { "-m conntrack --ctstate NEW " } else { "" };
                let comment = "-m comment --comment \"kubernetes service rules\"";
                missing.push((table, format!("-I {chain} {new}{comment} -j {target}")));
            }
        }
        input(&self.chains, desired, &missing)
    }
}

impl Ruleset {
    /// Returns the number of chains in all tables.
    pub fn chain_count(&self) -> usize {
        self.0.len()
    }

    /// The input that rewrites the chains that differ; empty if none does.
    pub fn changes_to(&self, desired: &Ruleset) -> String {
        input(self, desired, &[])
    }
}

/// Returns the node ports and the external addresses in the output of `iptables -S` for [`DESTINATION_CHAINS`].
pub fn external_destinations(listing: &str) -> Vec<(Option<IpAddr>, Proto, u16)> {
    let is_external = |rule: &&str| rule.contains(" -j KUBE-EXT-") || rule.contains(" -j KUBE-FW-");
    listing.lines().filter(is_external).filter_map(destination).collect()
}

/// Returns what a rule matches. A node port has no address.
fn destination(rule: &str) -> Option<(Option<IpAddr>, Proto, u16)> {
    let value = |option: &str| rule.split(' ').skip_while(|word| *word != option).nth(1);
    let address = value("-d").and_then(|net| net.split('/').next()?.parse().ok());
    Some((address, Proto::parse(&value("-p")?.to_uppercase())?, value("--dport")?.parse().ok()?))
}

/// Declaring a chain flushes it, and each table is committed atomically.
fn input(old: &Ruleset, new: &Ruleset, commands: &[(&str, String)]) -> String {
    let mut text = String::new();
    for table in TABLES {
        let changed = new.0.iter().filter(|(chain, rules)| chain.0 == table && old.0.get(*chain) != Some(*rules));
        let removed = old.0.keys().filter(|chain| chain.0 == table && !new.0.contains_key(*chain));
        let mut lines = Vec::new();
        let declared = changed.clone().map(|(chain, _)| chain).chain(removed.clone());
        lines.extend(declared.map(|(_, name)| format!(":{name} - [0:0]")));
        for ((_, name), rules) in changed {
            lines.extend(rules.iter().map(|rule| format!("-A {name} {rule}")));
        }
        lines.extend(commands.iter().filter(|(of, _)| *of == table).map(|(_, command)| command.clone()));
        lines.extend(removed.map(|(_, name)| format!("-X {name}")));
        if !lines.is_empty() {
            let _ = write!(text, "*{table}\n{}\nCOMMIT\n", lines.join("\n"));
        }
    }
    text
}
