//! Turns the problems that nodes have published into faults of Nodes, Ingresses and routes.

use coracle_api_meta::{ObjectExt as _, Value};
use coracle_problems::{Code, Problem, Severity};

use super::exam::{Exam, Fault};
use super::facts::{Answer, Known, View, Want};
use super::fields::{is_ready, name};
use super::gateway::GATEWAYS;

const NODES_MAX: usize = 32;

/// Checks the Node under examination.
pub fn check_node(exam: &mut Exam<'_>) {
    if !is_running_agent(exam.object) {
        return;
    }
    let problems = match problems_of(exam.view, exam.object) {
        Ok(problems) => problems,
        Err(reason) => return exam.unknown(format!("the problems of node {}: {reason}", exam.object.name())),
    };

    for problem in problems {
        match problem.severity {
            Severity::Error => exam.fault(fault(problem)),
            Severity::Warning => exam.note(format!("has the warning {}: {}", problem.code, problem.cause)),
            Severity::Unknown => exam.skipped(problem.to_string()),
        }
    }
    if problems.iter().all(|problem| problem.severity != Severity::Unknown) {
        exam.checked("its loops, DNS, disks, sandboxes and network");
    }
}

/// Returns what a node says about the data that it cannot collect.
pub fn low_disk<'a>(view: &View<'a>, node: &Value) -> Option<&'a Problem> {
    let problems = if is_running_agent(node) { problems_of(view, node).ok()? } else { &[] };
    problems.iter().find(|problem| problem.is(Code::DiskFailing) && problem.severity == Severity::Warning)
}

pub fn fault(problem: &Problem) -> Fault {
    Fault::new(format!("has the problem {}: {}", problem.code, problem.cause)).remedy(&problem.remedy)
}

/// Checks the proxies that serve the Ingress or route under examination.
pub fn check_proxies(exam: &mut Exam<'_>) {
    let view = exam.view;
    let ports = ports_of(view, exam.object);
    let nodes = view.list("nodes", "");
    let mut gap = nodes.err();
    let mut agents = nodes.unwrap_or_default().iter().filter(|node| is_running_agent(node));
    for node in agents.by_ref().take(NODES_MAX) {
        let problems = problems_of(view, node);
        gap = gap.or(problems.err());

        for problem in problems.unwrap_or_default() {
            let unserved = |part: &str| {
                let summary = format!("is not served on node {}, whose {part}", node.name());
                Fault::new(summary).details([problem.cause.clone()]).remedy(&problem.remedy)
            };
            if problem.severity == Severity::Unknown {
                gap = gap.or(Some(&problem.cause));
            } else if problem.is(Code::NodeUnreachable) {
                exam.unknown(format!("whether the Ingress proxy responds: {problem}"));
            } else if problem.is(Code::IngressFailing) {
                exam.fault(unserved("Ingress proxy does not respond"));
            } else if problem.is(Code::IngressPortBlocked) && ports.contains(&problem.subject) {
                exam.fault(unserved(&format!("firewall blocks port {}", problem.subject)));
            }
        }
    }
    if let Some(reason) = gap.or(agents.next().map(|_| "there are too many")) {
        exam.skipped(format!("whether the Ingress proxies of all nodes respond: {reason}"));
    }
}

fn problems_of<'a>(view: &View<'a>, node: &Value) -> Known<'a, &'a [Problem]> {
    let answer = view.answer(Want::Problems { node: node.name().to_owned() })?;
    Ok(if let Answer::Problems(problems) = answer { problems } else { &[] })
}

/// Returns the ports that the clients of an Ingress, a Gateway or a route need.
fn ports_of(view: &View<'_>, object: &Value) -> Vec<String> {
    let spec = &object["spec"];
    if object.kind() == "Ingress" {
        return vec![if spec["tls"].items().is_empty() { "80" } else { "443" }.to_owned()];
    }

    let mut listeners = Vec::from_iter(spec["listeners"].items());
    for parent in spec["parentRefs"].items() {
        let namespace = parent["namespace"].as_str().unwrap_or(object.namespace());
        let Some(gateway) = view.find(GATEWAYS, namespace, name(parent)) else { continue };
        let is_selected = |listener: &&Value| {
            parent.get("sectionName").is_none_or(|section| *section == listener["name"])
                && parent.get("port").is_none_or(|port| *port == listener["port"])
        };
        listeners.extend(gateway["spec"]["listeners"].items().iter().filter(is_selected));
    }
    listeners.iter().map(|listener| listener["port"].to_string()).collect()
}

pub fn is_running_agent(node: &Value) -> bool {
    is_ready(node) && !node["metadata"]["annotations"][coracle_well_known::names::AGENT].is_null()
}
