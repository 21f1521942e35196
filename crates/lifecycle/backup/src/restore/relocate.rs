//! Decides how the settings and objects of a cluster change when a machine takes the place of its control plane.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use anyhow::Result;
use coracle_api_meta::object::ObjectExt as _;
use coracle_bootstrap::ClusterSettings;
use coracle_instance::cluster_network::ClusterNetwork;
use coracle_json::{Value, json};
use coracle_plan_recreate::{DELETION_FIELDS, remove};
use coracle_plan_restore::item::{CLAIMS, LEASES, NODES, PODS, VOLUMES, has_finished, is_managed, node_of};
use coracle_storage::objects::Object;

use super::succession::{Fate, Succession, endpoint_address};
use super::{parse, set_value};
use crate::volumes::{self, HOST_NAME};

const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";

/// Forgets the addresses that do not lead to this machine. An endpoint that is a DNS name can follow the cluster.
pub(super) fn settings(
    mut settings: ClusterSettings,
    succession: &Succession,
    nodes: &[Value],
) -> Result<ClusterSettings> {
    let is_lost = |address: IpAddr| !succession.keeps_others || succession.lost_addresses.contains(&address);
    if let Ok(listen) = settings.listen.parse::<SocketAddr>()
        && !listen.ip().is_loopback()
        && is_lost(listen.ip())
    {
        let any: IpAddr = if listen.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        settings.listen = SocketAddr::new(any, listen.port()).to_string();
    }
    settings.route_target.take_if(|address| is_lost(*address));
    if let Some(init) = &mut settings.init {
        init.control_plane_endpoint.take_if(|endpoint| endpoint_address(endpoint).is_some_and(is_lost));
        init.advertise_address.take_if(|address| is_lost(*address));
        init.virtual_ip.take_if(|_| !succession.keeps_others);
        init.joining = false;
    }

    // The backup was taken on another node of the cluster, which has other pod CIDRs.
    if let Some(node) =
        nodes.iter().find(|node| node.name() == succession.predecessor && node.name() != settings.node_name)
    {
        let network = ClusterNetwork::of(&settings)?;
        let mut cidrs = node["spec"]["podCIDRs"].items().iter().filter_map(Value::as_str).map(str::to_owned);
        settings.cluster_cidr = Some(network.cluster_cidr.to_string());
        settings.pod_cidr = cidrs.next().unwrap_or(settings.pod_cidr);
        if let Some((secondary, cidr)) = settings.secondary.as_mut().zip(cidrs.next()) {
            secondary.cluster_cidr = network.secondary.map(|(pods, _)| pods.to_string());
            secondary.pod_cidr = cidr;
        }
    }
    Ok(ClusterSettings { node_name: succession.node_name.clone(), ..settings })
}

/// The machine that takes over.
pub(super) struct Machine<'a> {
    pub succession: &'a Succession,
    pub has_node: bool,
    /// The node and path of the PVs whose data it has. The others keep their node, so that no pod starts on an empty one.
    pub volumes: &'a BTreeMap<String, (String, PathBuf)>,
}

