//! Decides which namespaces may use a host name.
//!
//! A name belongs to the namespace that claimed it first. The age of objects cannot tell which that was, because an old
//! object can be edited, so the control plane records the holders in a [`Ledger`].

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::Value;
use coracle_budget::{Fault, contain};
use coracle_well_known::names;
use foldhash::HashMap;

use crate::objects::{text, words};
use crate::table::covers;

/// Lists the namespaces that may use the hosts of an Ingress, a Gateway or a route, or may refer to a Service.
pub(crate) const SHARE_ANNOTATION: &str = names::SHARE_WITH;
/// The key of the rules without a host on ports 80 and 443. On other ports, `:PORT` follows.
pub(crate) const ANY_HOST: &str = "*";
/// Below the 1 MiB of a ConfigMap.
const LEDGER_BYTES_MAX: usize = 900 << 10;

/// The namespaces that hold each host name, and each port of a Gateway.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ledger(BTreeMap<String, Entry>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Entry {
    /// Several only if they shared the name before there was a ledger.
    holders: Vec<String>,
    /// Other namespaces whose wildcards or rules without a host applied to the name when it was claimed.
    wider: Vec<String>,
}

/// One object's use of a name.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Claim<'a> {
    pub key: Cow<'a, str>,
    pub namespace: &'a str,
    /// The namespace of the Gateway that admitted the route.
    pub via: Option<&'a str>,
    /// Whether it takes a name that is free. Otherwise it only uses one.
    pub takes: bool,
    pub one_label: bool,
    /// The value of [`SHARE_ANNOTATION`].
    pub shares: &'a str,
}

/// Why a claim is refused, if it is. Fails if deciding that has panicked.
pub(crate) type Verdict = Result<Option<String>, Fault>;

/// All claims of one namespace to one name, so that a decision does not have to read each.
#[derive(Default)]
struct Combined<'a> {
    /// Whether one of them, as a wildcard, covers more than one label.
    is_deep: bool,
    guests: BTreeSet<&'a str>,
}

/// The holders after all claims were heard.
pub(crate) struct Ownership<'a> {
    pub ledger: Ledger,
    /// By name and namespace.
    claims: HashMap<&'a str, HashMap<&'a str, Combined<'a>>>,
    shared: &'a [(String, String)],
}

impl Ledger {
    /// The namespace of its ConfigMap.
    pub const NAMESPACE: &str = "kube-system";
    /// The name of its ConfigMap.
    pub const NAME: &str = "coracle-ingress";

    /// Reads its ConfigMap, which has for each namespace lines with a host and the namespaces of wider rules.
    pub fn of(config_map: &Value) -> Ledger {
        let mut ledger = Ledger::default();
        for (namespace, lines) in config_map["data"].as_object().into_iter().flat_map(|data| data.iter()) {
            for mut fields in text(lines).lines().map(str::split_whitespace) {
                let Some(key) = fields.next() else { continue };
                let entry = ledger.0.entry(key.to_owned()).or_default();
                add(&mut entry.holders, namespace);
                fields.for_each(|wider| add(&mut entry.wider, wider));
            }
        }
        ledger
    }

    /// Returns the data of its ConfigMap. If that would be too large, the namespaces with the most names lose some.
    pub fn to_data(&self) -> BTreeMap<String, String> {
        let mut data = BTreeMap::<String, String>::new();
        for (key, entry) in &self.0 {
            for holder in &entry.holders {
                let lines = data.entry(holder.clone()).or_default();
                lines.push_str(key);
                entry.wider.iter().for_each(|wider| lines.extend([" ", wider]));
                lines.push('\n');
            }
        }
        let mut smallest_first = Vec::from_iter(data.iter_mut());
        smallest_first.sort_by_key(|(_, lines)| lines.len());
        let mut room = LEDGER_BYTES_MAX;
        let count = smallest_first.len();
        for (index, (namespace, lines)) in smallest_first.into_iter().enumerate() {
            let share = (room / (count - index)).saturating_sub(namespace.len());
            let kept = lines.bytes().take(share).rposition(|byte| byte == b'\n').map_or(0, |last| last + 1);
            lines.truncate(kept);
            room = room.saturating_sub(kept + namespace.len());
        }
        data.retain(|_, lines| !lines.is_empty());
        data
    }

    pub(crate) fn holds_port(&self, namespace: &str, port: u16, tls: bool) -> bool {
        self.holds(namespace, &port_key(port, tls))
    }

    pub(crate) fn holds(&self, namespace: &str, key: &str) -> bool {
        self.0.get(key).is_some_and(|entry| entry.holders.iter().any(|holder| holder == namespace))
    }

