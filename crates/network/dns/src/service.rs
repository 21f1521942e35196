//! The `kube-dns` Service and its EndpointSlice.

use std::net::IpAddr;

use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::Service;
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_client::{Api, Client, DeleteParams, ListParams};
use coracle_json::{Value, json};

use crate::Error;

const NAMESPACE: &str = "kube-system";
/// Source: the name that every installer uses and that tools look for.
const NAME: &str = "kube-dns";
const MANAGED_BY: &str = "dns.coracle";

/// The desired state of the `kube-dns` Service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsService {
    /// The name server in pods' resolv.conf: usually the tenth address of the service CIDR.
    pub cluster_ip: IpAddr,
    /// The server's addresses, all in the family of `cluster_ip`.
    pub endpoints: Vec<IpAddr>,
    pub endpoint_port: u16,
    pub monitor_port: u16,
    /// The node that the server runs on.
    pub node_name: String,
}

/// Creates the Service and its EndpointSlice, or updates them if they differ.
pub async fn ensure_service(client: &Client, desired: &DnsService) -> Result<(), Error> {
    let failed = |source| Error::Service { name: format!("{NAMESPACE}/{NAME}"), source };
    ensure(&Api::<Service>::namespaced(client, NAMESPACE), &service(desired), keep_assigned).await.map_err(failed)?;
    let slices = Api::<EndpointSlice>::namespaced(client, NAMESPACE);
    ensure(&slices, &slice(desired), |_, _| {}).await.map_err(failed)
}

/// Deletes the EndpointSlices of the nodes that `keep` rejects.
pub async fn prune_endpoints(client: &Client, keep: impl Fn(&str) -> bool) -> Result<(), Error> {
    let failed = |source| Error::Service { name: format!("{NAMESPACE}/{NAME}"), source };
    let slices = Api::<EndpointSlice>::namespaced(client, NAMESPACE);
    let ours = ListParams::default().labels(&format!("endpointslice.kubernetes.io/managed-by={MANAGED_BY}"));
    let prefix = format!("{NAME}-");
    for slice in slices.list(&ours).await.map_err(failed)?.items {
        if slice.name().strip_prefix(&prefix).is_none_or(&keep) {
            continue;
        }
        match slices.delete(slice.name(), &DeleteParams::default()).await {
            Err(error) if !error.is_not_found() => return Err(failed(error)),
            _ => {}
        }
    }
    Ok(())
}

fn service(desired: &DnsService) -> Value {
    let ip = desired.cluster_ip.to_string();
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "name": NAME,
            "namespace": NAMESPACE,
            "labels": {
                "k8s-app": "kube-dns",
                "kubernetes.io/cluster-service": "true",
                "kubernetes.io/name": "CoreDNS",
            },
        },
        "spec": {
            "type": "ClusterIP",
            "clusterIP": ip,
            "clusterIPs": [ip],
            "ports": [
                {"name": "dns", "protocol": "UDP", "port": 53, "targetPort": desired.endpoint_port},
                {"name": "dns-tcp", "protocol": "TCP", "port": 53, "targetPort": desired.endpoint_port},
                {"name": "metrics", "protocol": "TCP", "port": desired.monitor_port, "targetPort": desired.monitor_port},
            ],
        },
    })
}

fn slice(desired: &DnsService) -> Value {
    let endpoints: Vec<Value> = desired
        .endpoints
        .iter()
        .map(|address| {
            json!({
                "addresses": [address.to_string()],
                "nodeName": desired.node_name,
                // Pods query their own node, so that DNS survives a network partition.
                "hints": {"forNodes": [{"name": desired.node_name}]},
                "conditions": {"ready": true, "serving": true, "terminating": false},
            })
        })
        .collect();
    json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {
            "name": format!("{NAME}-{}", desired.node_name),
            "namespace": NAMESPACE,
            "labels": {
                "kubernetes.io/service-name": NAME,
                "endpointslice.kubernetes.io/managed-by": MANAGED_BY,
            },
        },
        "addressType": if desired.cluster_ip.is_ipv4() { "IPv4" } else { "IPv6" },
        "endpoints": endpoints,
        "ports": [
            {"name": "dns", "protocol": "UDP", "port": desired.endpoint_port},
            {"name": "dns-tcp", "protocol": "TCP", "port": desired.endpoint_port},
            {"name": "metrics", "protocol": "TCP", "port": desired.monitor_port},
        ],
    })
}

/// Keeps the fields of the spec that the API server has set and that we do not specify.
fn keep_assigned(current: &Value, desired: &mut Value) {
    let Some(spec) = current.get("spec").and_then(Value::as_object) else { return };
    for (field, value) in spec {
        if desired["spec"].get(field).is_none() {
            desired["spec"][field] = value.clone();
        }
    }
}

async fn ensure<K: Object>(
    api: &Api<K>,
    desired: &Value,
    merge: impl Fn(&Value, &mut Value),
) -> coracle_client::Result<()> {
    let name = desired["metadata"]["name"].as_str().unwrap_or_default();
    let current = match api.dynamic().get(name).await {
        Ok(bytes) => coracle_json::from_slice::<Value>(&bytes).unwrap_or_default(),
        Err(error) if error.is_not_found() => {
            let body = desired.to_string().into_bytes();
            let created = api.dynamic().create(body, &coracle_client::WriteParams::default()).await;
            return match created {
                Err(error) if !error.is_already_exists() => Err(error),
                _ => Ok(()),
            };
        }
        Err(error) => return Err(error),
    };
    let mut next = desired.clone();
    merge(&current, &mut next);
    if contains(&current, &next) {
        return Ok(());
    }
    next["metadata"]["resourceVersion"] = current["metadata"]["resourceVersion"].clone();
    let body = next.to_string().into_bytes();
    api.dynamic().update(name, "", body, &coracle_client::WriteParams::default()).await.map(|_| ())
}

/// Whether `desired` is a subset of `current`.
fn contains(current: &Value, desired: &Value) -> bool {
    match (current, desired) {
        (Value::Object(current), Value::Object(desired)) => {
            desired.iter().all(|(key, value)| current.get(key).is_some_and(|actual| contains(actual, value)))
        }
        (Value::Array(current), Value::Array(desired)) => {
            current.len() == desired.len() && current.iter().zip(desired).all(|(a, b)| contains(a, b))
        }
        (current, desired) => current == desired,
    }
}
