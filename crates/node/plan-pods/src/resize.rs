//! In-place resize of running pods. Source: KEP-1287, kubelet `allocation_manager.go`, `status_manager.go`.
//!
//! The desired resources in the spec may differ from those that the node has allocated. Planning uses the allocated
//! ones.

use coracle_cri::ContainerState;
use coracle_json::{Map, Value};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, PodCondition, PodStatus, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::View;
use crate::qos::{QosClass, qos_class};
use crate::resources::{ResourceList, container_resources, differs};

const PENDING: &str = "PodResizePending";
const IN_PROGRESS: &str = "PodResizeInProgress";
const DEFERRED: &str = "Deferred";
const INFEASIBLE: &str = "Infeasible";
const ERROR: &str = "Error";

/// The resize state of a pod.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resize {
    /// Reported as the condition `PodResizePending`.
    pub pending: Option<Pending>,
    /// Reported as the condition `PodResizeInProgress`.
    pub in_progress: Option<InProgress>,
    /// The pod's cgroup may not have the allocated resources. A pod-level resize can change it without changing any
    /// container, so the runtime's statuses do not reveal this.
    pub pod_cgroup_stale: bool,
}

/// A resize that does not fit on the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pending {
    /// Whether it never will, instead of being deferred.
    pub is_infeasible: bool,
    /// What the node lacks.
    pub message: String,
    /// The generation of the pod that asked for the resize.
    pub generation: Option<i64>,
    /// The condition's `lastTransitionTime`.
    pub since: Timestamp,
}

/// A resize that is allocated but not yet actuated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InProgress {
    /// The generation of the pod that asked for the resize.
    pub generation: Option<i64>,
    /// The condition's `lastTransitionTime`.
    pub since: Timestamp,
    /// Why the last attempt failed.
    pub error: Option<String>,
}

impl Resize {
    /// Recovers the resize that a status reports as in progress. One that is pending is found again by admission.
    #[must_use]
    pub fn restore(status: &PodStatus, now: Timestamp) -> Self {
        let reported = status.conditions.iter().flatten().find(|condition| condition.type_ == IN_PROGRESS);
        let in_progress = reported.map(|condition| InProgress {
            generation: condition.observed_generation,
            since: condition.last_probe_time.as_ref().map_or(now, |time| time.0),
            error: condition.message.clone(),
        });
        // A restart of the kubelet may have interrupted a resize that was not yet reported.
        Self { pending: None, in_progress, pod_cgroup_stale: true }
    }

    pub(crate) fn conditions(&self) -> impl Iterator<Item = PodCondition> {
        let pending = self.pending.as_ref().map(|pending| PodCondition {
            type_: PENDING.to_owned(),
            reason: Some(if pending.is_infeasible { INFEASIBLE } else { DEFERRED }.to_owned()),
            message: Some(pending.message.clone()).filter(|message| !message.is_empty()),
            observed_generation: pending.generation,
            last_probe_time: Some(Time(pending.since)),
            ..PodCondition::default()
        });
        let in_progress = self.in_progress.as_ref().map(|progress| PodCondition {
            type_: IN_PROGRESS.to_owned(),
            reason: progress.error.as_ref().map(|_| ERROR.to_owned()),
            message: progress.error.clone(),
            observed_generation: progress.generation,
            last_probe_time: Some(Time(progress.since)),
            ..PodCondition::default()
        });
        let all = [pending, in_progress].into_iter().flatten();
        all.map(|condition| PodCondition { status: "True".to_owned(), ..condition })
    }
}

/// Returns the containers that can be resized.
fn resizable(pod: &Pod) -> impl Iterator<Item = &Container> {
    let spec = pod.spec.as_ref();
    spec.into_iter().flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()))
}

/// Returns whether two versions of a pod have the same resources, both for each container and at pod level.
#[must_use]
pub fn same_resources(a: &Pod, b: &Pod) -> bool {
    let level = |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.resources.clone());
    level(a) == level(b) && resizable(a).zip(resizable(b)).all(|(a, b)| a.resources == b.resources)
}

/// Returns `pod` with the resources of `allocated`, which is another version of it.
#[must_use]
pub fn with_resources_of(pod: &Pod, allocated: &Pod) -> Pod {
    let mut pod = pod.clone();
    let Some(spec) = &mut pod.spec else { return pod };
    spec.resources = allocated.spec.as_ref().and_then(|spec| spec.resources.clone());
    let containers = spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten());
    for (container, source) in containers.zip(resizable(allocated)) {
        container.resources.clone_from(&source.resources);
    }
    pod
}

