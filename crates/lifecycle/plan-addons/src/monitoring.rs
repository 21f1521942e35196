//! The Services through which kube-prometheus finds the scheduler, the controller manager and the service proxy.
//!
//! They select kubeadm's labels. The endpoint controllers add the built-in components to what they select.

use coracle_api_meta::ObjectExt as _;
use coracle_json::json;
use coracle_well_known::ports;

use crate::key::{SERVICE, SYSTEM};
use crate::view::{Read, View};
use crate::{Cluster, FIELD_MANAGER};

/// Creates the Services that are missing. They are the user's to change afterwards.
pub(crate) fn services(_: &Cluster, view: &mut View<'_>) -> Read<()> {
    let services = view.list(&SERVICE.all(SYSTEM))?;
    for (component, label, port_name, port) in [
        ("kube-scheduler", "component", "https-metrics", ports::SCHEDULER),
        ("kube-controller-manager", "component", "https-metrics", ports::CONTROLLER_MANAGER),
        ("kube-proxy", "k8s-app", "http-metrics", ports::PROXY_METRICS),
    ] {
        // kube-prometheus uses this name on kubeadm, so applying its manifests adds no second target.
        let key = SERVICE.named(SYSTEM, &format!("{component}-prometheus-discovery"));
        let desired = json!({
            "metadata": {"labels": {"app.kubernetes.io/name": component}},
            "spec": {"clusterIP": "None", "selector": {(label): component},
                "ports": [{"name": port_name, "port": port, "targetPort": port}]},
        });
        view.provide(&key, FIELD_MANAGER, services.iter().find(|service| service.name() == key.name), &desired);
    }
    Ok(())
}
