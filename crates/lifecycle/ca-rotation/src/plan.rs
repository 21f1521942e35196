//! Decides what keeps a phase from ending.

use std::collections::BTreeMap;
use std::fmt;

use coracle_bootstrap::Phase;

use crate::record::Report;

/// A Node, as far as a rotation is concerned.
#[derive(Debug, Clone)]
pub(crate) struct Machine {
    pub name: String,
    pub addresses: Vec<std::net::IpAddr>,
    pub is_ready: bool,
    pub is_control_plane: bool,
    /// It runs Coracle's agent, not another kubelet.
    pub is_agent: bool,
    /// What it reports as a worker.
    pub authorities: Option<String>,
}

/// The cluster during one phase.
pub(crate) struct Snapshot<'a> {
    pub phase: Phase,
    /// What a machine reports once it has carried out the phase.
    pub wanted: &'a str,
    /// The control plane on which the command runs, which may have no Node.
    pub own_name: &'a str,
    pub machines: &'a [Machine],
    pub reports: &'a BTreeMap<String, Report>,
    /// The number of endpoints of the `kubernetes` Service.
    pub api_servers: usize,
}

/// Something that keeps a phase from ending.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holdout {
    /// Such as `node w1`.
    pub what: String,
    /// Its state, and what the user can do.
    pub why: String,
    /// Only a client or a machine that is down or cannot report may be left behind with `--force`.
    pub can_be_forced: bool,
}

impl Holdout {
    pub(crate) fn is_client(&self) -> bool {
        self.what.starts_with("client ")
    }
}

impl fmt::Display for Holdout {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.what, self.why)
    }
}

const IS_DOWN: &str = "it is not Ready: start it, or delete its Node";

