//! Probes aggregated API servers and maintains the `Available` condition of their APIServices.
//! Source: `kube-aggregator/pkg/controllers/status/remote`.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};
use coracle_backoff::Backoff;
use coracle_client::full_body;
use coracle_json::json;
use coracle_tasks::Task;
use http::Request;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{RemoteDocuments, proxy};
use crate::outgoing::Location;
use crate::registry::internal::{options, target_of};
use crate::registry::{Ctx, Registry, update};
use crate::storage::api_services::{API_SERVICES, ApiService};
use crate::{storage, time};

const SERVICES: &str = "services";
const SLICES: &str = "discovery.k8s.io/endpointslices";
/// Time between probes of an available server.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The delay between probes of an unavailable server.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), CHECK_INTERVAL);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Probes per check. One success is enough.
const ATTEMPTS: usize = 3;

/// The `Available` condition of an APIService.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Condition {
    status: &'static str,
    reason: &'static str,
    message: String,
}

fn unavailable(reason: &'static str, message: String) -> Condition {
    Condition { status: "False", reason, message }
}

/// Returns the condition of a locally served APIService.
pub(super) fn local() -> Condition {
    Condition { status: "True", reason: "Local", message: "Local APIServices are always available".to_owned() }
}

/// Returns a failure condition if the Service or its EndpointSlices make the server unreachable.
fn service_problem(
    namespace: &str,
    name: &str,
    port: u16,
    service: Option<&Value>,
    slices: &[Value],
) -> Option<Condition> {
    let Some(service) = service else {
        return Some(unavailable("ServiceNotFound", format!("service/{name} in {namespace:?} is not present")));
    };
    if !matches!(service.str_at(&["spec", "type"]), "ClusterIP" | "") {
        return None;
    }
    let ports = service.at(&["spec", "ports"]).and_then(Value::as_array).into_iter().flatten();
    let mut listening = ports.filter(|item| item.get("port").and_then(Value::as_u64) == Some(port.into()));
    let Some(service_port) = listening.next() else {
        let message = format!("service/{name} in {namespace:?} is not listening on port {port}");
        return Some(unavailable("ServicePortError", message));
    };
    let port_name = service_port.str_at(&["name"]);
    if slices.is_empty() {
        let message = format!("cannot find endpointslices for service/{name} in {namespace:?}");
        return Some(unavailable("EndpointsNotFound", message));
    }
    let usable = |slice: &Value| {
        let list = |field: &str| slice.get(field).and_then(Value::as_array).into_iter().flatten();
        list("endpoints").any(|item| item.at(&["conditions", "ready"]) != Some(&Value::Bool(false)))
            && list("ports").any(|item| item.str_at(&["name"]) == port_name && item.get("port").is_some())
    };
    if slices.iter().any(usable) {
        return None;
    }
    let message =
        format!("endpointslices for service/{name} in {namespace:?} have no addresses with port name {port_name:?}");
    Some(unavailable("MissingEndpoints", message))
}

/// Determines whether an aggregated server is available.
async fn check(registry: &Arc<Registry>, service: &ApiService) -> Condition {
    let Some(to) = &service.destination else { return local() };
    if let Location::Service { namespace, name, port } = &to.location {
        let found = registry.store.local_get(&coracle_store::Key::new(SERVICES, format!("{namespace}/{name}")));
        let found = found.and_then(|entry| storage::parse(&entry.value).ok());
        if let Some(condition) =
            service_problem(namespace, name, *port, found.as_ref(), &slices(registry, namespace, name))
        {
            return condition;
        }
    }
    let mut last = String::new();
    for _ in 0..ATTEMPTS {
        match probe(registry, service).await {
            Ok(()) => {
                return Condition { status: "True", reason: "Passed", message: "all checks passed".to_owned() };
            }
            Err(error) => last = error,
        }
    }
    unavailable("FailedDiscoveryCheck", last)
}

fn slices(registry: &Registry, namespace: &str, name: &str) -> Vec<Value> {
    let entries = registry.store.local_range(SLICES, &format!("{namespace}/"));
    let mut slices: Vec<Value> = entries.iter().filter_map(|entry| storage::parse(&entry.value).ok()).collect();
    slices.retain(|slice| {
        slice
            .labels()
            .and_then(|labels| labels.get("kubernetes.io/service-name"))
            .is_some_and(|service_name| service_name == name)
    });
    slices
}

async fn probe(registry: &Arc<Registry>, service: &ApiService) -> Result<(), String> {
    let Some(to) = &service.destination else { return Ok(()) };
    let url = format!("https://{}{}", to.authority(), service.path());
    let mut request = Request::get(&url).body(full_body("")).map_err(|error| error.to_string())?;
    proxy::set_user(request.headers_mut(), &super::aggregator_user())?;
    let failed = |message: &str| format!("failing or missing response from {url}: {message}");
    match tokio::time::timeout(REQUEST_TIMEOUT, registry.storage.outgoing.send(to, request)).await {
        Ok(Ok(response)) if response.status().is_success() || response.status().is_redirection() => Ok(()),
        Ok(Ok(response)) => Err(failed(&format!("bad status from {url}: {}", response.status().as_u16()))),
        Ok(Err(message)) => Err(failed(&format!("Get \"{url}\": {message}"))),
        Err(_) => Err(failed(&format!(
            "Get \"{url}\": context deadline exceeded (Client.Timeout exceeded while awaiting headers)"
        ))),
    }
}

