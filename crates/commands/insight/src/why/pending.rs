//! Explains a pod without a node, from the verdicts of the scheduler's plugins on every node.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;
use coracle_api_meta::quantity::Format;
use coracle_api_meta::{ObjectExt as _, Quantity, Value};
use coracle_api_types::Object;
use coracle_plan_scheduler::{ApiObject, Explanation, NodeReport, Reason, Rejection};
use k8s_openapi::api::core::v1::Pod;

use super::super::{counted, snapshot};
use super::{Finding, Reader, condition, message};
use coracle_kubectl::items;
use coracle_kubectl::kubectl_error;

const GROUPS_MAX: usize = 8;
const NAMES_MAX: usize = 3;

pub(super) async fn examine(reader: &Reader<'_>, pod: &Value) -> Result<Finding> {
    let recorded = condition(pod, "PodScheduled", "False").map(message);
    let objects = match snapshot::load(reader.client).await {
        Err(coracle_client::Error::Api(status)) if status.code == 403 => {
            let hint = "Reasons by node need the right to list nodes and all pods.".to_owned();
            return Ok(Finding::problem("is pending").details(recorded.into_iter().chain([hint])));
        }
        objects => objects.map_err(kubectl_error)?,
    };
    let explanation = snapshot::simulation(&objects).explain(&Arc::new(Pod::from_value(pod)?));
    let mut finding = describe(&explanation, &objects);
    if explanation.message.is_none() {
        finding = finding.details(recorded.map(|text| format!("The scheduler last said: {text}")));
    }
    let rejections =
        || explanation.pod_rejection.iter().chain(explanation.nodes.iter().flat_map(|node| &node.rejections));
    if explanation.message.is_none() || rejections().any(|rejection| rejection.plugin.starts_with("Volume")) {
        for name in items(&pod["spec"]["volumes"])
            .iter()
            .filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str())
        {
            match reader.get("persistentvolumeclaims", pod.namespace(), name).await? {
                Some(claim) if claim["status"]["phase"] != "Bound" => return Ok(finding.because(Some(claim))),
                Some(_) => {}
                None => return Ok(finding.remedy(format!("create the PVC {name}, or correct `claimName`"))),
            }
        }
    }
    Ok(finding)
}

fn describe(explanation: &Explanation, objects: &[ApiObject]) -> Finding {
    if let Some(rejection) = &explanation.pod_rejection {
        let finding = Finding::problem(format!("is pending: {}", rejection.messages().join(", ")));
        return match rejection.plugin {
            "SchedulingGates" => finding.remedy("remove `spec.schedulingGates`, or check the controller that should"),
            "Profile" => finding.remedy("start that scheduler, or remove `spec.schedulerName`"),
            _ => finding,
        };
    }
    let nodes = &explanation.nodes;
    if nodes.is_empty() {
        return Finding::problem("is pending: the cluster has no nodes").remedy("add a node with `coracle join`");
    }
    let fitting = nodes.iter().filter(|node| node.rejections.is_empty()).count();
    if fitting > 0 {
        return Finding::problem(format!(
            "is pending, although it fits on {} with the default profile",
            counted(fitting, "node")
        ))
        .remedy("wait a moment; if it stays, check that the scheduler runs, and its configuration and extenders");
    }
    let mut groups: BTreeMap<Vec<String>, Vec<&NodeReport>> = BTreeMap::new();
    for node in nodes {
        groups.entry(node.rejections.iter().flat_map(Rejection::messages).collect()).or_default().push(node);
    }
    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_by_key(|(reasons, nodes)| (reasons.len(), std::cmp::Reverse(nodes.len())));
    let mut finding = Finding::problem(format!("is pending: none of {} fits", counted(nodes.len(), "node")));
    let fewest = groups.first().map_or(0, |(reasons, _)| reasons.len());
    for (reasons, nodes) in groups.iter().take(GROUPS_MAX) {
        let names: Vec<&str> = nodes.iter().take(NAMES_MAX).map(|node| node.name.as_str()).collect();
        let more = if nodes.len() > NAMES_MAX { ", ..." } else { "" };
        finding.details.push(format!(
            "{} ({}{more}): {}",
            counted(nodes.len(), "node"),
            names.join(", "),
            reasons.join("; ")
        ));
        finding.remedies.extend((reasons.len() == fewest).then(|| remedy(nodes, objects)));
    }
    if let Some(preemption) = &explanation.preemption {
        finding.details.push(format!("It can preempt {} of lower priority.", counted(preemption.victims.len(), "pod")));
    }
    finding
}

