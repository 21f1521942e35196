//! What the overlay reads from a Node, and the annotations that it publishes. Source: flannel's `pkg/subnet/kube`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_api_types::node::is_ready;
use coracle_host_net::{Mac, PublicKey};
use coracle_json::{Value, json};
use coracle_nft::Family;
use coracle_well_known::names::{BEHIND_NAT, NETWORK_PORT, NETWORK_SILENT_NODES, NETWORK_SUSPECTED_NODES};
use ipnet::IpNet;

use super::{Backend, Config};

/// flannel's default.
pub(super) const VNI: u32 = 1;

const MANAGED: &str = "flannel.alpha.coreos.com/kube-subnet-manager";
const BACKEND_TYPE: &str = "flannel.alpha.coreos.com/backend-type";
/// The annotations of the underlay address and the backend's data, by family.
const ENDPOINT_KEYS: [(Family, &str, &str); 2] = [
    (Family::Ip, "flannel.alpha.coreos.com/public-ip", "flannel.alpha.coreos.com/backend-data"),
    (Family::Ip6, "flannel.alpha.coreos.com/public-ipv6", "flannel.alpha.coreos.com/backend-v6-data"),
];
/// A node cannot set it.
const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";

/// The parts of a Node that affect routing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct NodeInfo {
    pub(super) name: String,
    pub(super) labels: BTreeMap<String, String>,
    /// The internal addresses, then the external ones.
    pub(super) addresses: Vec<IpAddr>,
    pub(super) pod_cidrs: Vec<IpNet>,
    pub(super) published: Published,
    pub(super) ready: bool,
    /// Seconds since the epoch.
    pub(super) created: i64,
    pub(super) is_control_plane: bool,
    pub(super) is_behind_nat: bool,
}

/// What a node's agent has published. Unreadable values count as absent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Published {
    pub(super) backend: Option<String>,
    pub(super) addresses: BTreeMap<Family, IpAddr>,
    /// The VNI and the MAC address of the VXLAN device.
    pub(super) vteps: BTreeMap<Family, (u32, Mac)>,
    pub(super) port: Option<u16>,
    pub(super) public_key: Option<PublicKey>,
    pub(super) silent_nodes: BTreeSet<String>,
    pub(super) suspected_nodes: BTreeSet<String>,
}

impl NodeInfo {
    pub(super) fn of(node: &Node) -> NodeInfo {
        let listed = node.status.as_ref().and_then(|status| status.addresses.as_deref()).unwrap_or_default();
        let of_type = |type_| listed.iter().filter(move |address| address.type_ == type_);
        let addresses = of_type("InternalIP").chain(of_type("ExternalIP"));
        let cidrs = node.spec.as_ref().map(|spec| spec.pod_cidrs.as_deref().unwrap_or(spec.pod_cidr.as_slice()));
        let cidrs = cidrs.unwrap_or_default().iter().filter_map(|cidr| cidr.parse::<IpNet>().ok());
        NodeInfo {
            name: node.name().to_owned(),
            ready: is_ready(node),
            created: node.metadata.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second()),
            is_control_plane: node.label(CONTROL_PLANE_LABEL).is_some(),
            is_behind_nat: node.annotation(BEHIND_NAT) == Some("true"),
            labels: node.metadata.labels.clone().unwrap_or_default(),
            addresses: addresses.filter_map(|address| address.address.parse().ok()).collect(),
            pod_cidrs: cidrs.map(|cidr| cidr.trunc()).collect(),
            published: node.metadata.annotations.as_ref().map(Published::parse).unwrap_or_default(),
        }
    }

    /// The first address of each family.
    pub(super) fn primary_addresses(&self) -> BTreeMap<Family, IpAddr> {
        self.addresses.iter().rev().map(|address| (Family::of(*address), *address)).collect()
    }

    /// The addresses that this node publishes for its tunnel. Plain routes, BGP and IP-in-IP do not pass NAT.
    pub(super) fn tunnel_addresses(&self, config: &Config) -> BTreeMap<Family, IpAddr> {
        let mut addresses = self.primary_addresses();
        if matches!(config.backend, Backend::Vxlan | Backend::Udp | Backend::Mesh) {
            let listed = config.external_ips.iter().filter(|ip| self.addresses.contains(ip));
            addresses.extend(listed.map(|ip| (Family::of(*ip), *ip)));
        }
        addresses
    }

    /// Where other nodes reach this one.
    pub(super) fn endpoint(&self, family: Family) -> Option<IpAddr> {
        let listed = || self.addresses.iter().find(|address| Family::of(**address) == family);
        self.published.addresses.get(&family).or_else(listed).copied()
    }

    /// Every address that the node's packets may come from.
    pub(super) fn sources(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().chain(self.published.addresses.values()).copied()
    }
}

