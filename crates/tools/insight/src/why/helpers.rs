//! Asks kubelets whether their nodes' helper processes, the DNS server and the Ingress proxy, respond.

use coracle_api_meta::{ObjectExt as _, Value};

use super::exam::{Exam, Fault};
use super::facts::{Answer, Want};
use super::fields::is_ready;

const NODES_MAX: usize = 32;
/// As a kubelet's health check lists it.
const PROXY: &str = "\"Ingress proxy\"";
const REMEDY: &str =
    "Coracle replaces a DNS server or an Ingress proxy that hangs for 30 s; if it lasts, see the node's log";

/// Checks the Node under examination.
pub fn check_node(exam: &mut Exam<'_>) {
    let node = exam.object;
    if !is_running_agent(node) {
        return;
    }
    match exam.view.answer(Want::Stuck { node: node.name().to_owned() }) {
        Ok(Answer::Stuck(Some(stuck))) => {
            exam.fault(Fault::new(format!("has a part that hangs: {stuck}")).remedy(REMEDY))
        }
        Ok(_) => exam.checked("its loops and helper processes respond"),
        Err(reason) => exam.skipped(format!("whether its helper processes respond: {reason}")),
    }
}

/// Checks the proxies that serve the Ingress or route under examination.
pub fn check_proxies(exam: &mut Exam<'_>) {
    let view = exam.view;
    let nodes = view.list("nodes", "");
    let mut gap = nodes.err();
    let mut agents = nodes.unwrap_or_default().iter().filter(|node| is_running_agent(node));
    for node in agents.by_ref().take(NODES_MAX) {
        match view.answer(Want::Stuck { node: node.name().to_owned() }) {
            Ok(Answer::Stuck(Some(stuck))) if stuck.contains(PROXY) => {
                let summary = format!("is not served on node {}, whose Ingress proxy does not respond", node.name());
                exam.fault(Fault::new(summary).details([stuck.clone()]).remedy(REMEDY));
            }
            answer => gap = gap.or(answer.err()),
        }
    }
    if let Some(reason) = gap.or(agents.next().map(|_| "there are too many")) {
        exam.skipped(format!("whether the Ingress proxies of all nodes respond: {reason}"));
    }
}

pub fn is_running_agent(node: &Value) -> bool {
    is_ready(node) && !node["metadata"]["annotations"][coracle_well_known::names::AGENT].is_null()
}
