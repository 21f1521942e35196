//! Calls scheduler extenders over HTTP. Source: `pkg/scheduler/extender.go`, `k8s.io/kube-scheduler/extender/v1`.

use std::collections::HashSet;
use std::sync::Arc;

use coracle_api_types::Object;
use coracle_client::{Client, ClientConfig};
use coracle_json::{Value, json};
use coracle_plan_scheduler::{ExtenderVerdict, PodInfo, Rejection, Shortlist, config};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Node, Pod};

const PLUGIN: &str = "Extender";
/// Extenders score from 0 to 10, and plugins from 0 to 100.
const SCORE_SCALE: i64 = 10;

/// The client of one extender.
#[derive(Clone)]
pub struct Extender {
    pub config: config::Extender,
    client: Client,
    /// The path of `urlPrefix`, without a trailing slash.
    path: String,
}

impl std::fmt::Debug for Extender {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.config.fmt(formatter)
    }
}

/// Looks a field up in any case, as Go's decoder does.
fn field<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    let mut fields = object.as_object()?.iter();
    fields.find(|(key, value)| key.eq_ignore_ascii_case(name) && !value.is_null()).map(|(_, value)| value)
}

fn pem(data: Option<ByteString>, file: Option<String>) -> Result<Option<Vec<u8>>, String> {
    match (data, file) {
        (Some(data), _) => Ok(Some(data.0)),
        (None, Some(file)) => std::fs::read(&file).map(Some).map_err(|error| format!("{file}: {error}")),
        (None, None) => Ok(None),
    }
}

/// Asks the interested extenders, each about the nodes that the previous ones left. Fails if one that is not ignorable
/// cannot filter.
pub(crate) async fn judge(extenders: &[Extender], shortlist: &Shortlist) -> Result<ExtenderVerdict, String> {
    let interested: Vec<&Extender> = extenders.iter().filter(|own| own.config.is_interested(&shortlist.pod)).collect();
    let pod = &**shortlist.pod.pod();
    let mut nodes = shortlist.nodes.clone();
    let mut verdict = ExtenderVerdict::default();
    filter_all(&interested, pod, &mut nodes, &mut verdict).await?;
    verdict.scores = nodes.iter().map(|node| (node.name().to_owned(), 0)).collect();
    for extender in &interested {
        if !extender.config.prioritize_verb.is_empty()
            && nodes.len() > 1
            && let Err(error) = extender.prioritize(pod, &nodes, &mut verdict).await
        {
            tracing::warn!(%error, "scheduling without the scores of an extender");
        }
    }
    Ok(verdict)
}

/// Returns why the interested extenders would not let a pod onto one node.
pub(crate) async fn rejection(extenders: &[Extender], pod: &PodInfo, node: Arc<Node>) -> Option<String> {
    let interested: Vec<&Extender> = extenders.iter().filter(|own| own.config.is_interested(pod)).collect();
    let mut verdict = ExtenderVerdict::default();
    match filter_all(&interested, pod.pod(), &mut vec![node], &mut verdict).await {
        Ok(()) => verdict.rejections.values().next().map(|rejection| rejection.messages().join(", ")),
        Err(error) => Some(error),
    }
}

async fn filter_all(
    extenders: &[&Extender],
    pod: &Pod,
    nodes: &mut Vec<Arc<Node>>,
    verdict: &mut ExtenderVerdict,
) -> Result<(), String> {
    for extender in extenders {
        if extender.config.filter_verb.is_empty() || nodes.is_empty() {
            continue;
        }
        match extender.filter(pod, nodes, verdict).await {
            Err(error) if extender.config.ignorable => tracing::warn!(%error, "skipping an ignorable extender"),
            result => result?,
        }
    }
    Ok(())
}

impl Extender {
    /// Reads the certificates. Connects at the first call.
    pub(crate) fn new(config: config::Extender) -> Result<Self, String> {
        let uri: http::Uri = config.url_prefix.parse().map_err(|error| format!("urlPrefix: {error}"))?;
        let tls = config.tls_config.clone().unwrap_or_default();
        let connection = ClientConfig {
            server: config.url_prefix.clone(),
            ca_pem: pem(tls.ca_data, tls.ca_file)?,
            client_cert_pem: pem(tls.cert_data, tls.cert_file)?,
            client_key_pem: pem(tls.key_data, tls.key_file)?,
            tls_server_name: tls.server_name,
            insecure_skip_tls_verify: tls.insecure,
            ..ClientConfig::default()
        };
        // Upstream silently skips verification in this case.
        if config.enable_https && connection.ca_pem.is_none() && !tls.insecure {
            return Err("enableHTTPS needs tlsConfig.caFile, caData or insecure".to_owned());
        }
        if connection.client_cert_pem.is_some() != connection.client_key_pem.is_some() {
            return Err("tlsConfig needs both a client certificate and its key, or neither".to_owned());
        }
        let client = Client::connect(connection, "kube-scheduler").map_err(|error| error.with_causes())?;
        Ok(Self { config, client, path: uri.path().trim_end_matches('/').to_owned() })
    }

