//! Topology-aware routing (`topology-mode: Auto`): allocates endpoints to zones in proportion to their CPU.
//! Source: `k8s.io/endpointslice/topologycache`.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api_meta::Quantity;
use coracle_api_types::Object;
use coracle_api_types::node::is_ready;
use k8s_openapi::api::core::v1::{Node, Service};

/// Maximum expected overload of an endpoint.
const OVERLOAD_MAX: f64 = 0.2;
const MODE: [&str; 2] = ["service.kubernetes.io/topology-aware-hints", "service.kubernetes.io/topology-mode"];
const NOT_COUNTED: [&str; 2] = ["node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/master"];

/// Each zone's fraction of the total CPU.
pub type Shares = BTreeMap<String, f64>;

/// Returns whether the Service's annotations ask for topology-aware routing.
#[must_use]
pub fn is_enabled(service: &Service) -> bool {
    let mode = MODE.iter().find_map(|annotation| service.annotation(annotation));
    matches!(mode, Some("Auto" | "auto"))
}

/// Returns whether the node's CPU counts toward its zone's share.
#[must_use]
pub fn counts(node: &Node) -> bool {
    is_ready(node) && NOT_COUNTED.iter().all(|label| node.label(label).is_none())
}

/// Returns `None` if there is only one zone, or a node lacks a zone label or CPU.
#[must_use]
#[allow(clippy::cast_precision_loss)]
pub fn shares(nodes: &[Arc<Node>]) -> Option<Shares> {
    let mut by_zone: BTreeMap<String, i64> = BTreeMap::new();
    for node in nodes.iter().filter(|node| counts(node)) {
        let zone = node.label("topology.kubernetes.io/zone").filter(|zone| !zone.is_empty())?;
        let cpu = node.status.as_ref()?.allocatable.as_ref()?.get("cpu")?;
        let cpu = Quantity::parse(&cpu.0).ok().map(|cpu| cpu.milli_value()).filter(|&cpu| cpu > 0)?;
        *by_zone.entry(zone.to_owned()).or_default() += cpu;
    }
    let total: i64 = by_zone.values().sum();
    (by_zone.len() > 1).then(|| by_zone.into_iter().map(|(zone, cpu)| (zone, cpu as f64 / total as f64)).collect())
}

/// Returns the hinted zone of each endpoint, given their actual zones, or `None` if some would be overloaded.
#[must_use]
#[allow(clippy::cast_precision_loss)]
pub fn assign(shares: &Shares, zones: &[String]) -> Option<Vec<String>> {
    let count = zones.len() as f64;
    let minimum = |share: f64| (share * count * (1.0 / (1.0 + OVERLOAD_MAX))).ceil();
    if shares.len() > zones.len() || shares.values().map(|&share| minimum(share)).sum::<f64>() > count {
        return None;
    }
    let mut giving = BTreeMap::new();
    let mut receiving = BTreeMap::new();
    for (zone, &share) in shares {
        let actual = zones.iter().filter(|other| *other == zone).count() as f64;
        let desired = (share * count).max(minimum(share));
        if actual > desired {
            giving.insert(zone.as_str(), actual - desired);
        } else {
            receiving.insert(zone.as_str(), desired - actual);
        }
    }
    let mut moves: Vec<(&str, &str)> = Vec::new();
    while let (Some((from, surplus)), Some((to, deficit))) = (largest(&giving), largest(&receiving)) {
        if surplus.min(deficit) < 0.5 || surplus.max(deficit) < 1.0 {
            break;
        }
        giving.insert(from, surplus - 1.0);
        receiving.insert(to, deficit - 1.0);
        moves.push((from, to));
    }
    let assigned = zones.iter().map(|zone| match moves.iter().position(|(from, _)| from == zone) {
        Some(position) => moves.remove(position).1.to_owned(),
        None => zone.clone(),
    });
    Some(assigned.collect())
}

fn largest<'a>(zones: &BTreeMap<&'a str, f64>) -> Option<(&'a str, f64)> {
    zones.iter().map(|(zone, number)| (*zone, *number)).max_by(|a, b| a.1.total_cmp(&b.1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_json::json;

    #[test]
    fn each_zone_gets_its_share() {
        let assigned = |shares: &[(&str, f64)], zones: &str| {
            let shares = shares.iter().map(|(zone, share)| ((*zone).to_owned(), *share)).collect();
            let zones: Vec<String> = zones.split(' ').map(str::to_owned).collect();
            assign(&shares, &zones).map(|zones| zones.join(" "))
        };
        let half = [("a", 0.5), ("b", 0.5)];
        assert_eq!(assigned(&half, "a b a b").as_deref(), Some("a b a b"));
        assert_eq!(assigned(&half, "a a a b").as_deref(), Some("b a a b"));
        assert_eq!(assigned(&half, "a"), None);
        assert_eq!(assigned(&[("a", 0.34), ("b", 0.33), ("c", 0.33)], "a b c a"), None, "one would be overloaded");
    }

    #[test]
    fn shares_need_zones_of_all_nodes() {
        let node = |zone: &str, cpu: &str, ready: &str| -> Arc<Node> {
            let node = json!({"metadata": {"labels": {"topology.kubernetes.io/zone": zone}},
                "status": {"allocatable": {"cpu": cpu}, "conditions": [{"type": "Ready", "status": ready}]}});
            Arc::new(coracle_json::from_value(node).expect("node"))
        };
        let (a, b) = (node("a", "1", "True"), node("b", "3", "True"));
        let expected = Shares::from([("a".to_owned(), 0.25), ("b".to_owned(), 0.75)]);
        assert_eq!(shares(&[a.clone(), b.clone(), node("", "1", "False")]), Some(expected));
        assert_eq!(shares(&[a.clone(), b, node("", "1", "True")]), None);
        assert_eq!(shares(&[a]), None);
    }
}
