//! Chooses devices for containers, and asks their plugins how to use them.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_plan_pods::admission::is_provided_by_claim;
use coracle_plan_pods::resources::quantity;
use coracle_plugins::device::{
    ALLOCATE, AllocateResponse, Choice, ContainerDevices, ContainerEdits, DeviceIds, GET_PREFERRED_ALLOCATION,
    PRE_START_CONTAINER, PreferenceRequest,
};
use coracle_plugins::{call, describe};
use coracle_tasks::locked;
use k8s_openapi::api::core::v1::{Container, Pod};

use super::{Allocation, Endpoint, PluginManager};
use crate::reuse::{containers, pass_on};

/// Source: `KubeletPreStartContainerRPCTimeoutInSecs`. Upstream has no limit for the other calls.
const CALL_WAIT_MAX: Duration = Duration::from_secs(30);

impl PluginManager {
    /// Returns the resources of device plugins that the pod requests.
    pub fn demands(&self, pod: &Pod) -> Vec<String> {
        let mut known = self.resource_names();
        self.0.checkpoint.read(|state| {
            known.extend(state.pods.get(pod.uid()).into_iter().flatten().map(|allocation| allocation.resource.clone()));
        });
        let is_requested = |resource: &str| containers(pod).any(|(container, _)| count(container, resource) > 0);
        known.into_iter().filter(|name| is_requested(name) && !is_provided_by_claim(pod, name)).collect()
    }

    pub(crate) async fn allocate(&self, pod: &Pod) -> Result<(), String> {
        for resource in self.demands(pod) {
            let _guard = self.0.locks.lock(&resource).await;
            let (source, endpoint) = match (self.built_in(&resource), self.endpoint(&resource)) {
                (Some(gpus), _) if gpus.are_usable() => ("GPUs of", None),
                (_, Some(endpoint)) => ("device plugin", Some(endpoint)),
                (_, None) => return Err(self.why_unavailable(&resource)),
            };
            let allocated = self.allocate_resource(pod, &resource, endpoint.as_ref()).await;
            allocated.map_err(|error| format!("{source} {resource}: {error}"))?;
        }
        Ok(())
    }

    /// Calls the plugins that want to know of each start of a container.
    pub(crate) async fn pre_start(&self, pod: &Pod, container: &Container) -> Result<(), String> {
        let mut allocations = self.allocations(pod, container);
        allocations.retain(|allocation| allocation.needs_pre_start);
        for Allocation { resource, ids, .. } in allocations {
            let endpoint =
                self.endpoint(&resource).ok_or_else(|| format!("device plugin {resource}: not registered"))?;
            call::<_, ()>(
                &endpoint.socket,
                PRE_START_CONTAINER,
                DeviceIds { ids: ids.into_iter().collect() },
                CALL_WAIT_MAX,
            )
            .await
            .map_err(|status| format!("device plugin {resource}: PreStartContainer: {}", describe(&status)))?;
        }
        Ok(())
    }

    /// No container of the pod runs. So the plugin is asked even for devices that the pod holds, since a reboot may
    /// have undone its work, and devices that became unhealthy are replaced. Without `endpoint`, the devices are built in.
    async fn allocate_resource(&self, pod: &Pod, resource: &str, endpoint: Option<&Endpoint>) -> Result<(), String> {
        let is_built_in = endpoint.is_none();
        let mut free = self.healthy(resource);
        self.exclude_foreign_gpus(pod, resource, is_built_in, &mut free);
        self.0.checkpoint.read(|state| {
            let others = state.pods.iter().filter(|(uid, _)| *uid != pod.uid()).flat_map(|(_, all)| all);
            for id in others.filter(|allocation| allocation.resource == resource).flat_map(|allocation| &allocation.ids)
            {
                free.remove(id);
            }
        });
        let mut allocations = Vec::new();
        let mut reusable = BTreeSet::new();
        let users: Vec<_> = containers(pod).filter(|(container, _)| count(container, resource) > 0).collect();
        for (container, is_transient) in users {
            let held = self.allocations(pod, container).into_iter().filter(|held| held.resource == resource);
            let held: Vec<String> = held.flat_map(|held| held.ids).filter(|id| free.contains(id)).collect();
            let needed = count(container, resource);
            let required: BTreeSet<String> = reusable.iter().cloned().chain(held).take(needed).collect();
            let preferred = match endpoint {
                Some(endpoint) => preference(endpoint, &required, &free, needed).await?,
                None => Vec::new(),
            };
            let ids = choose(&required, &preferred, &free, needed)?;
            free = &free - &ids;
            pass_on(&mut reusable, &ids, is_transient);
            let edits = match endpoint {
                Some(endpoint) => edits(endpoint, &ids).await?,
                None => ContainerEdits::default(),
            };
            let container = container.name.clone();
            let resource = resource.to_owned();
            let needs_pre_start = endpoint.is_some_and(|endpoint| endpoint.options.pre_start_required);
            allocations.push(Allocation { container, resource, ids, edits, needs_pre_start, is_built_in });
        }
        let mut is_new = false;
        let stored = self.0.checkpoint.update(|state| {
            is_new = !state.pods.contains_key(pod.uid());
            let all = state.pods.entry(pod.uid().to_owned()).or_default();
            all.retain(|allocation| allocation.resource != resource);
            all.extend(allocations);
            Ok(())
        });
        // Notifying of every change would make the pod retry at once if its next resource is unavailable.
        if stored? && is_new {
            self.0.shared.notify();
        }
        Ok(())
    }