impl Published {
    fn parse(annotations: &BTreeMap<String, String>) -> Published {
        let silent_nodes = annotations.get(NETWORK_SILENT_NODES).into_iter().flat_map(|names| names.split(','));
        let suspected_nodes = annotations.get(NETWORK_SUSPECTED_NODES).into_iter().flat_map(|names| names.split(','));
        let mut published = Published {
            suspected_nodes: suspected_nodes.take(super::reachability::WATCHED_MAX).map(str::to_owned).collect(),
            silent_nodes: silent_nodes.map(str::to_owned).collect(),
            backend: annotations.get(BACKEND_TYPE).cloned(),
            port: annotations.get(NETWORK_PORT).and_then(|port| port.parse().ok()).filter(|port| *port != 0),
            ..Published::default()
        };
        for (family, address_key, data_key) in ENDPOINT_KEYS {
            let address = annotations.get(address_key).and_then(|address| address.parse::<IpAddr>().ok());
            let address = address.filter(|address| Family::of(*address) == family);
            published.addresses.extend(address.map(|address| (family, address)));
            let data: Option<Value> =
                annotations.get(data_key).and_then(|data| coracle_json::from_slice(data.as_bytes()).ok());
            published.vteps.extend(data.as_ref().and_then(parse_vtep).map(|vtep| (family, vtep)));
            published.public_key = published.public_key.or_else(|| parse_public_key(data.as_ref()?));
        }
        published
    }

    /// A merge patch of the Node that sets these annotations and removes the others.
    pub(super) fn patch(&self) -> Value {
        let silent_nodes = self.silent_nodes.iter().cloned().reduce(|names, name| names + "," + &name);
        let mut annotations: BTreeMap<&str, Option<String>> = BTreeMap::from([
            (MANAGED, Some("true".to_owned())),
            (BACKEND_TYPE, self.backend.clone()),
            (NETWORK_SILENT_NODES, silent_nodes),
            (NETWORK_SUSPECTED_NODES, self.suspected_nodes.iter().cloned().reduce(|names, name| names + "," + &name)),
            (NETWORK_PORT, self.port.map(|port| port.to_string())),
        ]);
        for (family, address_key, data_key) in ENDPOINT_KEYS {
            let address = self.addresses.get(&family);
            let data = match self.vteps.get(&family) {
                Some((vni, mac)) => json!({"VNI": vni, "VtepMAC": mac.map(|byte| format!("{byte:02x}")).join(":")}),
                None => self.public_key.map_or(Value::Null, |key| json!({"PublicKey": BASE64_STANDARD.encode(key)})),
            };
            annotations.insert(address_key, address.map(IpAddr::to_string));
            annotations.insert(data_key, address.map(|_| data.to_string()));
        }
        json!({"metadata": {"annotations": annotations}})
    }

    pub(super) fn port_for(&self, backend: Backend) -> u16 {
        self.port.or(backend.default_port()).unwrap_or(0)
    }
}

fn parse_public_key(data: &Value) -> Option<PublicKey> {
    BASE64_STANDARD.decode(data.get("PublicKey")?.as_str()?).ok()?.try_into().ok()
}