impl Machine<'_> {
    /// Returns an object as the new cluster has it, or `None` if it belongs to a machine that is gone.
    pub fn adapt(&self, mut object: Object) -> Result<Option<Object>> {
        let node = node_of(&object.collection, &object.name, &|| parse(&object).ok());
        let fate = node.map(|node| self.succession.fate(&node));
        let value = match (object.collection.as_str(), fate) {
            (_, Some(Fate::Stays)) => return Ok(Some(object)),
            (NODES, Some(Fate::Succeeded)) if self.has_node => {
                object.name.clone_from(&self.succession.node_name);
                self.adapt_own_node(parse(&object)?)
            }
            (NODES, Some(Fate::Recreated)) => {
                // A new agent may take over only a Node that is not Ready.
                let mut node = parse(&object)?;
                remove(&mut node, "/status", &["conditions"]);
                node
            }
            (_, Some(_)) => return Ok(None),
            // Their holders are gone, and the new ones would wait for them to expire.
            (LEASES, _) if object.name.starts_with("kube-system/") => return Ok(None),
            (PODS, _) => {
                let Some(pod) = self.adapt_pod(parse(&object)?) else { return Ok(None) };
                pod
            }
            (CLAIMS, _) => {
                let mut claim = parse(&object)?;
                if !self.succession.has_name(claim.str_at(&["metadata", "annotations", SELECTED_NODE])) {
                    remove(&mut claim, "/metadata/annotations", &[SELECTED_NODE]);
                }
                // Only its pods have held back its deletion, and with them gone the volume would go at once.
                remove(&mut claim, "/metadata", &DELETION_FIELDS);
                claim
            }
            (VOLUMES, _) => {
                let Some((node, path)) = self.volumes.get(&object.name) else { return Ok(Some(object)) };
                let mut volume = parse(&object)?;
                volumes::forget_move(&mut volume);
                volumes::move_to(&mut volume, path, node);
                volume
            }
            _ => return Ok(Some(object)),
        };

        set_value(&mut object, &value);
        Ok(Some(object))
    }

    fn adapt_own_node(&self, mut node: Value) -> Value {
        let name = self.succession.node_name.as_str();
        node.set_meta("name", name);
        node["metadata"]["labels"][HOST_NAME] = json!(name);
        remove(&mut node, "/spec", &["providerID"]);
        if self.succession.has_lost_nodes {
            remove(&mut node, "/spec", &["taints", "unschedulable"]);
        }
        node
    }

    fn adapt_pod(&self, mut pod: Value) -> Option<Value> {
        let node = pod.str_at(&["spec", "nodeName"]);
        if has_finished(&pod) || node.is_empty() || self.succession.fate(node) == Fate::Stays {
            return Some(pod);
        }
        if is_managed(&pod) || pod.is_deleting() {
            return None;
        }

        if !self.succession.has_name(node) {
            remove(&mut pod, "/spec", &["nodeName"]);
        }
        remove(&mut pod, "/spec", &["ephemeralContainers"]);
        let class = pod["status"]["qosClass"].as_str().map(str::to_owned);
        pod["status"] = class.map_or_else(|| json!({}), |class| json!({"qosClass": class}));
        pod["status"]["phase"] = json!("Pending");
        Some(pod)
    }
}

#[cfg(test)]
mod tests {
    use coracle_bootstrap::InitSettings;

    use super::*;
    use crate::volumes::LocalVolume;
    use crate::volumes::tests::volume;

    fn adapt(collection: &str, name: &str, value: &Value) -> Option<Value> {
        adapt_for(&succession(false), collection, name, value)
    }

    fn succession(keeps_others: bool) -> Succession {
        Succession { predecessor: "first".to_owned(), node_name: "new".to_owned(), keeps_others, ..Default::default() }
    }

