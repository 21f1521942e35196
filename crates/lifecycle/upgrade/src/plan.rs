//! Decides what happens to each node, and in which order.

use std::path::PathBuf;

use coracle_format::human_size;
use coracle_well_known::release::{self, OLDEST, precedence};

use crate::Offer;
use crate::intent::Intent;
use crate::protocol::{Binary, Phase, Report, Role, printable};

pub(crate) struct Node {
    pub name: String,
    pub is_control_plane: bool,
    /// From the Node's annotation.
    pub version: String,
    pub state: State,
}

pub(crate) enum State {
    Known(Box<Report>),
    /// It could not be asked, for this reason.
    Unknown(String),
    Excluded,
}

/// The steps of an upgrade or a rollback.
#[derive(Debug)]
pub struct Plan {
    /// One for each node, in order.
    pub steps: Vec<Step>,
    /// Numbers the upgrades, so that a rollback takes back only the latest, however far that has come.
    pub generation: u64,
    /// Whether an earlier command has begun this upgrade.
    pub is_resumed: bool,
    /// Whether a rollback leaves an upgrade in place, because a later one has failed before it changed a node.
    pub spares_earlier: bool,
}

/// What happens to one node.
#[derive(Debug)]
pub struct Step {
    /// Its name.
    pub node: String,
    /// What it runs now.
    pub running: String,
    /// Whether it runs an API server.
    pub is_control_plane: bool,
    /// Whether an earlier command has left it in a trial.
    pub is_on_trial: bool,
    /// What is to be done.
    pub action: Action,
}

/// What is to be done, or why nothing is.
#[derive(Debug)]
pub enum Action {
    /// The node tries this binary, from this file unless it has kept it.
    Replace(Binary, Option<PathBuf>),
    /// The node needs nothing.
    Keep(&'static str),
    /// The node's owner must act. The others go ahead.
    Manual(String),
    /// No node is changed until this is resolved.
    Blocked(String),
}

impl Plan {
    /// Returns the steps that replace a binary.
    pub fn work(&self) -> impl Iterator<Item = &Step> {
        self.steps.iter().filter(|step| matches!(step.action, Action::Replace(..)))
    }

    /// A command that only repeats a finished upgrade, and fails, must not lead to the rollback of that upgrade.
    pub(crate) fn intent(&self) -> Intent {
        let is_done = self.steps.iter().all(|step| matches!(step.action, Action::Keep(_)));
        Intent::new((is_done || self.work().next().is_some()).then_some(self.generation))
    }

    /// Control planes come first, because no worker may be newer than they are.
    pub(crate) fn upgrade(mut nodes: Vec<Node>, offers: &[Offer]) -> Self {
        nodes.sort_by_key(|node| (!node.is_control_plane, node.name.clone()));
        let latest = latest_generation(&nodes);
        let is_upgraded = |report: &&Report| offers.iter().any(|offer| offer.binary == report.running);
        let upgraded: Vec<&Report> = nodes.iter().filter_map(Node::report).filter(is_upgraded).collect();

        let is_latest = upgraded.iter().any(|report| report.generation == latest && report.previous.is_some());
        Self {
            steps: nodes.iter().map(|node| node.step(upgrade_action(node, offers))).collect(),
            generation: if is_latest { latest } else { latest.saturating_add(1) },
            is_resumed: is_latest || upgraded.iter().any(|report| report.phase == Phase::OnTrial),
            spares_earlier: false,
        }
    }

    /// Workers come first, for the same reason. `intent` is that of the latest command on this machine.
    pub(crate) fn rollback(mut nodes: Vec<Node>, intent: Option<Intent>, ignores_failed: bool) -> Self {
        nodes.sort_by_key(|node| (node.is_control_plane, node.name.clone()));
        let generation = latest_generation(&nodes);
        let kept = |node: &Node| node.report().filter(|it| it.generation == generation)?.previous.clone();

        let has_later_command = intent.is_some_and(|it| it.generation.is_none_or(|number| number > generation));
        let has_later_trial = nodes.iter().filter_map(Node::report).any(|report| report.tried_generation > generation);
        let spares_earlier =
            !ignores_failed && (has_later_command || has_later_trial) && nodes.iter().any(|node| kept(node).is_some());

        let previous = |node: &Node| kept(node).filter(|_| !spares_earlier);
        let control_planes = nodes.iter().filter(|node| node.is_control_plane).filter_map(previous);
        let oldest = control_planes.min_by_key(|binary| precedence(&binary.version));

        let action = |node: &Node| match (&node.state, previous(node)) {
            (State::Excluded, _) => Action::Keep("excluded"),
            (State::Unknown(reason), _) => unknown(reason),
            (State::Known(report), previous)
                if report.phase == Phase::OnTrial && previous.as_ref() != Some(&report.running) =>
            {
                on_trial()
            }
            (State::Known(report), _) if report.role == Role::Local => Action::Keep("follows its machine"),
            (State::Known(report), Some(previous)) if report.role == Role::Managed => {
                lack_of_room(report, 0, previous.bytes).unwrap_or(Action::Replace(previous, None))
            }
            (_, previous) => match &oldest {
                Some(oldest) if precedence(&node.version) > precedence(&oldest.version) => Action::Blocked(format!(
                    "it would be newer than a control plane: install {} there first",
                    oldest.version
                )),
                _ if previous.is_some() => {
                    Action::Manual("install node/upgrade/previous of its data directory".to_owned())
                }
                _ => Action::Keep("nothing to roll back"),
            },
        };
        Self {
            steps: nodes.iter().map(|node| node.step(action(node))).collect(),
            generation,
            is_resumed: false,
            spares_earlier,
        }
    }
}

impl Node {
    fn report(&self) -> Option<&Report> {
        if let State::Known(report) = &self.state { Some(report) } else { None }
    }