impl Snapshot<'_> {
    /// Returns the control planes that have not carried out the phase. Workers hear of it only after all have.
    pub fn control_planes(&self) -> Vec<Holdout> {
        let is_done = |report: &Report| report.authorities == self.wanted && report.error.is_none();
        let listed = self.machines.iter().filter(|machine| machine.is_control_plane && machine.name != self.own_name);
        let mut expected: BTreeMap<&str, bool> = self.reports.keys().map(|name| (name.as_str(), true)).collect();
        expected.extend(listed.map(|machine| (machine.name.as_str(), machine.is_ready)).chain([(self.own_name, true)]));
        let mut found = Vec::new();
        for (name, is_ready) in expected.iter().filter(|(name, _)| !self.reports.get(**name).is_some_and(is_done)) {
            let why = match self.reports.get(*name).and_then(|report| report.error.clone()) {
                _ if !is_ready => IS_DOWN.to_owned(),
                Some(error) => error,
                None => "it has not reported yet".to_owned(),
            };
            found.push(Holdout { what: format!("control plane {name}"), why, can_be_forced: !is_ready });
        }
        if found.is_empty() && self.reports.len() < self.api_servers {
            let why = format!("{} of {} have reported", self.reports.len(), self.api_servers);
            found.push(Holdout { what: "API servers".to_owned(), why, can_be_forced: true });
        }
        found
    }

    /// Returns the workers and clients that still need the old CA, or that still trust it after it was retired.
    pub fn others(&self) -> Vec<Holdout> {
        let is_worker = |machine: &&Machine| {
            !machine.is_control_plane && machine.name != self.own_name && !self.reports.contains_key(&machine.name)
        };
        let behind = self
            .machines
            .iter()
            .filter(is_worker)
            .filter(|machine| machine.authorities.as_deref() != Some(self.wanted));
        let mut found: Vec<Holdout> = behind.filter_map(|machine| self.worker(machine)).collect();
        let mut clients: Vec<&String> = self.reports.values().flat_map(|report| &report.old_clients).collect();
        // A control plane calls another with its administrator's certificate when it joins, and replaces that itself.
        let control_planes = self.machines.iter().filter(|machine| machine.is_control_plane);
        let own: Vec<String> = control_planes
            .flat_map(|machine| &machine.addresses)
            .map(|address| format!("kubernetes-admin at {address}"))
            .collect();
        clients.retain(|client| !own.contains(*client));
        clients.sort();
        clients.dedup();
        found.extend(clients.into_iter().map(|client| {
            Holdout {
                what: format!("client {client}"),
                why:
                    "it last connected with a certificate from the old CA: give it a new one, and let it connect again"
                        .to_owned(),
                can_be_forced: true,
            }
        }));
        found
    }

    fn worker(&self, machine: &Machine) -> Option<Holdout> {
        let (why, can_be_forced) = match self.phase {
            // It accepts the new CA through the old one's signature.
            Phase::Trust => return None,
            // It catches up when it is back, or was left behind on purpose.
            Phase::Retire if !machine.is_ready || machine.authorities.is_none() => return None,
            Phase::Retire => ("it still trusts the old CA", true),
            Phase::Reissue if !machine.is_ready => (IS_DOWN, true),
            Phase::Reissue if !machine.is_agent => {
                ("another kubelet runs it: give that the new CA and new certificates, then use --force", true)
            }
            Phase::Reissue => ("it has no certificates from the new CA yet", false),
        };
        Some(Holdout { what: format!("node {}", machine.name), why: why.to_owned(), can_be_forced })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(name: &str, authorities: Option<&str>) -> Machine {
        Machine {
            name: name.to_owned(),
            addresses: vec![[192, 0, 2, 1].into()],
            is_ready: !name.ends_with("down"),
            is_control_plane: name.starts_with("cp"),
            is_agent: name != "foreign",
            authorities: authorities.map(str::to_owned),
        }
    }

    fn names(holdouts: Vec<Holdout>) -> Vec<String> {
        holdouts.into_iter().map(|holdout| holdout.what + if holdout.can_be_forced { "?" } else { "" }).collect()
    }

    #[test]
    fn every_control_plane_must_report() {
        let machines = ["cp-done", "cp-down", "cp-slow", "worker"].map(|name| machine(name, None));
        let done = Report { authorities: "new".to_owned(), ..Report::default() };
        let failed = Report { error: Some("disk full".to_owned()), ..done.clone() };
        let reports = BTreeMap::from([("cp-done".to_owned(), done), ("no-node".to_owned(), failed)]);
        let mut snapshot = Snapshot {
            phase: Phase::Trust,
            wanted: "new",
            own_name: "own",
            machines: &machines,
            reports: &reports,
            api_servers: 2,
        };
        let expected = ["cp-down?", "cp-slow", "no-node", "own"].map(|name| format!("control plane {name}"));
        assert_eq!(names(snapshot.control_planes()), expected);
        let reports = reports.clone().into_iter().take(1).collect();
        (snapshot.own_name, snapshot.machines, snapshot.reports) = ("cp-done", &[], &reports);
        assert_eq!(names(snapshot.control_planes()), ["API servers?"]);
    }

    #[test]
    fn the_old_ca_stays_while_a_worker_or_a_client_needs_it() {
        let machines = [
            ("own", None),
            ("done", Some("new")),
            ("slow", Some("old")),
            ("down", Some("old")),
            ("foreign", None),
            ("cp", None),
        ];
        let machines = machines.map(|(name, authorities)| machine(name, authorities));
        let others = |phase, old_clients: &[&str]| {
            let report = Report {
                old_clients: old_clients.iter().map(|client| (*client).to_owned()).collect(),
                ..Report::default()
            };
            let reports = &BTreeMap::from([("a".to_owned(), report.clone()), ("b".to_owned(), report)]);
            names(
                Snapshot { phase, wanted: "new", own_name: "own", machines: &machines, reports, api_servers: 1 }
                    .others(),
            )
        };
        assert!(others(Phase::Trust, &[]).is_empty());
        assert_eq!(
            others(Phase::Reissue, &["jane", "kubernetes-admin at 192.0.2.1"]),
            ["node slow", "node down?", "node foreign?", "client jane?"]
        );
        assert_eq!(others(Phase::Retire, &[]), ["node slow?"]);
    }
}
