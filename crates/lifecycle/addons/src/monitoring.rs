//! The Services through which kube-prometheus finds the scheduler, the controller manager and the service proxy.
//!
//! They select kubeadm's labels. The endpoint controllers add the built-in components to what they select.

use std::time::Duration;

use coracle_api_meta::Value;
use coracle_client::Client;
use coracle_json::json;
use coracle_well_known::ports;

const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Creates the Services that are missing. They are the user's to change afterwards.
pub(super) async fn create_services(admin: Client) {
    for service in [
        service("kube-scheduler", "component", "https-metrics", ports::SCHEDULER),
        service("kube-controller-manager", "component", "https-metrics", ports::CONTROLLER_MANAGER),
        service("kube-proxy", "k8s-app", "http-metrics", ports::PROXY_METRICS),
    ] {
        while let Err(error) = super::create_if_missing(&admin, service.clone()).await {
            tracing::warn!("failed to create a Service for monitoring: {error:#}");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// The name is the one that kube-prometheus uses on kubeadm, so that applying its manifests adds no second target.
fn service(component: &str, label: &str, port_name: &str, port: u16) -> Value {
    let name = format!("{component}-prometheus-discovery");
    let mut selector = json!({});
    selector[label] = json!(component);
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name, "namespace": "kube-system", "labels": {"app.kubernetes.io/name": component}},
        "spec": {"clusterIP": "None", "selector": selector, "ports": [{"name": port_name, "port": port, "targetPort": port}]},
    })
}
