//! The `kube-dns` Service and its endpoints.
//!
//! The objects look like kubeadm's, for the tools that discover them. What others have written to them stays.

use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_api_meta::Gvr;
use coracle_client::{Client, DeleteParams, DynamicApi, ListParams, Preconditions, WriteParams};
use coracle_json::{Value, json};

use crate::Error;

const NAMESPACE: &str = "kube-system";
/// Source: the name that every installer uses and that tools look for.
const NAME: &str = "kube-dns";
const FIELD_MANAGER: &str = "coracle-dns";
const MANAGED_BY: &str = "dns.coracle";
const SLICE_MANAGER_LABEL: &str = "endpointslice.kubernetes.io/managed-by";
const ENDPOINTS_MANAGER_LABEL: &str = "endpoints.kubernetes.io/managed-by";
/// Source: `maxCapacity` of the endpoints controller.
const ENDPOINTS_ADDRESSES_MAX: usize = 1000;

/// The desired state of the `kube-dns` Service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsService {
    /// The name server in pods' resolv.conf: usually the tenth address of the service CIDR.
    pub cluster_ip: IpAddr,
    /// The port on which each node's server answers queries.
    pub endpoint_port: u16,
    /// The port on which each node's server serves metrics.
    pub monitor_port: u16,
}

/// Whose servers the address of cluster DNS leads to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Backends {
    /// The built-in ones, whose endpoints must be published.
    BuiltIn,
    /// Those of someone else, for this reason.
    Others(String),
}

impl DnsService {
    /// Creates the Service, or repairs it unless someone else manages it.
    pub async fn ensure(&self, client: &Client) -> Result<Backends, Error> {
        match ensure(&services(client), self.service(), is_own_service).await {
            Ok(found) if found.as_ref().is_some_and(has_selector) => {
                Ok(Backends::Others(format!("the Service {NAMESPACE}/{NAME} selects pods")))
            }
            Ok(_) => Ok(Backends::BuiltIn),
            // Another Service has the address.
            Err(error) if error.status().is_some_and(|status| status.code == 422) => {
                Ok(Backends::Others(error.to_string()))
            }
            Err(error) => Err(failed(error)),
        }
    }

    /// Creates or repairs the EndpointSlice of a node whose server has this address.
    pub async fn ensure_slice(&self, client: &Client, node_name: &str, address: IpAddr) -> Result<(), Error> {
        let is_own = |slice: &Value| has_own_label(slice, SLICE_MANAGER_LABEL);
        ensure(&slices(client), self.slice(node_name, address), is_own).await.map(drop).map_err(failed)
    }

    /// Publishes the servers, given by node name, in an Endpoints object, from which Prometheus discovers them.
    pub async fn ensure_endpoints(&self, client: &Client, servers: &BTreeMap<String, IpAddr>) -> Result<(), Error> {
        let is_own = |object: &Value| has_own_label(object, ENDPOINTS_MANAGER_LABEL);
        match servers.is_empty() {
            true => remove(&endpoints(client), is_own).await,
            false => ensure(&endpoints(client), self.endpoints(servers), is_own).await.map(drop).map_err(failed),
        }
    }

