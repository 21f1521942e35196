//! What an init container held passes to the containers after it, so that a pod holds no more than it requests.

use std::collections::BTreeSet;

use coracle_plan_pods::is_sidecar;
use k8s_openapi::api::core::v1::{Container, Pod};

/// Returns the containers in start order, and whether each exits before the next starts.
pub(crate) fn containers(pod: &Pod) -> impl Iterator<Item = (&Container, bool)> {
    pod.spec.iter().flat_map(|spec| {
        let init = spec.init_containers.iter().flatten().map(|container| (container, !is_sidecar(container)));
        init.chain(spec.containers.iter().map(|container| (container, false)))
    })
}

/// Updates what later containers may reuse, after a container was given `assigned`.
pub(crate) fn pass_on<T: Ord + Clone>(reusable: &mut BTreeSet<T>, assigned: &BTreeSet<T>, is_transient: bool) {
    if is_transient {
        reusable.extend(assigned.iter().cloned());
    } else {
        reusable.retain(|item| !assigned.contains(item));
    }
}