/// Writes the condition to the APIService's status, if it differs.
pub(super) async fn set(ctx: &Ctx, name: &str, condition: &Condition) -> Result<(), Status> {
    let named = json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": {"name": name}});
    let target = target_of(&ctx.registry, &named)?;
    let current = ctx.registry.store.local_get(&storage::key(&target.resource, name));
    let Some(current) = current.and_then(|entry| storage::parse(&entry.value).ok()) else { return Ok(()) };
    if with_condition(&current, condition) == current {
        return Ok(());
    }
    // Source: `SetUnavailableCounter`.
    let is_available = |it: &Value| it["type"] == "Available" && it["status"] == "True";
    if condition.status == "False" && current.items_at(&["status", "conditions"]).iter().any(is_available) {
        let labels = format!("name=\"{name}\",reason=\"{}\"", condition.reason);
        ctx.registry.metrics.unavailable.add(labels);
    }
    let mut change = |current: &Value| Ok(with_condition(current, condition));
    match update::apply(ctx, &target, "status", &options("coracle"), &mut change).await {
        Err(status) if status.code == 404 => Ok(()),
        other => other.map(|_| ()),
    }
}

/// Source: `SetAPIServiceCondition`.
fn with_condition(current: &Value, condition: &Condition) -> Value {
    let mut next = current.clone();
    let list = next.at(&["status", "conditions"]).and_then(Value::as_array).cloned().unwrap_or_default();
    let mut list: Vec<Value> = list;
    let available = list.iter_mut().find(|available| available.str_at(&["type"]) == "Available");
    match available {
        Some(available) => {
            if available.str_at(&["status"]) != condition.status {
                available["status"] = condition.status.into();
                available["lastTransitionTime"] = time::now_text().into();
            }
            available["reason"] = condition.reason.into();
            available["message"] = condition.message.as_str().into();
        }
        None => list
            .push(json!({"type": "Available", "status": condition.status, "lastTransitionTime": time::now_text(),
            "reason": condition.reason, "message": condition.message})),
    }
    if !next["status"].is_object() {
        next["status"] = json!({});
    }
    next["status"]["conditions"] = list.into();
    next
}

/// Scheduling state of one APIService's checks.
struct CheckState {
    due: Instant,
    wait: Duration,
    /// The current result of `dependencies`. `checked` is its value when the last check began.
    inputs: Vec<String>,
    checked: Vec<String>,
    running: bool,
}

/// Checks servers periodically, and whenever their APIService, Service or EndpointSlices change.
pub(super) async fn run(registry: Weak<Registry>, documents: Arc<RemoteDocuments>, stopping: CancellationToken) {
    let collections = [API_SERVICES, SERVICES, SLICES];
    let Some(mut changes) =
        registry.upgrade().map(|registry| collections.map(|collection| registry.store.changes(collection)))
    else {
        return;
    };
    let mut states: HashMap<String, CheckState> = HashMap::new();
    let mut running: JoinSet<(String, bool)> = JoinSet::new();
    loop {
        let Some(strong) = registry.upgrade() else { return };
        let next = start_due(&strong, &documents, &mut states, &mut running);
        let any = !states.is_empty();
        drop(strong);
        let [services, cluster, slices] = &mut changes;
        tokio::select! {
            changed = services.changed() => if changed.is_err() { return },
            // Services and EndpointSlices matter only if there are aggregated servers.
            changed = cluster.changed(), if any => if changed.is_err() { return },
            changed = slices.changed(), if any => if changed.is_err() { return },
            Some(done) = running.join_next() => record_result(&mut states, done.ok()),
            () = tokio::time::sleep_until(next), if any => {}
            () = stopping.cancelled() => return,
        }
    }
}

fn record_result(states: &mut HashMap<String, CheckState>, done: Option<(String, bool)>) {
    let Some((name, available)) = done else { return };
    let Some(state) = states.get_mut(&name) else { return };
    state.running = false;
    state.wait = if available { CHECK_INTERVAL } else { BACKOFF.after(state.wait) };
    let changed = state.checked != state.inputs;
    state.due = Instant::now() + if changed { Duration::ZERO } else { state.wait };
}

