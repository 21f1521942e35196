//! Endpoints for the components that are pods elsewhere and are built in here.
//!
//! Monitoring finds the scheduler, the controller manager, the proxy and DNS through headless Services in `kube-system` that
//! select kubeadm's labels. A node lists the metrics sockets of its components in [`ANNOTATION`], and the endpoint
//! controllers treat each as a pod with that label. These stand-ins are never stored.
//!
//! A node can write the annotation, as upstream's can create a mirror pod with any label. Only headless Services are
//! concerned, so no traffic to a cluster IP reaches a stand-in, and only addresses of the node or its pod CIDRs.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use coracle_api_types::Object;
use coracle_well_known::{names, ports};
use k8s_openapi::api::core::v1::{
    Container, ContainerPort, Node, Pod, PodCondition, PodIP, PodSpec, PodStatus, Service,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::{node_ipam, service};

/// On a Node: `NAME=IP:PORT,...`. An unspecified IP stands for the node's internal addresses.
pub const ANNOTATION: &str = names::METRICS_SOCKETS;
/// The namespace of the Services that can select stand-ins.
pub const NAMESPACE: &str = "kube-system";
/// The API server never assigns this one.
const UID: &str = "stand-in";

/// A component that has stand-ins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Component {
    /// Its name in [`ANNOTATION`], and the value of its label.
    pub name: &'static str,
    /// The key of the label that kubeadm gives its pods.
    pub label: &'static str,
    /// Upstream's metrics port. A Service that targets it gets the port in use.
    pub port: u16,
}

/// The scheduler. Source: `ports.KubeSchedulerPort`.
pub const SCHEDULER: Component = Component { name: "kube-scheduler", label: "component", port: ports::SCHEDULER };
/// The controller manager. Source: `ports.KubeControllerManagerPort`.
pub const CONTROLLER_MANAGER: Component =
    Component { name: "kube-controller-manager", label: "component", port: ports::CONTROLLER_MANAGER };
/// The service proxy. Source: `ports.ProxyStatusPort`.
pub const PROXY: Component = Component { name: "kube-proxy", label: "k8s-app", port: ports::PROXY_METRICS };
/// Cluster DNS. Source: CoreDNS' plugin `prometheus`.
pub const DNS: Component = Component { name: "kube-dns", label: "k8s-app", port: ports::DNS_METRICS };

/// Returns the value of [`ANNOTATION`].
#[must_use]
pub fn annotation(sockets: &[(Component, SocketAddr)]) -> String {
    sockets.iter().map(|(component, socket)| format!("{}={socket}", component.name)).collect::<Vec<_>>().join(",")
}

/// Returns the component whose stand-ins the Service selects.
#[must_use]
pub fn selected_by(service: &Service) -> Option<Component> {
    let selector = service.spec.as_ref()?.selector.as_ref()?;
    if service.namespace() != NAMESPACE || selector.len() != 1 || !service::is_headless(service) {
        return None;
    }
    let is_selected = |component: &Component| selector.get(component.label).is_some_and(|name| name == component.name);
    [SCHEDULER, CONTROLLER_MANAGER, PROXY, DNS].into_iter().find(is_selected)
}

/// Returns whether an update of a Node can change its stand-ins.
#[must_use]
pub fn differ(old: Option<&Node>, new: Option<&Node>) -> bool {
    fn source(node: Option<&Node>) -> Option<(&str, Vec<IpAddr>, usize)> {
        Some((node?.annotation(ANNOTATION)?, internal_ips(node?).collect(), node_ipam::pod_cidrs(node?).len()))
    }
    source(old) != source(new)
}

/// Returns the stand-in of a component on a node, if other machines can reach its socket.
#[must_use]
pub fn pod(component: Component, node: &Node) -> Option<Arc<Pod>> {
    let mut entries = node.annotation(ANNOTATION)?.split(',').filter_map(|entry| entry.split_once('='));
    let socket: SocketAddr = entries.find(|(name, _)| *name == component.name)?.1.parse().ok()?;
    let mut ips: Vec<IpAddr> = match socket.ip() {
        any if any.is_unspecified() => internal_ips(node).filter(|ip| any.is_ipv6() || ip.is_ipv4()).collect(),
        ip => vec![ip.to_canonical()],
    };
    let is_own = |ip: &IpAddr| {
        internal_ips(node).any(|own| own == *ip) || node_ipam::pod_cidrs(node).iter().any(|cidr| cidr.contains(ip))
    };
    ips.retain(|ip| is_routable(ip) && is_own(ip));
    if ips.is_empty() || socket.port() == 0 {
        return None;
    }
    let port = ContainerPort {
        name: Some("metrics".to_owned()),
        container_port: component.port.into(),
        host_port: Some(socket.port().into()),
        ..ContainerPort::default()
    };
    let queries = [("dns", "UDP"), ("dns-tcp", "TCP")].into_iter().filter(|_| component == DNS);
    let queries = queries.map(|(name, protocol)| ContainerPort {
        name: Some(name.to_owned()),
        protocol: Some(protocol.to_owned()),
        container_port: ports::DNS.into(),
        ..ContainerPort::default()
    });
    let ready = PodCondition { type_: "Ready".to_owned(), status: "True".to_owned(), ..PodCondition::default() };
    Some(Arc::new(Pod {
        metadata: ObjectMeta {
            uid: Some(UID.to_owned()),
            labels: Some([(component.label.to_owned(), component.name.to_owned())].into()),
            ..ObjectMeta::default()
        },
        spec: Some(PodSpec {
            node_name: Some(node.name().to_owned()),
            containers: vec![Container {
                ports: Some([port].into_iter().chain(queries).collect()),
                ..Container::default()
            }],
            ..PodSpec::default()
        }),
        status: Some(PodStatus {
            pod_ips: Some(ips.iter().map(|ip| PodIP { ip: ip.to_string() }).collect()),
            conditions: Some(vec![ready]),
            ..PodStatus::default()
        }),
    }))
}

