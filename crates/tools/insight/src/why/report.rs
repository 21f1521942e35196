//! The report on one object, as data and as text.

use std::collections::HashSet;
use std::fmt;

use coracle_kubectl::Resource;
use serde::Serialize;

use super::chains::Chain;
use super::exam::{Fault, Gap};
use super::fetch::Examined;

const LINES_MAX: usize = 20;
const OTHERS_SHOWN_MAX: usize = 4;

/// Names an object.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct Subject {
    /// Such as `pod/web-1`.
    pub object: String,
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    /// Such as `pods` or `deployments.apps`. Empty if the server lacks the kind.
    pub resource: String,
    /// The object's name.
    pub name: String,
}

/// The result in one word.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Verdict {
    /// No fault was found, and all that matters could be checked.
    Healthy,
    /// A fault was found.
    Broken,
    /// No fault was found, but something that matters could not be checked.
    Unknown,
}

/// The chain from an object to the cause, which is last.
#[derive(Debug, Serialize)]
pub struct Report {
    /// Whether the verdict is `healthy`.
    pub healthy: bool,
    /// Tells a broken object from one that could not be checked.
    pub verdict: Verdict,
    /// Starts with the object that was asked about.
    pub chain: Vec<Finding>,
    /// The chains to further causes.
    pub others: Vec<Vec<Finding>>,
    /// What was checked, if no fault was found.
    pub checked: Vec<String>,
    /// What could not be checked, and why.
    pub unchecked: Vec<String>,
    /// What is doubtful or past, and no fault.
    pub notes: Vec<String>,
}

/// What is the matter with one object.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Finding {
    /// The object.
    #[serde(flatten)]
    pub subject: Subject,
    /// Its state, in one line.
    pub summary: String,
    /// The evidence, one line each.
    pub details: Vec<String>,
    /// The smallest changes that would help.
    pub remedies: Vec<String>,
}

impl Subject {
    pub(super) fn new(resource: &Resource, namespace: &str, name: &str) -> Self {
        Self {
            object: format!("{}/{name}", resource.kind.to_lowercase()),
            namespace: if resource.namespaced { namespace.to_owned() } else { String::new() },
            resource: format!("{}.{}", resource.gvr.resource, resource.gvr.group).trim_end_matches('.').to_owned(),
            name: name.to_owned(),
        }
    }

    /// Names the object for a reader who has `namespace` in mind.
    #[must_use]
    pub fn seen_from(&self, namespace: &str) -> String {
        match self.namespace.is_empty() || self.namespace == namespace {
            true => self.object.clone(),
            false => format!("{} in namespace {}", self.object, self.namespace),
        }
    }
}

impl Verdict {
    pub(super) fn of(has_fault: bool, gaps: &[&Gap]) -> Self {
        match (has_fault, gaps.iter().any(|gap| gap.is_essential)) {
            (true, _) => Self::Broken,
            (false, true) => Self::Unknown,
            (false, false) => Self::Healthy,
        }
    }
}

impl Finding {
    pub(super) fn new(subject: &Subject, fault: &Fault) -> Self {
        let Fault { summary, details, remedies, .. } = fault.clone();
        Self { subject: subject.clone(), summary, details, remedies }
    }
}

