//! Explains a pod without a node, from the verdicts of the scheduler's plugins on every node.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::quantity::Format;
use coracle_api_meta::{ObjectExt as _, Quantity, Value};
use coracle_api_types::Object as _;
use coracle_plan_scheduler::{ApiObject, Explanation, NodeReport, Reason, Rejection, Shortage};
use coracle_well_known::names::GPU_PROBLEMS;
use k8s_openapi::api::core::v1::Node;

use super::exam::Fault;
use super::fields::{condition, declared_ports, keys, listed, message, name, selector, texts};
use super::similar::nearest;
use super::units;
use crate::counted;

const GROUPS_MAX: usize = 8;
const NAMES_MAX: usize = 3;
const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

/// The remedy for a pod that fits on a node.
pub const CHECK_SCHEDULER: &str =
    "wait a moment; if it stays, check that the scheduler runs, and its configuration and extenders";

/// Whether the pod's volumes may be what it waits for.
pub fn may_wait_for_volumes(explanation: &Explanation) -> bool {
    let mut rejections = explanation.pod_rejection.iter().chain(explanation.nodes.iter().flat_map(|it| &it.rejections));
    explanation.message.is_none() || rejections.any(|rejection| rejection.plugin.starts_with("Volume"))
}

pub fn describe(pod: &Value, explanation: &Explanation, objects: &[ApiObject]) -> Fault {
    if let Some(rejection) = &explanation.pod_rejection {
        let fault = Fault::new(format!("is pending: {}", rejection.messages().join(", ")));
        return match rejection.plugin {
            "SchedulingGates" => {
                let gates = listed(pod["spec"]["schedulingGates"].items().iter().map(name));
                fault.remedy(format!("remove {gates} from `spec.schedulingGates`, or check the controller that should"))
            }
            "Profile" => fault.remedy("start that scheduler, or remove `spec.schedulerName`"),
            _ => fault,
        };
    }
    let nodes = &explanation.nodes;
    if nodes.is_empty() {
        return Fault::new("is pending: the cluster has no nodes").remedy("add a node with `coracle join`");
    }
    let fitting = nodes.iter().filter(|node| node.rejections.is_empty()).count();
    if fitting > 0 {
        return Fault::new(format!(
            "is pending, although it fits on {} with the default profile",
            counted(fitting, "node")
        ))
        .details(condition(pod, "PodScheduled", "False").map(|it| format!("The scheduler last said: {}", message(it))))
        .remedy(CHECK_SCHEDULER);
    }
    let mut groups: BTreeMap<Vec<String>, Vec<&NodeReport>> = BTreeMap::new();
    for node in nodes {
        groups.entry(node.rejections.iter().flat_map(Rejection::messages).collect()).or_default().push(node);
    }
    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_by_key(|(reasons, nodes)| (reasons.len(), std::cmp::Reverse(nodes.len())));
    let mut fault = Fault::new(format!("is pending: none of {} fits", counted(nodes.len(), "node")));
    if groups.iter().all(|(reasons, _)| reasons.iter().any(|reason| reason == "Insufficient cpu")) {
        fault.remedies.extend(units::huge_requests(&pod["spec"]));
    }
    let fewest = groups.first().map_or(0, |(reasons, _)| reasons.len());
    for (reasons, nodes) in groups.iter().take(GROUPS_MAX) {
        let names: Vec<&str> = nodes.iter().take(NAMES_MAX).map(|node| node.name.as_str()).collect();
        let more = if nodes.len() > NAMES_MAX { ", ..." } else { "" };
        fault.details.push(format!(
            "{} ({}{more}): {}",
            counted(nodes.len(), "node"),
            names.join(", "),
            reasons.join("; ")
        ));
        fault.remedies.extend((reasons.len() == fewest).then(|| remedy(pod, nodes, objects)));
    }
    fault.details.extend(gpu_problems(nodes, objects).take(NAMES_MAX));
    fault.details.extend(shared_volume_conflict(nodes));
    if let Some(preemption) = &explanation.preemption {
        fault.details.push(format!("It can preempt {} of lower priority.", counted(preemption.victims.len(), "pod")));
    }
    fault
}

