//! The health of the components that `kubectl get componentstatuses` lists. Source: `pkg/registry/core/componentstatus`.

use std::time::Duration;

use coracle_api_meta::Value;
use coracle_client::{Client, ClientConfig};
use coracle_json::json;
use coracle_well_known::ports;

use super::Registry;

const PROBE_TIME_MAX: Duration = Duration::from_secs(5);

/// Which components run in the process of the API server. The others are probed at their usual ports on loopback.
#[derive(Debug, Clone, Copy, Default)]
pub struct LocalComponents {
    /// The controller manager.
    pub controllers: bool,
    /// The scheduler.
    pub scheduler: bool,
}

/// Returns all ComponentStatuses.
pub(super) async fn statuses(registry: &Registry) -> Vec<Value> {
    let local = registry.local_components.get().copied().unwrap_or_default();
    let (controllers, scheduler) =
        tokio::join!(failure(local.controllers, ports::CONTROLLER_MANAGER), failure(local.scheduler, ports::SCHEDULER));
    let store = registry.store.write_error().map(|error| error.to_string());

    vec![status("controller-manager", controllers), status("scheduler", scheduler), status("etcd-0", store)]
}

async fn failure(is_local: bool, port: u16) -> Option<String> {
    if is_local {
        // This is what its own `/healthz` checks, whose port may be off or another.
        return coracle_tasks::stuck_loops();
    }

    // Its certificate is self-signed, and the request has no credential.
    let server = format!("https://127.0.0.1:{port}");
    let config = ClientConfig { server: server.clone(), insecure_skip_tls_verify: true, ..ClientConfig::default() };
    let request = async { Client::connect(config, "kube-apiserver")?.get("/healthz").await };
    let reason = match tokio::time::timeout(PROBE_TIME_MAX, request).await {
        Ok(result) => result.err()?.with_causes(),
        Err(_) => "context deadline exceeded".to_owned(),
    };
    Some(format!("Get \"{server}/healthz\": {reason}"))
}

fn status(name: &str, failure: Option<String>) -> Value {
    let condition = match failure {
        None => json!({"type": "Healthy", "status": "True", "message": "ok"}),
        Some(message) => json!({"type": "Healthy", "status": "False", "message": message}),
    };
    json!({"kind": "ComponentStatus", "apiVersion": "v1", "metadata": {"name": name}, "conditions": [condition]})
}
