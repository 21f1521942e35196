//! Decides how the settings and objects of a cluster change when one new machine replaces all of its nodes.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use anyhow::Result;
use coracle_bootstrap::ClusterSettings;
use coracle_json::json;
use coracle_storage::objects::Object;

use super::{DELETION_FIELDS, has_finished, is_managed, parse, remove};
use crate::volumes::{self, LocalVolume};

/// Forgets the old machine's name and addresses. An endpoint that is a DNS name can follow the cluster, so it stays.
pub(super) fn settings(mut settings: ClusterSettings, node_name: &str) -> ClusterSettings {
    if let Ok(listen) = settings.listen.parse::<SocketAddr>()
        && !listen.ip().is_loopback()
    {
        let any: IpAddr = if listen.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        settings.listen = SocketAddr::new(any, listen.port()).to_string();
    }
    if let Some(init) = &mut settings.init {
        let is_address = |host: &mut String| {
            host.parse::<SocketAddr>().is_ok() || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        };
        init.control_plane_endpoint.take_if(is_address);
        (init.advertise_address, init.virtual_ip, init.joining) = (None, None, false);
    }
    ClusterSettings { node_name: node_name.to_owned(), route_target: None, ..settings }
}

/// The machine that takes over.
pub(super) struct Machine<'a> {
    pub node_name: &'a str,
    pub volumes_dir: &'a Path,
    /// The PersistentVolumes whose data it has. The others keep their old node, so that no pod starts on an empty one.
    pub volumes: &'a BTreeSet<String>,
}

impl Machine<'_> {
    /// Returns an object as the new cluster has it, or `None` if it belongs to the old machines.
    pub fn adapt(&self, mut object: Object) -> Result<Option<Object>> {
        let value = match object.collection.as_str() {
            "nodes" | "storage.k8s.io/csinodes" | "storage.k8s.io/volumeattachments" => return Ok(None),
            "resource.k8s.io/resourceslices" if parse(&object)?["spec"].get("nodeName").is_some() => return Ok(None),
            "coordination.k8s.io/leases" if object.name.starts_with("kube-node-lease/") => return Ok(None),
            // Their holders are gone, and the new ones would wait for them to expire.
            "coordination.k8s.io/leases" if object.name.starts_with("kube-system/") => return Ok(None),
            "pods" => {
                let mut pod = parse(&object)?;
                if has_finished(&pod) || pod["spec"].get("nodeName").is_none() {
                    return Ok(Some(object));
                }
                if is_managed(&pod) || pod["metadata"].get("deletionTimestamp").is_some() {
                    return Ok(None);
                }
                remove(&mut pod, "/spec", &["nodeName", "ephemeralContainers"]);
                let class = pod["status"]["qosClass"].as_str().map(str::to_owned);
                pod["status"] = class.map_or_else(|| json!({}), |class| json!({"qosClass": class}));
                pod["status"]["phase"] = json!("Pending");
                pod
            }
            "persistentvolumeclaims" => {
                let mut claim = parse(&object)?;
                remove(&mut claim, "/metadata/annotations", &["volume.kubernetes.io/selected-node"]);
                // Only its pods have held back its deletion, and with them gone the volume would go at once.
                remove(&mut claim, "/metadata", &DELETION_FIELDS);
                claim
            }
            "persistentvolumes" if self.volumes.contains(&object.name) => {
                let mut volume = parse(&object)?;
                let Some(local) = LocalVolume::of(&volume) else { return Ok(Some(object)) };
                volumes::move_to(&mut volume, &self.volumes_dir.join(local.dir), self.node_name);
                volume
            }
            _ => return Ok(Some(object)),
        };
        // The API server stores these two escaped, and only names come before the resource version.
        let text = value.to_string().replace('\u{2028}', "\\u2028").replace('\u{2029}', "\\u2029");
        let field = r#""resourceVersion":""#;
        object.revision_at = object.revision_at.and(text.find(field)).map(|at| at + field.len());
        object.value = text.into_bytes();
        Ok(Some(object))
    }
}

#[cfg(test)]
mod tests {
    use coracle_bootstrap::InitSettings;
    use coracle_json::Value;

    use super::*;
    use crate::volumes::tests::volume;

    fn adapt(collection: &str, name: &str, value: &Value) -> Option<Value> {
        let volumes = BTreeSet::from(["pv-a".to_owned()]);
        let machine = Machine { node_name: "new", volumes_dir: Path::new("/new"), volumes: &volumes };
        let (collection, name, text) = (collection.to_owned(), name.to_owned(), value.to_string());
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
        let (bare, owned) = (json!({"resourceVersion": "7"}), json!({"ownerReferences": [{"controller": true}]}));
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
            let new = settings(old, "new");
            let expected =
                InitSettings { control_plane_endpoint: kept.then(|| endpoint.to_owned()), ..Default::default() };
            assert_eq!(
                (new.node_name.as_str(), new.listen.as_str(), new.init),
                ("new", "0.0.0.0:7443", Some(expected))
            );
        }
    }
}