/// Starts the checks that are due and returns when the next one is.
fn start_due(
    registry: &Arc<Registry>,
    documents: &Arc<RemoteDocuments>,
    states: &mut HashMap<String, CheckState>,
    running: &mut JoinSet<(String, bool)>,
) -> Instant {
    let now = Instant::now();
    let services = registry.storage.api_services();
    states.retain(|name, _| {
        services.all().iter().any(|api_service| api_service.name == *name && api_service.destination.is_some())
    });
    documents.retain(|name| states.contains_key(name));
    for service in services.all().iter().filter(|api_service| api_service.destination.is_some()) {
        let inputs = dependencies(registry, service);
        let fresh =
            || CheckState { due: now, wait: BACKOFF.first, inputs: Vec::new(), checked: Vec::new(), running: false };
        let state = states.entry(service.name.clone()).or_insert_with(fresh);
        if state.inputs != inputs {
            state.inputs = inputs;
            state.wait = BACKOFF.first;
            state.due = now;
        }
        if state.due > now || state.running {
            continue;
        }
        state.running = true;
        state.checked.clone_from(&state.inputs);
        state.due = now + CHECK_INTERVAL;
        Task::finite(
            "APIService check",
            check_and_update(Arc::clone(registry), Arc::clone(documents), Arc::clone(service)),
        )
        .spawn_in(running);
    }
    states
        .values()
        .filter(|api_service| !api_service.running)
        .map(|api_service| api_service.due)
        .min()
        .unwrap_or(now + CHECK_INTERVAL)
}

async fn check_and_update(
    registry: Arc<Registry>,
    documents: Arc<RemoteDocuments>,
    service: Arc<ApiService>,
) -> (String, bool) {
    let condition = check(&registry, &service).await;
    let available = condition.status == "True";
    let ctx = Ctx::internal(Arc::clone(&registry));
    // A server that fails the probe of its own path may still serve aggregated discovery.
    if available || condition.reason == "FailedDiscoveryCheck" {
        documents.refresh(&registry, &service, available).await;
    } else {
        documents.set_stale(&service.name);
    }
    let updated = set(&ctx, &service.name, &condition).await;
    if let Err(error) = &updated {
        tracing::warn!(%error, object = service.name, "failed to update APIService availability");
    }
    (service.name.clone(), available && updated.is_ok())
}

/// Returns a fingerprint of what a check depends on: the APIService's destination, its Service and its EndpointSlices.
fn dependencies(registry: &Registry, service: &ApiService) -> Vec<String> {
    let mut inputs = vec![format!("{:?}", service.destination)];
    let Some(Location::Service { namespace, name, .. }) = service.destination.as_ref().map(|to| &to.location) else {
        return inputs;
    };
    let found = registry.store.local_get(&coracle_store::Key::new(SERVICES, format!("{namespace}/{name}")));
    inputs.push(found.map(|entry| entry.modified.to_string()).unwrap_or_default());
    inputs.extend(slices(registry, namespace, name).iter().map(|slice| slice.resource_version().to_owned()));
    inputs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_service_problems_in_upstream_wording() {
        let service = json!({"spec": {"type": "ClusterIP", "ports": [{"name": "api", "port": 443}]}});
        let slice = |ready: bool, port: &str| json!({"endpoints": [{"addresses": ["10.0.0.1"], "conditions": {"ready": ready}}], "ports": [{"name": port, "port": 8443}]});
        let describe = |service: Option<&Value>, port: u16, slices: &[Value]| {
            let found = service_problem("n", "s", port, service, slices);
            found
                .map(|condition| format!("{} {} {}", condition.status, condition.reason, condition.message))
                .unwrap_or_default()
        };
        assert_eq!(describe(None, 443, &[]), r#"False ServiceNotFound service/s in "n" is not present"#);
        assert_eq!(
            describe(Some(&service), 80, &[]),
            r#"False ServicePortError service/s in "n" is not listening on port 80"#
        );
        assert_eq!(
            describe(Some(&service), 443, &[]),
            r#"False EndpointsNotFound cannot find endpointslices for service/s in "n""#
        );
        for slice in [slice(false, "api"), slice(true, "other")] {
            assert_eq!(
                describe(Some(&service), 443, &[slice]),
                r#"False MissingEndpoints endpointslices for service/s in "n" have no addresses with port name "api""#
            );
        }
        assert_eq!(describe(Some(&service), 443, &[slice(true, "api")]), "");
    }

    #[test]
    fn keeps_last_transition_time_while_status_is_unchanged() {
        let first = with_condition(&json!({}), &local());
        let again = with_condition(&first, &local());
        assert_eq!(first, again);
        let mut past = first;
        past["status"]["conditions"][0]["lastTransitionTime"] = "2020-01-01T00:00:00Z".into();
        let passed = Condition { status: "True", reason: "Passed", message: String::new() };
        assert_eq!(
            with_condition(&past, &passed)["status"]["conditions"][0]["lastTransitionTime"],
            "2020-01-01T00:00:00Z"
        );
        let failed = unavailable("FailedDiscoveryCheck", String::new());
        assert_ne!(
            with_condition(&past, &failed)["status"]["conditions"][0]["lastTransitionTime"],
            "2020-01-01T00:00:00Z"
        );
    }
}