pub(crate) fn is_stand_in(pod: &Pod) -> bool {
    pod.uid() == UID
}

/// Returns the port that a stand-in listens on instead of `port`, and else `port`.
pub(crate) fn port_in_use(pod: &Pod, port: i32) -> i32 {
    let container = pod.spec.as_ref().filter(|_| is_stand_in(pod)).and_then(|spec| spec.containers.first());
    let own = container.and_then(|container| container.ports.as_ref()?.first());
    own.filter(|own| own.container_port == port).and_then(|own| own.host_port).unwrap_or(port)
}

fn internal_ips(node: &Node) -> impl Iterator<Item = IpAddr> {
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    let internal = addresses.filter(|address| address.type_ == "InternalIP");
    internal.filter_map(|address| Some(address.address.parse::<IpAddr>().ok()?.to_canonical()))
}

/// The API rejects other addresses, and with them the endpoints of all nodes.
fn is_routable(ip: &IpAddr) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(is_link_local || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
}

#[cfg(test)]
mod tests {
    use coracle_json::{Value, json};
    use coracle_plan_core::{Action, Plan};

    use super::*;
    use crate::{endpoints, endpointslice};

    fn node(sockets: &str) -> Node {
        let addresses =
            json!([{"type": "InternalIP", "address": "192.0.2.1"}, {"type": "InternalIP", "address": "fd00::1"}]);
        let node = json!({"metadata": {"name": "n", "annotations": {ANNOTATION: sockets}},
            "spec": {"podCIDR": "10.0.0.0/24"}, "status": {"addresses": addresses}});
        Node::from_value(&node).expect("a Node")
    }

    fn service(namespace: &str, cluster_ip: &str, selector: Value) -> Service {
        let spec =
            json!({"clusterIP": cluster_ip, "selector": selector, "ports": [{"port": 10259, "targetPort": 10259}]});
        Service::from_value(&json!({"metadata": {"name": "s", "namespace": namespace}, "spec": spec}))
            .expect("a Service")
    }

    fn created(plan: &Plan) -> &Value {
        let Some(Action::Create { object, .. }) = plan.actions().first() else { panic!("{plan}") };
        object
    }

    #[test]
    fn only_headless_services_of_kube_system_select_them() {
        let scheduler = || json!({"component": "kube-scheduler"});
        assert_eq!(selected_by(&service(NAMESPACE, "None", scheduler())), Some(SCHEDULER));
        for other in [
            service("default", "None", scheduler()),
            service(NAMESPACE, "10.96.0.10", json!({"k8s-app": "kube-dns"})),
            service(NAMESPACE, "None", json!({"component": "kube-scheduler", "release": "second"})),
            service(NAMESPACE, "None", json!({"component": "etcd"})),
        ] {
            assert_eq!(selected_by(&other), None, "{other:?}");
        }
    }

    #[test]
    fn have_only_addresses_that_others_can_reach() {
        for (sockets, expected) in [
            ("kube-dns=10.0.0.1:9153,kube-proxy=0.0.0.0:10249", "192.0.2.1"),
            ("kube-proxy=[::]:10249", "192.0.2.1 fd00::1"),
            ("kube-proxy=10.0.0.1:10249", "10.0.0.1"),
            ("kube-proxy=192.0.2.1:10249", "192.0.2.1"),
            ("kube-proxy=192.0.2.2:10249", ""),
            ("kube-proxy=127.0.0.1:10249", ""),
            ("kube-proxy=[fe80::1]:10249", ""),
            ("kube-proxy=10.0.0.1:0", ""),
            ("kube-proxy,=,kube-proxy=nonsense", ""),
        ] {
            let addresses = pod(PROXY, &node(sockets)).map(|pod| service::addresses(&pod).join(" "));
            assert_eq!(addresses.unwrap_or_default(), expected, "{sockets}");
        }
        let before = node("kube-proxy=0.0.0.0:1");
        let after = node("");
        assert!(differ(Some(&before), Some(&after)) && differ(Some(&before), None));
        assert!(!differ(Some(&before), Some(&before)) && !differ(None, Some(&Node::default())));
    }

    #[test]
    fn become_endpoints_on_the_port_in_use_without_a_target() {
        let service = service(NAMESPACE, "None", json!({"component": "kube-scheduler"}));
        let node = Arc::new(node(&annotation(&[(SCHEDULER, ([0, 0, 0, 0], 41000).into())])));
        let pods: Vec<Arc<Pod>> = pod(SCHEDULER, &node).into_iter().collect();
        let view = endpoints::View { service: Some(&service), had_service: true, endpoints: None, pods: &pods };
        assert_eq!(
            created(&endpoints::plan(&view))["subsets"],
            json!([{"addresses": [{"ip": "192.0.2.1", "nodeName": "n"}], "ports": [{"port": 41000, "protocol": "TCP"}]}])
        );
        let node = |_: &str| Some(node.clone());
        let plan = endpointslice::plan(&endpointslice::View {
            service: &service,
            slices: &[],
            pods: &pods,
            node: &node,
            shares: None,
            endpoints_max: 100,
        });
        let slice = created(&plan);
        assert_eq!(slice["ports"][0]["port"], json!(41000));
        assert_eq!(slice["endpoints"][0]["addresses"], json!(["192.0.2.1"]));
        assert!(slice["endpoints"][0]["targetRef"].is_null());
    }
}