    fn why_unavailable(&self, resource: &str) -> String {
        match self.gpus().into_iter().find(|gpus| gpus.vendor.kind == resource).and_then(|gpus| gpus.problem) {
            Some(problem) => format!("GPUs of {resource}: {problem}"),
            None => format!("device plugin {resource}: not registered"),
        }
    }

    fn endpoint(&self, resource: &str) -> Option<Endpoint> {
        locked(&self.0.resources).get(resource)?.endpoint.clone()
    }
}

/// Requests equal limits for extended resources.
fn count(container: &Container, resource: &str) -> usize {
    let limits = container.resources.as_ref().and_then(|resources| resources.limits.as_ref());
    quantity(limits, resource).and_then(|count| usize::try_from(count.value()).ok()).unwrap_or(0)
}

/// Fills up `required` with free devices, the `preferred` ones first. Preferences that are not free are ignored.
fn choose(
    required: &BTreeSet<String>,
    preferred: &[String],
    free: &BTreeSet<String>,
    count: usize,
) -> Result<BTreeSet<String>, String> {
    let mut ids = required.clone();
    for id in preferred.iter().filter(|id| free.contains(*id)).chain(free) {
        if ids.len() < count {
            ids.insert(id.clone());
        }
    }
    if ids.len() < count {
        return Err(format!("requested number of devices unavailable. Requested: {count}, Available: {}", ids.len()));
    }
    Ok(ids)
}

async fn preference(
    endpoint: &Endpoint,
    required: &BTreeSet<String>,
    free: &BTreeSet<String>,
    count: usize,
) -> Result<Vec<String>, String> {
    let available: Vec<String> = required.union(free).cloned().collect();
    if !endpoint.options.get_preferred_allocation_available || required.len() == count || available.len() < count {
        return Ok(Vec::new());
    }
    let size = i32::try_from(count).unwrap_or(i32::MAX);
    let request = PreferenceRequest {
        containers: vec![Choice { available, must_include: required.iter().cloned().collect(), size }],
    };
    let response: ContainerDevices = call(&endpoint.socket, GET_PREFERRED_ALLOCATION, request, CALL_WAIT_MAX)
        .await
        .map_err(|status| format!("GetPreferredAllocation: {}", describe(&status)))?;
    Ok(response.containers.into_iter().next().unwrap_or_default().ids)
}

async fn edits(endpoint: &Endpoint, ids: &BTreeSet<String>) -> Result<ContainerEdits, String> {
    let request = ContainerDevices { containers: vec![DeviceIds { ids: ids.iter().cloned().collect() }] };
    let response: AllocateResponse = call(&endpoint.socket, ALLOCATE, request, CALL_WAIT_MAX)
        .await
        .map_err(|status| format!("Allocate: {}", describe(&status)))?;
    response.containers.into_iter().next().ok_or_else(|| "Allocate: the response names no container".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preferences_cannot_take_devices_of_others() {
        let set = |text: &str| text.split_whitespace().map(str::to_owned).collect::<BTreeSet<_>>();
        let preferred = ["taken", "c", "c", "b"].map(str::to_owned);
        assert_eq!(choose(&set("r"), &preferred, &set("a b c"), 2), Ok(set("c r")));
        assert_eq!(choose(&set(""), &[], &set("a b c"), 2), Ok(set("a b")));
        assert!(
            choose(&set("r"), &preferred, &set("a"), 3).expect_err("too few").ends_with("Requested: 3, Available: 2")
        );
    }
}