    fn step(&self, action: Action) -> Step {
        let running = self.report().map_or_else(|| self.version.clone(), |report| report.running.to_string());
        let is_on_trial = self.report().is_some_and(|report| report.phase == Phase::OnTrial);
        Step { node: self.name.clone(), running, is_control_plane: self.is_control_plane, is_on_trial, action }
    }
}

fn latest_generation(nodes: &[Node]) -> u64 {
    nodes.iter().filter_map(Node::report).map(|report| report.generation).max().unwrap_or(0)
}

/// Returns the remedy, if a node's release is too old to run beside this one.
pub(crate) fn too_old(node_release: &str) -> Option<String> {
    (!release::may_run(node_release)).then(|| {
        format!(
            "its release is older than {OLDEST}: upgrade the cluster to {OLDEST} first; if that machine is gone for good, \
             delete its Node"
        )
    })
}

fn upgrade_action(node: &Node, offers: &[Offer]) -> Action {
    if let Some(remedy) = too_old(&node.version) {
        return Action::Blocked(remedy);
    }

    let release = offers.first().and_then(|offer| precedence(&offer.binary.version));
    let holds_back = node.is_control_plane && precedence(&node.version) < release;
    let report = match &node.state {
        State::Known(report) => report,
        State::Excluded if holds_back => {
            return Action::Blocked("an older control plane cannot be excluded".to_owned());
        }
        State::Excluded => return Action::Keep("excluded"),
        State::Unknown(reason) => return unknown(reason),
    };

    let offer = offers.iter().find(|offer| offer.architecture == report.architecture);
    let replace = |offer: &Offer| Action::Replace(offer.binary.clone(), Some(offer.path.clone()));
    match (&report.role, offer) {
        (Role::Local, _) => Action::Keep("follows its machine"),
        (_, Some(offer)) if offer.binary == report.running && report.phase == Phase::OnTrial => replace(offer),
        (_, Some(offer)) if offer.binary == report.running => Action::Keep("up to date"),
        _ if report.phase == Phase::OnTrial => on_trial(),
        _ if precedence(&report.running.version) > release => {
            Action::Blocked("it runs a newer release than the file's: to go back, use --rollback".to_owned())
        }
        (Role::Manual(step), _) if holds_back => Action::Blocked(printable(step)),
        (Role::Manual(step), _) => Action::Manual(printable(step)),
        (Role::Managed, None) => Action::Blocked(format!("add a file for {}", printable(&report.architecture))),
        (Role::Managed, Some(offer)) => {
            let received = report.received.as_ref().map_or(0, |(_, bytes)| *bytes);
            let kept = offer.binary.bytes.saturating_sub(received).saturating_add(report.running.bytes);
            lack_of_room(report, kept, offer.binary.bytes).unwrap_or_else(|| replace(offer))
        }
    }
}

/// `data_bytes` go into the data directory, and `install_bytes` beside the installed binary.
fn lack_of_room(report: &Report, data_bytes: u64, install_bytes: u64) -> Option<Action> {
    let lack = |place: &str, needed: u64, room: u64| {
        (needed > room).then(|| Action::Blocked(format!("it needs {} more space {place}", human_size(needed - room))))
    };
    let shared_bytes = if report.install_room_bytes.is_none() { install_bytes } else { 0 };
    lack(
        "in its data directory, above the eviction threshold",
        data_bytes.saturating_add(shared_bytes),
        report.data_room_bytes,
    )
    .or_else(|| lack("beside its binary", install_bytes, report.install_room_bytes?))
}

fn unknown(reason: &str) -> Action {
    Action::Blocked(format!("{reason}; --exclude-nodes goes on without it"))
}

fn on_trial() -> Action {
    Action::Blocked("it is trying another binary: finish that command, or wait until the node has gone back".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn binary(minor: u32) -> Binary {
        Binary { version: format!("1.{minor}.0"), sha256: minor.to_string(), bytes: 10 }
    }

    fn report(minor: u32) -> Report {
        Report { architecture: "amd64".to_owned(), running: binary(minor), data_room_bytes: 30, ..Report::default() }
    }

    fn upgraded(minor: u32, generation: u64) -> Report {
        Report { generation, previous: Some(binary(minor - 1)), ..report(minor) }
    }

    /// The node `z` is a control plane.
    fn node(name: &str, report: Report) -> Node {
        let version = report.running.version.clone();
        Node { name: name.to_owned(), is_control_plane: name == "z", version, state: State::Known(Box::new(report)) }
    }

    fn upgrade(nodes: Vec<Node>) -> Plan {
        Plan::upgrade(nodes, &[Offer { path: "new".into(), architecture: "amd64", binary: binary(5) }])
    }

    fn summary(plan: &Plan) -> String {
        let describe = |step: &Step| match &step.action {
            Action::Replace(binary, _) => format!("{}:{}", step.node, binary.version),
            Action::Keep(_) => format!("{}:keep", step.node),
            Action::Manual(_) => format!("{}:manual", step.node),
            Action::Blocked(_) => format!("{}:blocked", step.node),
        };
        plan.steps.iter().map(describe).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn each_state_has_its_action_on_a_control_plane_and_on_a_worker() {
        for (report, expected) in [
            (report(4), "z:1.5.0 a:1.5.0"),
            (report(5), "z:keep a:keep"),
            (report(10), "z:blocked a:blocked"),
            (Report { phase: Phase::OnTrial, ..report(5) }, "z:1.5.0 a:1.5.0"),
            (Report { phase: Phase::OnTrial, ..report(4) }, "z:blocked a:blocked"),
            (Report { architecture: "arm64".to_owned(), ..report(4) }, "z:blocked a:blocked"),
            (Report { data_room_bytes: 29, ..report(4) }, "z:blocked a:blocked"),
            (Report { data_room_bytes: 20, install_room_bytes: Some(10), ..report(4) }, "z:1.5.0 a:1.5.0"),
            (Report { install_room_bytes: Some(9), ..report(4) }, "z:blocked a:blocked"),
            (Report { role: Role::Manual(String::new()), ..report(4) }, "z:blocked a:manual"),
            (Report { role: Role::Manual(String::new()), ..report(5) }, "z:keep a:keep"),
            (Report { role: Role::Local, ..report(4) }, "z:keep a:keep"),
        ] {
            let plan = upgrade(vec![node("a", report.clone()), node("z", report.clone())]);
            assert_eq!(summary(&plan), expected, "{report:?}");
        }

        let both = |state: fn() -> State| {
            summary(&upgrade(["a", "z"].map(|name| Node { state: state(), ..node(name, report(3)) }).into()))
        };
        assert_eq!(both(|| State::Excluded), "z:blocked a:keep");
        assert_eq!(both(|| State::Unknown(String::new())), "z:blocked a:blocked");
    }

    #[test]
    fn a_node_that_is_too_old_stops_the_upgrade_even_if_it_is_excluded() {
        let old = || Node { version: "0.7.0".to_owned(), ..node("a", report(4)) };
        for node in [old(), Node { state: State::Excluded, ..old() }] {
            let action = &upgrade(vec![node]).steps[0].action;
            assert!(matches!(action, Action::Blocked(remedy) if remedy.contains(OLDEST)), "{action:?}");
        }
    }

    #[test]
    fn a_resumed_upgrade_keeps_its_number() {
        for (first, expected) in [(upgraded(4, 1), (2, false)), (upgraded(5, 2), (2, true)), (report(5), (2, false))] {
            let plan = upgrade(vec![node("z", first), node("a", upgraded(4, 1))]);
            assert_eq!((plan.generation, plan.is_resumed), expected);
        }
    }

    #[test]
    fn a_rollback_takes_back_only_the_latest_upgrade() {
        for (control_plane, worker, expected) in [
            (upgraded(5, 2), upgraded(5, 2), "a:1.4.0 z:1.4.0"),
            (upgraded(5, 2), upgraded(4, 1), "a:keep z:1.4.0"),
            (Report { generation: 2, ..report(4) }, upgraded(4, 1), "a:keep z:keep"),
            (upgraded(5, 2), report(5), "a:blocked z:1.4.0"),
            (upgraded(5, 2), Report { phase: Phase::OnTrial, running: binary(4), ..upgraded(5, 2) }, "a:1.4.0 z:1.4.0"),
        ] {
            assert_eq!(
                summary(&Plan::rollback(vec![node("z", control_plane), node("a", worker)], None, false)),
                expected
            );
        }
    }

    #[test]
    fn a_rollback_after_a_failed_upgrade_spares_the_one_before() {
        let repeated = |worker| Some(upgrade(vec![node("z", upgraded(5, 2)), node("a", worker)]).intent());
        for (intent, tried_generation, expected) in [
            (Some(Intent::new(None)), 2, "z:keep"),
            (Some(Intent::new(Some(3))), 2, "z:keep"),
            (None, 3, "z:keep"),
            (Some(Intent::new(Some(1))), 2, "z:1.4.0"),
            (repeated(upgraded(5, 2)), 2, "z:1.4.0"),
            (repeated(report(4)), 2, "z:1.4.0"),
            (repeated(report(10)), 2, "z:keep"),
        ] {
            let nodes = || vec![node("z", Report { tried_generation, ..upgraded(5, 2) })];
            assert_eq!(summary(&Plan::rollback(nodes(), intent, false)), expected, "{intent:?}");
            assert_eq!(summary(&Plan::rollback(nodes(), intent, true)), "z:1.4.0");
        }
    }
}