    /// Source: kubeadm's `CoreDNSService`, without the selector.
    fn service(&self) -> Value {
        let ip = self.cluster_ip.to_string();
        let port = self.endpoint_port;
        let monitor = self.monitor_port;
        let mut metadata = metadata(NAME, &[]);
        metadata["annotations"] = json!({"prometheus.io/port": monitor.to_string(), "prometheus.io/scrape": "true"});
        json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": metadata,
            "spec": {
                "type": "ClusterIP",
                "clusterIP": ip,
                "ports": [
                    {"name": "dns", "protocol": "UDP", "port": 53, "targetPort": port},
                    {"name": "dns-tcp", "protocol": "TCP", "port": 53, "targetPort": port},
                    {"name": "metrics", "protocol": "TCP", "port": monitor, "targetPort": monitor},
                ],
            },
        })
    }

    fn slice(&self, node_name: &str, address: IpAddr) -> Value {
        let labels = [("kubernetes.io/service-name", NAME), (SLICE_MANAGER_LABEL, MANAGED_BY)];
        json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": metadata(&format!("{NAME}-{node_name}"), &labels),
            "addressType": if self.cluster_ip.is_ipv4() { "IPv4" } else { "IPv6" },
            "endpoints": [{
                "addresses": [address.to_string()],
                "nodeName": node_name,
                // Pods query their own node, so that DNS survives a network partition.
                "hints": {"forNodes": [{"name": node_name}]},
                "conditions": {"ready": true, "serving": true, "terminating": false},
            }],
            "ports": self.endpoint_ports(),
        })
    }

    fn endpoints(&self, servers: &BTreeMap<String, IpAddr>) -> Value {
        // With `--network cni` all nodes have the same address.
        let nodes: BTreeMap<&IpAddr, &String> = servers.iter().map(|(name, address)| (address, name)).collect();
        let addresses = nodes.into_iter().map(|(ip, name)| json!({"ip": ip.to_string(), "nodeName": name}));
        let addresses: Vec<Value> = addresses.take(ENDPOINTS_ADDRESSES_MAX).collect();
        let labels = [("endpointslice.kubernetes.io/skip-mirror", "true"), (ENDPOINTS_MANAGER_LABEL, MANAGED_BY)];
        json!({
            "apiVersion": "v1",
            "kind": "Endpoints",
            "metadata": metadata(NAME, &labels),
            "subsets": [{"addresses": addresses, "ports": self.endpoint_ports()}],
        })
    }

    fn endpoint_ports(&self) -> Value {
        json!([
            {"name": "dns", "protocol": "UDP", "port": self.endpoint_port},
            {"name": "dns-tcp", "protocol": "TCP", "port": self.endpoint_port},
            {"name": "metrics", "protocol": "TCP", "port": self.monitor_port},
        ])
    }
}

/// Deletes the EndpointSlices of the nodes that `keep` rejects.
pub async fn prune_slices(client: &Client, keep: impl Fn(&str) -> bool) -> Result<(), Error> {
    let api = slices(client);
    let prefix = format!("{NAME}-");
    let own = ListParams::default().labels(&format!("{SLICE_MANAGER_LABEL}={MANAGED_BY}"));
    for slice in api.list(&own).await.map_err(failed)? {
        if name_of(&slice).strip_prefix(&prefix).is_some_and(|node_name| !keep(node_name)) {
            delete(&api, &slice).await?;
        }
    }
    Ok(())
}

/// Deletes the endpoints of the built-in servers, and the Service unless someone else manages it.
pub async fn remove_service(client: &Client) -> Result<(), Error> {
    prune_slices(client, |_| false).await?;
    remove(&endpoints(client), |object| has_own_label(object, ENDPOINTS_MANAGER_LABEL)).await?;
    remove(&services(client), is_own_service).await
}

fn services(client: &Client) -> DynamicApi {
    DynamicApi::namespaced(client, &Gvr::new("", "v1", "services"), NAMESPACE)
}

fn endpoints(client: &Client) -> DynamicApi {
    DynamicApi::namespaced(client, &Gvr::new("", "v1", "endpoints"), NAMESPACE)
}

fn slices(client: &Client) -> DynamicApi {
    DynamicApi::namespaced(client, &Gvr::new("discovery.k8s.io", "v1", "endpointslices"), NAMESPACE)
}

fn failed(source: coracle_client::Error) -> Error {
    Error::Service { name: format!("{NAMESPACE}/{NAME}"), source }
}

/// Endpoints carry the labels of their Service, as those of the controllers do.
fn metadata(name: &str, more_labels: &[(&str, &str)]) -> Value {
    let mut labels =
        json!({"k8s-app": "kube-dns", "kubernetes.io/cluster-service": "true", "kubernetes.io/name": "CoreDNS"});
    for (key, value) in more_labels {
        labels[*key] = (*value).into();
    }
    json!({"name": name, "namespace": NAMESPACE, "labels": labels})
}

fn name_of(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}

fn has_own_label(object: &Value, label: &str) -> bool {
    object["metadata"]["labels"][label].as_str() == Some(MANAGED_BY)
}

fn has_selector(service: &Value) -> bool {
    service["spec"]["selector"].as_object().is_some_and(|selector| !selector.is_empty())
}

/// The Service is someone else's once they manage a part of its spec. Their labels and annotations do not count.
fn is_own_service(service: &Value) -> bool {
    let mut entries = service["metadata"]["managedFields"].as_array().into_iter().flatten();
    let is_foreign =
        |entry: &Value| entry["manager"].as_str() != Some(FIELD_MANAGER) && entry["fieldsV1"].get("f:spec").is_some();
    !has_selector(service) && !entries.any(is_foreign)
}