    fn adapt_for(succession: &Succession, collection: &str, name: &str, value: &Value) -> Option<Value> {
        let volumes = BTreeMap::from([("pv-a".to_owned(), ("new".to_owned(), PathBuf::from("/new/pv-a_shop_a")))]);
        let machine = Machine { succession, has_node: true, volumes: &volumes };
        let collection = collection.to_owned();
        let name = name.to_owned();
        let text = value.to_string();
        let revision_at = text.find(r#"7""#);
        let adapted = machine.adapt(Object { collection, name, value: text.into(), revision: 7, revision_at });
        let object = adapted.expect("valid")?;
        assert_eq!(object.revision_at.map(|at| object.value[at]), revision_at.map(|_| b'7'));
        parse(&object).ok()
    }

    #[test]
    fn only_volumes_with_data_move() {
        let moved = adapt("persistentvolumes", "pv-a", &volume("a", "old")).expect("kept");
        assert_eq!(moved["spec"]["local"]["path"], "/new/pv-a_shop_a");
        assert_eq!(LocalVolume::of(&moved).expect("local").node, "new");
        assert_eq!(adapt("persistentvolumes", "pv-b", &volume("b", "old")), Some(volume("b", "old")));
    }

    #[test]
    fn a_pvc_that_waits_for_its_pods_to_end_is_not_deleted() {
        let claim = json!({"metadata": {"name": "a", "deletionTimestamp": "now", "deletionGracePeriodSeconds": 0}});
        assert_eq!(adapt("persistentvolumeclaims", "shop/a", &claim), Some(json!({"metadata": {"name": "a"}})));
    }

    #[test]
    fn pods_are_scheduled_again_or_left_to_their_controllers() {
        let pod = |metadata: Value, phase: &str| {
            let status = json!({"phase": phase, "podIP": "10.244.1.2", "qosClass": "Burstable"});
            json!({"metadata": metadata, "spec": {"nodeName": "old"}, "status": status})
        };
        let bare = json!({"resourceVersion": "7"});
        let owned = json!({"ownerReferences": [{"controller": true}]});
        let pending = json!({"metadata": bare, "spec": {}, "status": {"qosClass": "Burstable", "phase": "Pending"}});
        for (before, after) in [
            (pod(bare.clone(), "Running"), Some(pending)),
            (pod(owned.clone(), "Running"), None),
            (pod(json!({"deletionTimestamp": "now"}), "Running"), None),
            (pod(owned.clone(), "Succeeded"), Some(pod(owned, "Succeeded"))),
        ] {
            assert_eq!(adapt("pods", "shop/p", &before), after, "{before}");
        }
        assert_eq!(adapt("nodes", "old", &json!({})), None);
        assert_eq!(adapt("coordination.k8s.io/leases", "kube-node-lease/old", &json!({})), None);
        assert!(adapt("coordination.k8s.io/leases", "shop/leader", &json!({})).is_some());
    }

    #[test]
    fn nothing_of_a_node_that_stays_is_changed() {
        let pod = json!({"metadata": {"ownerReferences": [{"controller": true}]}, "spec": {"nodeName": "old"}});
        for (collection, name, value) in [
            ("pods", "shop/p", pod),
            ("nodes", "old", json!({"spec": {"unschedulable": true}})),
            ("storage.k8s.io/volumeattachments", "a", json!({"spec": {"nodeName": "old"}})),
            ("coordination.k8s.io/leases", "kube-node-lease/old", json!({})),
        ] {
            assert_eq!(adapt_for(&succession(true), collection, name, &value), Some(value));
        }
    }

    #[test]
    fn the_new_machine_inherits_labels_but_no_cordon_if_it_takes_the_pods_of_others() {
        let node = |name: &str, spec: Value| json!({"metadata": {"name": name, "labels": {"disk": "ssd", HOST_NAME: name}}, "spec": spec});
        let cordoned = json!({"unschedulable": true});
        let first = node("first", cordoned.clone());
        let alone = Succession { has_lost_nodes: true, ..succession(false) };
        assert_eq!(adapt_for(&alone, "nodes", "first", &first), Some(node("new", json!({}))));
        assert_eq!(adapt_for(&succession(true), "nodes", "first", &first), Some(node("new", cordoned)));
    }

    #[test]
    fn nodes_that_stay_keep_their_endpoint() {
        let init = InitSettings {
            control_plane_endpoint: Some("192.0.2.100".to_owned()),
            virtual_ip: "192.0.2.100".parse().ok(),
            ..Default::default()
        };
        let old = ClusterSettings { init: Some(init.clone()), ..Default::default() };
        assert_eq!(settings(old, &succession(true), &[]).expect("valid").init, Some(init));
    }

    #[test]
    fn no_address_of_the_old_machine_stays() {
        for (endpoint, kept) in
            [("192.0.2.1", false), ("[fd00::1]:443", false), ("fd00::1", false), ("k8s.test:443", true)]
        {
            let address = "192.0.2.1".parse().ok();
            let control_plane_endpoint = Some(endpoint.to_owned());
            let init = InitSettings {
                control_plane_endpoint,
                advertise_address: address,
                virtual_ip: address,
                ..Default::default()
            };
            let old = ClusterSettings { listen: "192.0.2.1:7443".to_owned(), init: Some(init), ..Default::default() };
            let new = settings(old, &succession(false), &[]).expect("valid");
            let expected =
                InitSettings { control_plane_endpoint: kept.then(|| endpoint.to_owned()), ..Default::default() };
            assert_eq!(
                (new.node_name.as_str(), new.listen.as_str(), new.init),
                ("new", "0.0.0.0:7443", Some(expected))
            );
        }
    }
}