impl Report {
    /// Reports on the first root. The others are the entry points that lead to it.
    pub(super) fn of(examined: &Examined) -> Self {
        let (asked, entry_points) = examined.roots.subjects.split_at(examined.roots.subjects.len().min(1));
        let findings = |chain: &Chain<'_>| chain.iter().map(|(subject, fault)| Finding::new(subject, fault)).collect();
        let chains: Vec<Chain<'_>> = asked.iter().flat_map(|subject| examined.chains(subject)).collect();
        let mut others: Vec<Vec<Finding>> = chains.iter().map(findings).collect();
        let namespace = asked.first().map_or("", |subject| &subject.namespace);
        let mut checked = Vec::new();
        let mut gaps = Vec::new();
        let mut notes = Vec::new();
        let mut kinds = HashSet::new();
        for subject in examined.reachable(asked) {
            let (Some(examination), object) = (examined.all.get(subject), subject.seen_from(namespace)) else {
                continue;
            };
            if chains.is_empty() && !examination.checked.is_empty() && kinds.insert(&subject.resource) {
                checked.push(format!("{object}: {}", lines(&examination.checked).join("; ")));
            }
            gaps.extend(&examination.gaps);
            notes.extend(examination.notes.iter().map(|note| format!("{object} {note}")));
        }
        let mut causes: HashSet<_> = chains.iter().map(|chain| examined.cause_key(chain)).collect();
        // The other backends of an Ingress or a route are not on the way.
        let is_on_the_way = |chain: &Chain<'_>| {
            let next = chain.first().and_then(|(_, it)| it.cause.as_ref().map(|it| &it.0).or(it.towards.as_ref()));
            next.is_none_or(|next| next.resource != "services" || examined.roots.subjects.contains(next))
        };
        for chain in entry_points.iter().flat_map(|subject| examined.chains(subject)).filter(is_on_the_way) {
            if let (Some((entry, _)), Some((subject, fault))) = (chain.first(), chain.last())
                && causes.insert(examined.cause_key(&chain))
            {
                let object = subject.seen_from(namespace);
                let summary = &fault.summary;
                notes.push(format!("on the way to it, {object} {summary}: see `coracle why {}`", entry.object));
            }
        }
        let verdict = Verdict::of(!chains.is_empty(), &gaps);
        let state = |subject: &Subject| {
            Finding::new(subject, &Fault::new(examined.all.get(subject).map_or("", |it| it.summary.as_str())))
        };
        let chain = if others.is_empty() { asked.iter().map(state).collect() } else { others.remove(0) };
        let healthy = verdict == Verdict::Healthy;
        let unchecked = gap_lines(gaps);
        Self { healthy, verdict, chain, others, checked, unchecked, notes: lines(&notes) }
    }
}

/// Puts the essential gaps first.
pub(super) fn gap_lines(mut gaps: Vec<&Gap>) -> Vec<String> {
    gaps.sort_by_key(|gap| !gap.is_essential);
    lines(gaps.into_iter().map(|gap| &gap.text))
}

/// Drops repeated lines, and counts those beyond the limit.
pub(super) fn lines<'a>(all: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    let mut seen = HashSet::new();
    let mut lines: Vec<String> = all.into_iter().filter(|line| seen.insert(*line)).cloned().collect();
    if lines.len() > LINES_MAX {
        let more = lines.split_off(LINES_MAX).len();
        lines.push(format!("and {more} more"));
    }
    lines
}

pub(super) fn section(f: &mut fmt::Formatter<'_>, heading: &str, lines: &[String]) -> fmt::Result {
    if !lines.is_empty() {
        writeln!(f, "\n{heading}:")?;
    }
    lines.iter().try_for_each(|line| writeln!(f, "  - {line}"))
}

fn write_chain(f: &mut fmt::Formatter<'_>, chain: &[Finding]) -> fmt::Result {
    let namespace = chain.first().map_or("", |finding| &finding.subject.namespace);
    for (index, Finding { subject, summary, details, .. }) in chain.iter().enumerate() {
        writeln!(f, "{}{} {summary}", if index == 0 { "" } else { "because " }, subject.seen_from(namespace))?;
        details.iter().flat_map(|detail| detail.lines()).try_for_each(|line| writeln!(f, "    {line}"))?;
    }
    let remedies = chain.iter().rev().map(|finding| &finding.remedies).find(|remedies| !remedies.is_empty());
    remedies.map_or(Ok(()), |remedies| section(f, "What would help", remedies))
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_chain(f, &self.chain)?;
        for chain in self.others.iter().take(OTHERS_SHOWN_MAX) {
            write!(f, "\nAlso, ")?;
            write_chain(f, chain)?;
        }
        if self.others.len() > OTHERS_SHOWN_MAX {
            writeln!(f, "\n{} more in `-o json`.", self.others.len() - OTHERS_SHOWN_MAX)?;
        }
        if self.verdict == Verdict::Unknown {
            writeln!(f, "No fault was found, but not all that matters could be checked.")?;
        }
        section(f, if self.healthy { "Healthy, by these checks" } else { "Checked" }, &self.checked)?;
        section(f, "Not checked", &self.unchecked)?;
        section(f, "Notes", &self.notes)
    }
}