async fn get(api: &DynamicApi, name: &str) -> coracle_client::Result<Option<Value>> {
    match api.get(name).await {
        Ok(bytes) => Ok(Some(coracle_json::from_slice(&bytes).unwrap_or_default())),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Creates the object, or repairs it if `is_own`. Returns the object that was found.
async fn ensure(api: &DynamicApi, desired: Value, is_own: fn(&Value) -> bool) -> coracle_client::Result<Option<Value>> {
    let params = WriteParams { field_manager: FIELD_MANAGER.to_owned(), ..WriteParams::default() };
    let Some(current) = get(api, name_of(&desired)).await? else {
        return match api.create(desired.to_string().into_bytes(), &params).await {
            Err(error) if !error.is_already_exists() => Err(error),
            _ => Ok(None),
        };
    };
    let next = repaired(&current, &desired);
    if is_own(&current) && next != current {
        api.update(name_of(&desired), "", next.to_string().into_bytes(), &params).await?;
    }
    Ok(Some(current))
}

/// Returns `current` with the content of `desired`, and with those of its labels and annotations that have no value yet.
fn repaired(current: &Value, desired: &Value) -> Value {
    fn fields(object: &Value) -> impl Iterator<Item = (&str, &Value)> {
        object.as_object().into_iter().flatten().map(|(name, value)| (name.as_str(), value))
    }
    let mut next = current.clone();
    for map in ["labels", "annotations"] {
        for (key, value) in fields(&desired["metadata"][map]) {
            if current["metadata"][map].get(key).is_none() {
                next["metadata"][map][key] = value.clone();
            }
        }
    }
    for (name, value) in fields(&desired["spec"]) {
        if !contains(&current["spec"][name], value) {
            next["spec"][name] = value.clone();
        }
    }
    for (name, value) in fields(desired).filter(|(name, _)| !matches!(*name, "metadata" | "spec")) {
        if !contains(&current[name], value) {
            next[name] = value.clone();
        }
    }
    next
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

async fn remove(api: &DynamicApi, is_own: fn(&Value) -> bool) -> Result<(), Error> {
    match get(api, NAME).await.map_err(failed)?.filter(is_own) {
        Some(object) => delete(api, &object).await,
        None => Ok(()),
    }
}

/// Fails if the object has changed, because it may be someone else's now.
async fn delete(api: &DynamicApi, object: &Value) -> Result<(), Error> {
    let resource_version = object["metadata"]["resourceVersion"].as_str().map(str::to_owned);
    let preconditions = Some(Preconditions { uid: None, resource_version });
    match api.delete(name_of(object), &DeleteParams { preconditions, ..DeleteParams::default() }).await {
        Err(error) if !error.is_not_found() => Err(failed(error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service() -> Value {
        DnsService { cluster_ip: [10, 96, 0, 10].into(), endpoint_port: 53, monitor_port: 9153 }.service()
    }

    #[test]
    fn a_repair_keeps_what_others_have_written() {
        let mut edited = service();
        edited["metadata"]["labels"]["team"] = "a".into();
        edited["metadata"]["annotations"]["prometheus.io/scrape"] = "false".into();
        edited["metadata"]["finalizers"] = json!(["example.com/keep"]);
        edited["spec"]["sessionAffinity"] = "None".into();
        assert_eq!(repaired(&edited, &service()), edited);
        let mut damaged = edited.clone();
        damaged["spec"]["ports"] = json!([{"name": "dns", "protocol": "UDP", "port": 53}]);
        damaged["metadata"]["labels"] = json!({"team": "a"});
        assert_eq!(repaired(&damaged, &service()), edited);
    }

    #[test]
    fn the_service_belongs_to_whoever_manages_its_spec() {
        let is_own = |field: &str, selector: Value| {
            let mut service = service();
            service["spec"]["selector"] = selector;
            service["metadata"]["managedFields"] = json!([{"manager": FIELD_MANAGER, "fieldsV1": {"f:spec": {}}},
                {"manager": "helm", "fieldsV1": {(field): {}}}]);
            is_own_service(&service)
        };
        assert!(is_own("f:metadata", Value::Null));
        assert!(!is_own("f:spec", Value::Null));
        assert!(!is_own("f:metadata", json!({"k8s-app": "kube-dns"})));
    }
}