    pub(crate) fn add_port(&mut self, namespace: &str, port: u16, tls: bool) {
        add(&mut self.0.entry(port_key(port, tls)).or_default().holders, namespace);
    }

    /// Returns the namespaces besides `own` that hold one of these names in the stored ledger, or a wildcard over one.
    pub(crate) fn rivals<'c>(&self, config_map: &'c Value, own: &str) -> Vec<&'c str> {
        let keys = self.0.keys().flat_map(|key| wildcards(key).map(|(_, wildcard)| wildcard).chain([key.clone()]));
        let keys = BTreeSet::from_iter(keys);
        let is_claimed = |line: &str| line.split_whitespace().next().is_some_and(|key| keys.contains(key));

        let data = config_map["data"].as_object().into_iter().flat_map(|data| data.iter());
        let rivals = data.filter(|(namespace, lines)| *namespace != own && text(lines).lines().any(is_claimed));
        rivals.map(|(namespace, _)| namespace.as_str()).collect()
    }

    /// Returns the hosts whose entries differ, and `None` for each port that does.
    pub(crate) fn differences<'s>(&'s self, other: &'s Ledger) -> impl Iterator<Item = Option<&'s str>> {
        let keys = self.0.keys().chain(other.0.keys()).filter(|key| self.0.get(*key) != other.0.get(*key));
        keys.map(|key| match key.split(':').next() {
            Some("") => None,
            Some(ANY_HOST) => Some(""),
            _ => Some(key.as_str()),
        })
    }

    /// Replaces the entries of a host with those of `other`.
    pub(crate) fn copy_host(&mut self, host: &str, other: &Ledger) {
        let mut keys = vec![if host.is_empty() { ANY_HOST } else { host }.to_owned()];
        for ledger in [&*self, other].into_iter().filter(|_| host.is_empty()) {
            let of_ports = ledger.0.range("*:".to_owned()..).map(|(key, _)| key);
            keys.extend(of_ports.take_while(|key| key.starts_with("*:")).cloned());
        }

        for key in keys {
            match other.0.get(&key) {
                Some(entry) => self.0.insert(key, entry.clone()),
                None => self.0.remove(&key),
            };
        }
    }

    pub(crate) fn joined(&self, other: &Ledger) -> Ledger {
        Ledger(self.0.clone().into_iter().chain(other.0.clone()).collect())
    }
}