fn parse_vtep(data: &Value) -> Option<(u32, Mac)> {
    let bytes = data.get("VtepMAC")?.as_str()?.split(':').map(|byte| u8::from_str_radix(byte, 16).ok());
    let mac: Mac = bytes.collect::<Option<Vec<u8>>>()?.try_into().ok()?;
    let vni = data.get("VNI").map_or(Some(VNI), |vni| u32::try_from(vni.as_u64()?).ok())?;
    // An FDB entry for the zero or a multicast address would receive the traffic of other nodes.
    (mac != [0; 6] && mac[0] & 1 == 0).then_some((vni, mac))
}

/// A MAC address that survives reboots, so that peers need no update. It changes with the port, which makes peers
/// replace their FDB entry.
pub(super) fn vtep_mac(node_name: &str, port: u16) -> Mac {
    let [a, b, c, d, e, ..] = crate::names::fnv1a(&format!("{node_name}:{port}")).to_le_bytes();
    [0x0e, a, b, c, d, e]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn published(node: Value) -> Published {
        NodeInfo::of(&coracle_json::from_value(node).expect("a node")).published
    }

    #[test]
    fn reads_and_writes_flannel_annotations() {
        let annotations = json!({
            "flannel.alpha.coreos.com/backend-data": r#"{"VNI":1,"VtepMAC":"6a:0b:00:41:f2:9c"}"#,
            "flannel.alpha.coreos.com/backend-type": "vxlan",
            "flannel.alpha.coreos.com/kube-subnet-manager": "true",
            "flannel.alpha.coreos.com/public-ip": "192.0.2.7",
        });
        let read = published(json!({"metadata": {"annotations": annotations}}));
        assert_eq!(read.vteps[&Family::Ip], (1, [0x6a, 0x0b, 0, 0x41, 0xf2, 0x9c]));
        let mut written = read.patch()["metadata"]["annotations"].clone();
        written.as_object_mut().expect("an object").retain(|_, value| !value.is_null());
        assert_eq!(written, annotations);
    }

    #[test]
    fn mesh_annotations_round_trip() {
        let written = Published {
            backend: Some("mesh".to_owned()),
            addresses: [(Family::Ip, [192, 0, 2, 7].into())].into(),
            port: Some(51821),
            public_key: Some([7; 32]),
            silent_nodes: ["a".to_owned(), "b".to_owned()].into(),
            ..Published::default()
        };
        let mut node = written.patch();
        node["metadata"]["annotations"].as_object_mut().expect("an object").retain(|_, value| !value.is_null());
        assert_eq!(published(node), written);
    }

    #[test]
    fn ignores_malformed_annotations() {
        for data in ["", "null", r#"{"VtepMAC":"00:00:00:00:00:00"}"#, r#"{"VtepMAC":"ff:ff"}"#, r#"{"VtepMAC":7}"#] {
            let annotations = json!({
                "flannel.alpha.coreos.com/backend-data": data,
                "flannel.alpha.coreos.com/public-ip": "fd00::1",
                "coracle.local/network-port": "70000",
            });
            assert_eq!(published(json!({"metadata": {"annotations": annotations}})), Published::default());
        }
    }

    #[test]
    fn a_udp_tunnel_ends_at_the_external_address_once_the_node_lists_it() {
        let [internal, external] = [[10, 0, 0, 7], [198, 51, 100, 7]].map(IpAddr::from);
        let endpoint = |backend, addresses: &[IpAddr], external_ips: &[IpAddr]| {
            let config = Config { backend, external_ips: external_ips.to_vec(), ..Config::default() };
            NodeInfo { addresses: addresses.to_vec(), ..NodeInfo::default() }.tunnel_addresses(&config)[&Family::Ip]
        };
        assert_eq!(endpoint(Backend::Vxlan, &[internal, external], &[external]), external);
        assert_eq!(endpoint(Backend::Bgp, &[internal, external], &[external]), internal);
        assert_eq!(endpoint(Backend::Mesh, &[internal], &[external]), internal);
        assert_eq!(endpoint(Backend::Mesh, &[internal, external], &[]), internal, "a cloud provider has listed it");
    }
}