/// Returns the pod with the allocated resources from its status. This is how a restarted kubelet recovers allocations.
#[must_use]
pub fn with_reported_resources(pod: &Pod) -> Pod {
    let Some(status) = &pod.status else { return pod.clone() };
    let lists = [&status.container_statuses, &status.init_container_statuses];
    let mut allocated = pod.clone();
    let Some(spec) = &mut allocated.spec else { return allocated };
    if let (Some(resources), Some(reported)) = (&mut spec.resources, &status.resources) {
        for (desired, reported) in
            [(&mut resources.requests, &reported.requests), (&mut resources.limits, &reported.limits)]
        {
            // The status also has the containers' totals, which are no pod-level resources.
            let names = desired.take().unwrap_or_default().into_keys();
            let known = names.filter_map(|name| Some((name.clone(), reported.as_ref()?.get(&name)?.clone())));
            *desired = Some(known.collect::<ResourceList>()).filter(|list| !list.is_empty());
        }
    }
    for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        let mut reported = lists.iter().flat_map(|list| list.iter().flatten());
        let Some(current) = reported.find(|status| status.name == container.name) else { continue };
        let (Some(requests), Some(resources)) = (&current.allocated_resources, &current.resources) else { continue };
        let claims = container.resources.as_ref().and_then(|resources| resources.claims.clone());
        let requests = Some(requests.clone());
        let limits = resources.limits.clone();
        container.resources = Some(ResourceRequirements { claims, limits, requests });
    }
    allocated
}

/// Returns the key by which deferred resizes are retried, lowest first. Source: kubelet `sortPendingResizes`.
#[must_use]
pub fn retry_order(pod: &Pod) -> impl Ord + use<> {
    let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
    (std::cmp::Reverse(priority), qos_class(pod) != QosClass::Guaranteed)
}

/// Returns whether the pod has a cgroup that may lack the allocated resources. A new sandbox gets them when created.
pub(crate) fn pod_cgroup_needs_update(view: &View<'_>) -> bool {
    view.resize.pod_cgroup_stale && crate::plan::sandbox_obstacle(view).is_none()
}

/// Returns whether the pod's cgroup or a running container does not have its allocated resources yet.
#[must_use]
pub fn is_in_progress(view: &View<'_>) -> bool {
    if pod_cgroup_needs_update(view) {
        return true;
    }
    resizable(view.pod).any(|container| {
        let running = view.runtime.latest(&container.name).filter(|status| status.state == ContainerState::Running);
        running.is_some_and(|status| {
            let desired = container_resources(view.pod, container, view.node);
            differs(&status.resources, &desired)
        })
    })
}

/// Formats the resources of all containers as JSON for a resize event.
#[must_use]
pub fn summary(pod: &Pod, generation: Option<i64>, error: &str) -> String {
    let list = |containers: Option<&Vec<Container>>| -> Vec<Value> {
        let each = containers.into_iter().flatten().map(|container| {
            let resources = container.resources.clone().unwrap_or_default();
            coracle_json::json!({"name": container.name, "resources": resources})
        });
        each.collect()
    };
    let spec = pod.spec.as_ref();
    let mut all = Map::new();
    for (field, containers) in [
        ("initContainers", spec.and_then(|spec| spec.init_containers.as_ref())),
        ("containers", spec.map(|spec| &spec.containers)),
    ] {
        let entries = list(containers);
        if !entries.is_empty() {
            all.insert(field.to_owned(), Value::Array(entries));
        }
    }
    all.insert("generation".to_owned(), generation.unwrap_or_default().into());
    if !error.is_empty() {
        all.insert("error".to_owned(), error.into());
    }
    Value::Object(all).to_string()
}

#[cfg(test)]
mod tests {
    use coracle_api_types::Object;
    use coracle_json::json;
    use expect_test::expect;

    use super::*;

    fn pod(cpu: &str) -> Pod {
        Pod::from_value(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "generation": 2},
            "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}, {"name": "d"}]},
            "status": {"containerStatuses": [{"name": "c", "image": "", "imageID": "", "ready": true,
                "restartCount": 0, "allocatedResources": {"cpu": "1"}, "resources": {"requests": {"cpu": "1"}}}]}}))
        .expect("pod")
    }

    #[test]
    fn init_containers_are_resizable() {
        let pod = |cpu: &str| {
            let init = json!([{"name": "i", "resources": {"requests": {"cpu": cpu}}}]);
            Pod::from_value(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"},
                "spec": {"initContainers": init, "containers": [{"name": "c"}]}}))
            .expect("pod")
        };
        let old = pod("1");
        let new = pod("2");
        assert!(!same_resources(&old, &new));
        assert!(same_resources(&with_resources_of(&new, &old), &old));
    }

    #[test]
    fn pod_level_resources_are_recovered_from_the_status() {
        let pod = |cpu: &str| {
            Pod::from_value(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"},
                "spec": {"resources": {"requests": {"cpu": cpu}}, "containers": [{"name": "c"}]},
                "status": {"resources": {"requests": {"cpu": "1", "memory": "1"}, "limits": {"cpu": "3"}}}}))
            .expect("pod")
        };
        assert!(same_resources(&with_reported_resources(&pod("2")), &pod("1")));
    }

    #[test]
    fn allocated_resources_replace_desired_ones() {
        let old = pod("1");
        let new = pod("2");
        assert!(!same_resources(&old, &new));
        assert!(same_resources(&with_resources_of(&new, &old), &old));
        assert!(same_resources(&with_reported_resources(&new), &old));
        expect![[r#"{"containers":[{"name":"c","resources":{"requests":{"cpu":"2"}}},{"name":"d","resources":{}}],"generation":2,"error":"no"}"#]]
            .assert_eq(&summary(&new, new.metadata.generation, "no"));
    }
}