/// Returns the smallest change that lets the pod onto a node of a group with the same reasons.
fn remedy(nodes: &[&NodeReport], objects: &[ApiObject]) -> String {
    let missing = |node: &NodeReport| -> Vec<i64> {
        let shortages = node
            .rejections
            .iter()
            .filter_map(|it| if let Reason::Insufficient(all) = &it.reason { Some(all) } else { None });
        shortages.flatten().map(|shortage| shortage.missing()).collect()
    };
    let Some(nearest) = nodes.iter().min_by_key(|node| missing(node)) else { return String::new() };
    let least = missing(nearest);
    let helped = nodes.iter().filter(|node| missing(node).iter().zip(&least).all(|(own, least)| own <= least)).count();
    let changes: Vec<String> =
        nearest.rejections.iter().map(|rejection| change(rejection, &nearest.name, objects)).collect();
    format!("it would fit on {} {}", counted(helped, "node"), changes.join(" and "))
}

fn change(rejection: &Rejection, node: &str, objects: &[ApiObject]) -> String {
    if let Reason::Insufficient(shortages) = &rejection.reason {
        let less = shortages.iter().map(|shortage| match (&*shortage.resource, shortage.missing()) {
            ("pods", missing) => format!("with {missing} fewer pods there"),
            (name, missing) if missing >= shortage.requested => {
                format!("if other pods there freed their {name}, or it requested none")
            }
            ("cpu", missing) => format!("with {} less CPU", Quantity::from_millis(missing)),
            (name @ ("memory" | "ephemeral-storage"), missing) => {
                let mebibytes = missing.cast_unsigned().div_ceil(1 << 20).cast_signed();
                format!("with {} less {name}", Quantity::from_units(mebibytes << 20, Format::BinarySi))
            }
            (name, missing) => format!("with {missing} less {name}"),
        });
        return less.collect::<Vec<_>>().join(" and ");
    }
    match rejection.plugin {
        "TaintToleration" => format!("if it tolerated {}", taints(node, objects)),
        "NodeUnschedulable" => format!("after `kubectl uncordon {node}`"),
        "NodeAffinity" => "if the labels there matched its nodeSelector and node affinity".to_owned(),
        "NodePorts" => "with another hostPort".to_owned(),
        "InterPodAffinity" => {
            "if its pod affinity or anti-affinity, or that of the pods there, were preferred instead of required"
                .to_owned()
        }
        "PodTopologySpread" => "with a higher maxSkew, or `whenUnsatisfiable: ScheduleAnyway`".to_owned(),
        _ => format!("without this: {}", rejection.messages().join(", ")),
    }
}

fn taints(name: &str, objects: &[ApiObject]) -> String {
    let taints = objects.iter().filter_map(|object| match object {
        ApiObject::Node(node) if node.name() == name => node.spec.as_ref()?.taints.as_ref(),
        _ => None,
    });
    let blocking = taints.flatten().filter(|taint| taint.effect != "PreferNoSchedule");
    let value = |value: &Option<String>| value.as_ref().map(|value| format!("={value}")).unwrap_or_default();
    blocking
        .map(|taint| format!("{}{}:{}", taint.key, value(&taint.value), taint.effect))
        .collect::<Vec<_>>()
        .join(", ")
}