/// Returns what nodes have reported about the GPUs that the pod finds too few of.
fn gpu_problems<'a>(reports: &'a [NodeReport], objects: &'a [ApiObject]) -> impl Iterator<Item = String> + 'a {
    nodes(objects).filter_map(move |node| {
        node.annotation(GPU_PROBLEMS)?;
        let report = reports.iter().find(|report| report.name == node.name())?;
        let problem = shortages(report).find_map(|shortage| gpu_problem(node, &shortage.resource))?;
        Some(format!("On node {}, {problem}.", node.name()))
    })
}

fn gpu_problem(node: &Node, resource: &str) -> Option<String> {
    let problems: Value = coracle_json::from_str(node.annotation(GPU_PROBLEMS)?).ok()?;
    Some(problems.get(resource)?.as_str()?.to_owned())
}

/// Explains a pod that its volume keeps on the nodes from which anti-affinity keeps it away.
fn shared_volume_conflict(reports: &[NodeReport]) -> Option<String> {
    let is_rejected_for = |report: &NodeReport, text: &str| {
        report.rejections.iter().flat_map(Rejection::messages).any(|message| message.contains(text))
    };
    let (elsewhere, with_volume): (Vec<_>, Vec<_>) =
        reports.iter().partition(|report| is_rejected_for(report, "PersistentVolume's node affinity"));
    let [only] = with_volume.as_slice() else { return None };
    if elsewhere.is_empty() || !is_rejected_for(only, "anti-affinity") {
        return None;
    }
    Some(format!(
        "Its volume exists only on node {}, so all pods that share the volume must run there, and anti-affinity forbids that.",
        only.name
    ))
}

fn shortages(node: &NodeReport) -> impl Iterator<Item = &Shortage> {
    node.rejections
        .iter()
        .filter_map(|it| if let Reason::Insufficient(all) = &it.reason { Some(all) } else { None })
        .flatten()
}

/// Returns the smallest change that lets the pod onto a node of a group with the same reasons.
fn remedy(pod: &Value, nodes: &[&NodeReport], objects: &[ApiObject]) -> String {
    let missing = |node: &NodeReport| Vec::from_iter(shortages(node).map(Shortage::missing));
    // A node that has none of a resource is further from fitting than one where other pods use it up.
    let has_none = |node: &NodeReport| shortages(node).any(|shortage| shortage.allocatable == 0);
    let Some(nearest) = nodes.iter().min_by_key(|node| (has_none(node), missing(node))) else { return String::new() };
    let least = missing(nearest);
    let is_tainted = nearest.rejections.iter().any(|rejection| rejection.plugin == "TaintToleration");
    let is_helped = |node: &NodeReport| {
        let has_other_taints = is_tainted && taints(&node.name, objects) != taints(&nearest.name, objects);
        !has_other_taints
            && has_none(node) == has_none(nearest)
            && missing(node).iter().zip(&least).all(|(own, least)| own <= least)
    };
    let helped = nodes.iter().filter(|node| is_helped(node)).count();
    let changes: Vec<String> =
        nearest.rejections.iter().map(|rejection| change(pod, rejection, &nearest.name, objects)).collect();
    format!("it would fit on {} {}", counted(helped, "node"), changes.join(" and "))
}

