//! Judges what was read.

use std::collections::BTreeSet;

use coracle_problems::{Code, Problem, Severity};
use serde::Serialize;

use crate::{Status, etcd, nodes};

/// The result in one word.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Verdict {
    /// All checks were made, and found no problem. There may be warnings and failing work.
    Healthy,
    /// Something does not work, or does not respond.
    Broken,
    /// No problem was found, but something could not be checked.
    #[default]
    Unknown,
}

impl Status {
    /// Returns the findings of one severity.
    pub fn findings_of(&self, severity: Severity) -> impl Iterator<Item = &Problem> {
        self.findings.iter().filter(move |finding| finding.severity == severity)
    }

    /// Returns the output of `-o json`.
    pub fn to_json(&self) -> anyhow::Result<String> {
        Ok(coracle_json::to_string_pretty(self)?)
    }

    /// Adds the problems that the state shows, and sets the verdict.
    pub(crate) fn judge(mut self, is_etcd_stacked: bool) -> Self {
        self.mark_lost_control_planes();
        self.findings.extend(self.find_problems());
        let failures = etcd::problems(&self.etcd_members, &self.nodes, is_etcd_stacked);
        self.findings.extend(failures.into_iter().map(|cause| Code::EtcdFailing.because(cause)));
        self.findings.extend(etcd::warnings(&self.etcd_members).into_iter().map(|it| Code::EtcdAtRisk.because(it)));

        // All control planes write the same objects, and call the same webhooks.
        let mut seen = BTreeSet::new();
        self.findings.retain(|finding| seen.insert(finding.to_string()));
        // A control plane and its node are one process, with one log.
        let of_nodes = self.findings.iter().filter(|it| it.is(Code::WorkFailing) && !it.node.is_empty());
        let of_nodes = BTreeSet::from_iter(of_nodes.map(|finding| finding.subject.clone()));
        self.findings.retain(|it| !(it.is(Code::WorkFailing) && it.node.is_empty() && of_nodes.contains(&it.subject)));

        let has = |severity| self.findings_of(severity).next().is_some();
        self.verdict = match (has(Severity::Error), has(Severity::Unknown)) {
            (true, _) => Verdict::Broken,
            (false, true) => Verdict::Unknown,
            (false, false) => Verdict::Healthy,
        };
        self.healthy = self.verdict != Verdict::Broken;
        for finding in &self.findings {
            let lines = if finding.severity == Severity::Error { &mut self.problems } else { &mut self.warnings };
            lines.push(finding.to_string());
        }
        self
    }

    /// A control plane leaves the endpoints long before its Node is marked NotReady.
    fn mark_lost_control_planes(&mut self) {
        // A server may advertise another address than that of its Node.
        if self.api_servers.len() >= self.nodes.iter().filter(|node| node.control_plane && node.ready).count() {
            return;
        }
        let servers = self.api_servers.iter().filter_map(|server| coracle_instance::Endpoint::parse(&server.url).ok());
        let addresses: Vec<std::net::IpAddr> = servers.filter_map(|server| server.host.parse().ok()).collect();
        let is_silent = |name: &str| self.findings.iter().any(|it| it.is(Code::NodeUnreachable) && it.node == name);
        for node in self.nodes.iter_mut().filter(|node| node.control_plane && is_silent(&node.name)) {
            node.ready &= node.address.is_some_and(|address| addresses.contains(&address));
        }
    }

    fn find_problems(&self) -> Vec<Problem> {
        let mut problems = nodes::problems(&self.nodes);
        for url in self.api_servers.iter().filter(|server| !server.ready).map(|server| &server.url) {
            problems.push(Code::ApiServerDown.because(format!("API server {url} is not ready")).about(url));
        }
        for lease in self.leaders.iter().filter(|leader| leader.holder.is_empty()).map(|leader| &leader.lease) {
            problems.push(Code::NoLeader.because(format!("{lease} has no leader")).about(lease));
        }

        let versions = Vec::from_iter(self.api_servers.iter().filter_map(|it| Some((it.version.as_ref()?, &it.url))));
        if BTreeSet::from_iter(versions.iter().map(|(version, _)| version)).len() > 1 {
            let each = Vec::from_iter(versions.iter().map(|(version, url)| format!("{version} at {url}"))).join(", ");
            let cause = format!("the API servers serve different Kubernetes versions ({each})");
            problems.push(Code::VersionsDiffer.because(cause));
        }
        problems
    }
}