    pub fn binds(&self) -> bool {
        !self.config.bind_verb.is_empty()
    }

    pub(crate) async fn bind(&self, pod: &Pod, node: &str) -> Result<(), String> {
        let body = json!({"PodName": pod.name(), "PodNamespace": pod.namespace(), "PodUID": pod.uid(), "Node": node});
        self.call(&self.config.bind_verb, &body).await.map(drop)
    }

    /// Changes nothing if it fails.
    async fn filter(&self, pod: &Pod, nodes: &mut Vec<Arc<Node>>, verdict: &mut ExtenderVerdict) -> Result<(), String> {
        let result = self.call(&self.config.filter_verb, &self.arguments(pod, nodes)).await?;
        let names = field(&result, "NodeNames").filter(|_| self.config.node_cache_capable).and_then(Value::as_array);
        let items = field(&result, "Nodes").and_then(|list| field(list, "items")?.as_array());
        let kept: HashSet<&str> = match names {
            Some(names) => names.iter().filter_map(Value::as_str).collect(),
            None => items.into_iter().flatten().filter_map(|node| node["metadata"]["name"].as_str()).collect(),
        };
        let given: HashSet<&str> = nodes.iter().map(|node| node.name()).collect();
        if let Some(name) = kept.difference(&given).next() {
            return Err(format!(
                "extender {} returned the node {name:?}, which it was not given",
                self.config.url_prefix
            ));
        }
        let reason = |list: &str, node: &Node| Some(field(&result, list)?[node.name()].as_str()?.to_owned());
        for node in nodes.extract_if(.., |node| !kept.contains(node.name())) {
            let rejection = match (reason("FailedAndUnresolvableNodes", &node), reason("FailedNodes", &node)) {
                (Some(reason), _) => Rejection::unresolvable(PLUGIN, reason),
                (None, Some(reason)) => Rejection::unschedulable(PLUGIN, reason),
                (None, None) => Rejection::unresolvable(PLUGIN, "node(s) were rejected by an extender"),
            };
            verdict.rejections.insert(node.name().to_owned(), rejection);
        }
        Ok(())
    }

    async fn prioritize(&self, pod: &Pod, nodes: &[Arc<Node>], verdict: &mut ExtenderVerdict) -> Result<(), String> {
        let result = self.call(&self.config.prioritize_verb, &self.arguments(pod, nodes)).await?;
        for entry in result.as_array().into_iter().flatten() {
            let total = field(entry, "Host").and_then(|host| verdict.scores.get_mut(host.as_str()?));
            if let (Some(total), Some(score)) = (total, field(entry, "Score").and_then(Value::as_i64)) {
                // The bounds keep the sums from overflowing.
                *total += score.clamp(i16::MIN.into(), i16::MAX.into()) * i64::from(self.config.weight) * SCORE_SCALE;
            }
        }
        Ok(())
    }

    fn arguments(&self, pod: &Pod, nodes: &[Arc<Node>]) -> Value {
        if self.config.node_cache_capable {
            let names: Vec<&str> = nodes.iter().map(|node| node.name()).collect();
            return json!({"Pod": pod.to_value(), "Nodes": null, "NodeNames": names});
        }
        let items: Vec<Value> = nodes.iter().map(|node| node.to_value()).collect();
        json!({"Pod": pod.to_value(), "Nodes": {"metadata": {}, "items": items}, "NodeNames": null})
    }

    async fn call(&self, verb: &str, body: &Value) -> Result<Value, String> {
        let failed = |problem: &str| format!("extender {}, {verb}: {problem}", self.config.url_prefix);
        let path = format!("{}/{verb}", self.path);
        let call = self.client.call(http::Method::POST, &path, "application/json", body.to_string().into_bytes());
        let response = tokio::time::timeout(self.config.timeout, call).await.map_err(|_| failed("timed out"))?;
        let bytes = response.map_err(|error| failed(&error.with_causes()))?;
        let result: Value = coracle_json::from_slice(&bytes).map_err(|error| failed(&error.to_string()))?;
        match field(&result, "Error").and_then(Value::as_str).filter(|error| !error.is_empty()) {
            Some(error) => Err(failed(error)),
            None => Ok(result),
        }
    }
}

#[cfg(test)]
mod tests;