impl<'a> Ownership<'a> {
    /// Hears the claims, oldest first. Returns for each why it is refused, if it is. Without a `previous` ledger, all
    /// that share a name now keep it. `shared` has the names and namespaces that an administrator paired.
    pub fn resolve(
        previous: Option<&Ledger>,
        claims: &'a [Claim<'a>],
        shared: &'a [(String, String)],
    ) -> (Self, Vec<Verdict>) {
        let mut this = Self { ledger: previous.cloned().unwrap_or_default(), claims: HashMap::default(), shared };
        for claim in claims {
            let combined = this.claims.entry(&*claim.key).or_default().entry(claim.namespace).or_default();
            combined.is_deep |= !claim.one_label;
            combined.guests.extend(words(claim.shares).chain(claim.via));
        }
        if previous.is_none() {
            this.adopt(claims);
        }
        this.ledger.0.retain(|key, entry| {
            let claims = this.claims.get(key.as_str());
            entry.holders.retain(|holder| claims.is_some_and(|claims| claims.contains_key(holder.as_str())));
            !entry.holders.is_empty()
        });
        let mut refusals =
            Vec::from_iter(claims.iter().map(|claim| contain(|| claim.takes.then(|| this.take(claim)).flatten())));
        for (claim, refusal) in claims.iter().zip(&mut refusals).filter(|(claim, _)| !claim.takes) {
            *refusal = contain(|| this.refusal(&claim.key, claim.namespace));
        }
        (this, refusals)
    }

    /// Returns the namespaces whose wider rules apply to a name, sorted. `None` admits all.
    pub fn namespaces(&self, key: &str) -> Option<Vec<String>> {
        let entry = self.ledger.0.get(key)?;
        let own = entry.holders.iter().chain(&entry.wider).map(String::as_str);
        let mut all: BTreeSet<&str> = own.chain(self.paired(key)).collect();
        self.held(key).for_each(|(_, held)| all.extend(held.guests.iter().copied()));
        (!all.contains("*")).then(|| all.into_iter().map(str::to_owned).collect())
    }

    /// Records the names as they are used by a cluster that has had no owners.
    fn adopt(&mut self, claims: &[Claim<'_>]) {
        for claim in claims.iter().filter(|claim| claim.takes) {
            add(&mut self.ledger.0.entry(claim.key.to_string()).or_default().holders, claim.namespace);
        }
        // The oldest default backend has taken what no rule matched.
        let default = claims.iter().find(|claim| claim.key == ANY_HOST && !claim.takes).map(|claim| claim.namespace);
        if let Some((entry, namespace)) = self.ledger.0.get_mut(ANY_HOST).zip(default) {
            add(&mut entry.holders, namespace);
        }
        let before = self.ledger.clone();
        for (key, entry) in self.ledger.0.iter_mut().filter(|(key, _)| key.contains('.') || !key.starts_with('*')) {
            let wider = wildcards(key).map(|(_, wildcard)| wildcard).chain([ANY_HOST.to_owned()]);
            let wider = wider.filter_map(|key| before.0.get(&key)).flat_map(|entry| &entry.holders).map(String::as_str);
            for namespace in
                wider.chain(default).filter(|namespace| !entry.holders.iter().any(|holder| holder == namespace))
            {
                add(&mut entry.wider, namespace);
            }
        }
    }

    fn take(&mut self, claim: &Claim<'_>) -> Option<String> {
        if self.ledger.0.contains_key(&*claim.key) {
            return self.refusal(&claim.key, claim.namespace);
        }
        let mut wider = Vec::new();
        let reaches = |(depth, key): &(usize, String)| self.held(key).any(|(_, held)| *depth == 0 || held.is_deep);
        if let Some((_, wildcard)) = wildcards(&claim.key).find(reaches) {
            let is_delegated = self.held(&wildcard).any(|(holder, _)| Some(holder) == claim.via)
                || self.is_shared(&claim.key, claim.namespace);
            if let Some(refusal) = self.refusal(&wildcard, claim.namespace).filter(|_| !is_delegated) {
                return Some(refusal);
            }
            self.held(&wildcard)
                .filter(|(holder, _)| *holder != claim.namespace)
                .for_each(|(holder, _)| add(&mut wider, holder));
        }
        self.ledger.0.insert(claim.key.to_string(), Entry { holders: vec![claim.namespace.to_owned()], wider });
        None
    }

    fn refusal(&self, key: &str, namespace: &str) -> Option<String> {
        let holders = &self.ledger.0.get(key)?.holders;
        if holders.iter().any(|holder| holder == namespace) || self.is_shared(key, namespace) {
            return None;
        }
        let name = if key == ANY_HOST || key.starts_with("*:") {
            "the rules without a host belong"
        } else {
            &format!("{key} belongs")
        };
        Some(format!(
            "{name} to namespace {}, which can share with the annotation {SHARE_ANNOTATION}",
            holders.join(", ")
        ))
    }

    /// Returns the holders of a name, with their claims.
    fn held<'s>(&'s self, key: &'s str) -> impl Iterator<Item = (&'s str, &'s Combined<'s>)> {
        let holders = self.ledger.0.get(key).map(|entry| &entry.holders[..]).unwrap_or_default();
        holders.iter().filter_map(move |holder| Some((holder.as_str(), self.claims.get(key)?.get(holder.as_str())?)))
    }

    fn is_shared(&self, key: &str, namespace: &str) -> bool {
        ["*", namespace].into_iter().any(|guest| {
            self.held(key).any(|(_, held)| held.guests.contains(guest)) || self.paired(key).any(|other| other == guest)
        })
    }

    /// Returns the namespaces with which an administrator shares a name. `*` stands for all.
    fn paired<'s>(&'s self, key: &'s str) -> impl Iterator<Item = &'s str> {
        self.shared.iter().filter(move |(pattern, _)| covers(pattern, key)).map(|(_, namespace)| namespace.as_str())
    }
}

/// No host name looks like this, so a release that records no ports drops it as a name that is no longer claimed.
fn port_key(port: u16, tls: bool) -> String {
    format!(":{port}/{}", if tls { "tls" } else { "plain" })
}

/// Returns the wildcards over a name, from the longest, each with the number of labels that it covers beyond one.
pub(crate) fn wildcards(key: &str) -> impl Iterator<Item = (usize, String)> {
    key.match_indices('.')
        .map(move |(dot, _)| format!("*{}", &key[dot..]))
        .enumerate()
        .filter(move |(_, wildcard)| wildcard != key)
}

/// Adds to a sorted list without duplicates.
pub(crate) fn add(list: &mut Vec<String>, item: &str) {
    if let Err(position) = list.binary_search_by(|other| other.as_str().cmp(item)) {
        list.insert(position, item.to_owned());
    }
}