fn change(pod: &Value, rejection: &Rejection, node: &str, objects: &[ApiObject]) -> String {
    if let Reason::Insufficient(shortages) = &rejection.reason {
        let less = shortages.iter().map(|shortage| match (&*shortage.resource, shortage.missing()) {
            ("pods", missing) => format!("with {missing} fewer pods there"),
            (name, _) if shortage.allocatable == 0 && nodes(objects).any(|it| gpu_problem(it, name).is_some()) => {
                format!("if the {name} there could be used, and `coracle doctor` on a node says why they cannot")
            }
            (name, _) if shortage.allocatable == 0 => format!("if the node had any {name}, as from a device plugin"),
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
        "NodeAffinity" => {
            format!("if the labels there matched its nodeSelector and affinity: {}", labels(pod, node, objects))
        }
        "NodePorts" => {
            format!(
                "with another hostPort than {}",
                listed(declared_ports(pod).filter_map(|port| port.get("hostPort")))
            )
        }
        "InterPodAffinity" => pod_affinity(pod, rejection),
        "PodTopologySpread" => {
            let wanted = pod["spec"]["topologySpreadConstraints"].items().iter().map(|it| it.str_at(&["topologyKey"]));
            let lacking: Vec<&str> =
                wanted.filter(|key| find(node, objects).is_some_and(|it| it.label(key).is_none())).collect();
            match lacking.is_empty() {
                true => "with a higher maxSkew, or `whenUnsatisfiable: ScheduleAnyway`".to_owned(),
                false => format!("if the node had the label {}, which is its `topologyKey`", listed(lacking)),
            }
        }
        _ => format!("without this: {}", rejection.messages().join(", ")),
    }
}

fn pod_affinity(pod: &Value, rejection: &Rejection) -> String {
    let said = rejection.messages().join(" ");
    if said.contains("existing pods") {
        return "if the anti-affinity of the pods there were preferred instead of required".to_owned();
    }
    let (field, wish) = if said.contains("anti-affinity") { ("podAntiAffinity", "no") } else { ("podAffinity", "a") };
    let terms = pod["spec"]["affinity"][field][REQUIRED].items().iter();
    let terms = terms
        .map(|it| format!("{wish} pod with {} in its {}", selector(&it["labelSelector"]), it.str_at(&["topologyKey"])));
    format!("if its {field} were preferred instead of required: it wants {}", listed(terms))
}

/// Says which of the labels that a pod requires a node lacks, and what the nodes have instead.
fn labels(pod: &Value, node: &str, objects: &[ApiObject]) -> String {
    let Some(node) = find(node, objects) else { return String::new() };
    let fixed = &pod["spec"]["nodeSelector"];
    let mut unmet: Vec<(&str, String)> = keys(fixed)
        .filter(|key| node.label(key) != fixed[*key].as_str())
        .map(|key| (key, format!("{key}={}", fixed.str_at(&[key]))))
        .collect();
    let terms = pod["spec"]["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"].items();
    for rule in terms.iter().flat_map(|term| term["matchExpressions"].items()) {
        let key = rule.str_at(&["key"]);
        let operator = rule.str_at(&["operator"]);
        if !selector(&coracle_json::json!({"matchExpressions": [rule]})).matches_with(|key| node.label(key)) {
            unmet.push((key, format!("{key} {operator} ({})", listed(texts(&rule["values"])))));
        }
    }
    let explain = |(key, wanted): (&str, String)| {
        let all = || nodes(objects).flat_map(|node| node.metadata.labels.iter().flatten());
        let key = match all().any(|(other, _)| other == key) {
            true => key,
            false => nearest(key, all().map(|(other, _)| other.as_str())).unwrap_or(key),
        };
        let present: BTreeSet<String> =
            all().filter(|(it, _)| *it == key).map(|(_, it)| format!("{key}={it}")).collect();
        match present.is_empty() {
            true => format!("it wants {wanted}, and no node has that label"),
            false => format!("it wants {wanted}, and nodes have {}", listed(present)),
        }
    };
    match unmet.is_empty() {
        true => "it wants another node by name".to_owned(),
        false => unmet.into_iter().map(explain).collect::<Vec<_>>().join("; "),
    }
}

fn nodes(objects: &[ApiObject]) -> impl Iterator<Item = &Node> {
    objects.iter().filter_map(|object| if let ApiObject::Node(node) = object { Some(&**node) } else { None })
}

fn find<'a>(name: &str, objects: &'a [ApiObject]) -> Option<&'a Node> {
    nodes(objects).find(|node| node.name() == name)
}

fn taints(name: &str, objects: &[ApiObject]) -> String {
    let taints = find(name, objects).and_then(|node| node.spec.as_ref()?.taints.as_ref()).into_iter();
    let blocking = taints.flatten().filter(|taint| taint.effect != "PreferNoSchedule");
    let value = |value: &Option<String>| value.as_ref().map(|value| format!("={value}")).unwrap_or_default();
    blocking
        .map(|taint| format!("{}{}:{}", taint.key, value(&taint.value), taint.effect))
        .collect::<Vec<_>>()
        .join(", ")
}
