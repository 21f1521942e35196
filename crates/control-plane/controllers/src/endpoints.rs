//! Endpoints and endpoint slices.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use coracle_client::{Change, Informer};
use coracle_driver::{Planned, Queue, Request, enqueue_changes, enqueue_mapped};
use coracle_plan_controllers::{endpoints, endpointslice, service, stand_ins, topology};
use coracle_plan_core::{Plan, pod, select};
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;

use crate::indexes::{labeled, selected, services_near};
use crate::informers::Informers;
use crate::{Context, Controller, failures, pace, retry};

pub fn start(context: &Context) {
    context.start(Controller::Endpoints, start_endpoints);
    context.start(Controller::EndpointSlice, start_slices);
    context.start(Controller::Mirroring, start_mirroring);
}

/// Like [`enqueue_mapped`], but a key waits for `period` after its first change, so that one write covers the later ones.
fn enqueue_batched<K: Object>(
    context: &Context,
    informer: &Informer<K>,
    queue: &Queue<ObjectKey>,
    period: Duration,
    keys: impl Fn(&Change<K>) -> Vec<ObjectKey> + Send + Sync + 'static,
) {
    let delayed = queue.clone();
    enqueue_mapped(&context.tasks, &context.stop, informer, queue, move |change| {
        keys(change).into_iter().for_each(|key| delayed.add_after(key, period));
        Vec::new()
    });
}

/// Returns the Services that select the old or new pod, if the change affects endpoints.
fn services_of(informers: &Informers, change: &Change<Pod>) -> Vec<ObjectKey> {
    let old = change.old.as_deref();
    let new = change.new.as_deref();
    if let (Some(old), Some(new)) = (old, new)
        && !affects_endpoints(old, new)
    {
        return Vec::new();
    }
    let mut keys = Vec::new();
    for pod in old.into_iter().chain(new) {
        let services = services_near(&informers.services, pod).into_iter();
        let selecting = services.filter(|service| service::selects(service, pod));
        keys.extend(selecting.map(|service| ObjectKey::new(service.namespace(), service.name())));
    }
    keys
}

fn pods_of(informers: &Informers, service: &Service) -> Vec<Arc<Pod>> {
    let labels = service.spec.as_ref().and_then(|spec| spec.selector.as_ref()).filter(|labels| !labels.is_empty());
    let pods = labels.map(|labels| selected(&informers.pods, service.namespace(), &select::from_map(labels)));
    let mut pods = pods.unwrap_or_default();
    if let Some(component) = stand_ins::selected_by(service) {
        pods.extend(informers.nodes.list().iter().filter_map(|node| stand_ins::pod(component, node)));
    }
    pods
}

/// Returns the Services that select stand-ins, if the change affects those of the node.
fn services_of_stand_ins(informers: &Informers, change: &Change<Node>) -> Vec<ObjectKey> {
    if !stand_ins::differ(change.old.as_deref(), change.new.as_deref()) {
        return Vec::new();
    }
    let services = informers.services.list().into_iter().filter(|service| stand_ins::selected_by(service).is_some());
    services.map(|service| ObjectKey::new(service.namespace(), service.name())).collect()
}

fn affects_endpoints(old: &Pod, new: &Pod) -> bool {
    old.metadata.labels != new.metadata.labels
        || old.is_deleting() != new.is_deleting()
        || pod::is_ready(old) != pod::is_ready(new)
        || pod::phase(old) != pod::phase(new)
        || service::addresses(old) != service::addresses(new)
        || pod::node_name(old) != pod::node_name(new)
        || old.uid() != new.uid()
}

/// Returns whether the Service existed before. It is remembered until its Endpoints are gone, so that a failed deletion
/// is retried.
fn had_service(known: &mut HashSet<ObjectKey>, key: &ObjectKey, exists: bool, has_endpoints: bool) -> bool {
    if exists {
        return !known.insert(key.clone());
    }
    if has_endpoints { known.contains(key) } else { known.remove(key) }
}

fn start_endpoints(context: &Context) {
    let queue = Queue::with_clock(context.config.clock.clone());
    let informers = context.informers.clone();
    enqueue_changes(&context.tasks, &context.stop, &informers.services, &queue);
    enqueue_changes(&context.tasks, &context.stop, &informers.endpoints, &queue);
    enqueue_batched(context, &informers.pods, &queue, context.config.settings.endpoints_batch_period, {
        let informers = informers.clone();
        move |change| services_of(&informers, change)
    });
    enqueue_mapped(&context.tasks, &context.stop, &informers.nodes, &queue, {
        let informers = informers.clone();
        move |change| services_of_stand_ins(&informers, change)
    });
    let paced = queue.clone();
    let known: Mutex<HashSet<ObjectKey>> = Mutex::default();
    let plan = move |request: &Request<ObjectKey>| {
        let service = informers.services.get_key(&request.key);
        let current = informers.endpoints.get_key(&request.key);
        let mut known = known.lock().unwrap_or_else(PoisonError::into_inner);
        let had_service = had_service(&mut known, &request.key, service.is_some(), current.is_some());
        drop(known);
        let has_selector = service.as_deref().is_some_and(service::has_endpoints);
        let pods =
            service.as_deref().filter(|_| has_selector).map(|service| pods_of(&informers, service)).unwrap_or_default();
        pace::after(&paced, &request.key, pods.len(), pace::ENDPOINTS);

        let service = service.as_deref();
        let endpoints = current.as_deref();
        let plan = endpoints::plan(&endpoints::View { service, had_service, endpoints, pods: &pods });
        failures::reported(plan, request.failure.as_ref(), |failure, _| {
            Some(failures::endpoints(service?, endpoints, failure))
        })
    };
    let name = "endpoint-controller";
    context.spawn(Planned::new(name, context.executor(name), plan), &queue, context.workers(Controller::Endpoints));
}

fn slices_of(informers: &Informers, key: &ObjectKey) -> Vec<Arc<EndpointSlice>> {
    labeled(&informers.slices, &key.namespace, endpointslice::SERVICE_NAME, &key.name)
}

fn service_of_slice(change: &Change<EndpointSlice>) -> Vec<ObjectKey> {
    let names = change
        .old
        .iter()
        .chain(&change.new)
        .filter_map(|slice| Some(ObjectKey::new(slice.namespace(), slice.label(endpointslice::SERVICE_NAME)?)));
    names.collect()
}

/// Returns the Services affected by a node change: all for a zone change, and topology-aware ones for a readiness
/// change.
fn services_of_node(informers: &Informers, change: &Change<Node>) -> Vec<ObjectKey> {
    let zone = |node: &Option<Arc<Node>>| {
        node.as_ref().map(|node| node.label("topology.kubernetes.io/zone").map(str::to_owned))
    };
    let counts = |node: &Option<Arc<Node>>| node.as_ref().is_some_and(|node| topology::counts(node));
    let all = zone(&change.old) != zone(&change.new);
    if !all && counts(&change.old) == counts(&change.new) {
        return Vec::new();
    }
    let services = informers.services.list().into_iter().filter(|service| all || topology::is_enabled(service));
    services.map(|service| ObjectKey::new(service.namespace(), service.name())).collect()
}

fn start_slices(context: &Context) {
    let queue = Queue::with_clock(context.config.clock.clone());
    let informers = context.informers.clone();
    enqueue_changes(&context.tasks, &context.stop, &informers.services, &queue);
    enqueue_mapped(&context.tasks, &context.stop, &informers.slices, &queue, service_of_slice);
    enqueue_batched(context, &informers.pods, &queue, context.config.settings.slices_batch_period, {
        let informers = informers.clone();
        move |change| services_of(&informers, change)
    });
    enqueue_mapped(&context.tasks, &context.stop, &informers.nodes, &queue, {
        let informers = informers.clone();
        move |change| [services_of_node(&informers, change), services_of_stand_ins(&informers, change)].concat()
    });
    let paced = queue.clone();
    let endpoints_max = context.config.settings.slice_endpoints_max;
    let plan = move |request: &Request<ObjectKey>| {
        let Some(service) = informers.services.get_key(&request.key) else { return Plan::nothing() };
        let pods = pods_of(&informers, &service);
        pace::after(&paced, &request.key, pods.len(), pace::SUMMARY);

        let view = endpointslice::View {
            service: &service,
            slices: &slices_of(&informers, &request.key),
            pods: &pods,
            node: &|name| informers.nodes.get("", name),
            shares: if topology::is_enabled(&service) { topology::shares(&informers.nodes.list()) } else { None },
            endpoints_max,
        };
        let plan = endpointslice::plan(&view);
        failures::reported(plan, request.failure.as_ref(), |failure, _| {
            Some(failures::endpoint_slices(&service, failure))
        })
    };
    let name = "endpoint-slice-controller";
    context.spawn(Planned::new(name, context.executor(name), plan), &queue, context.workers(Controller::EndpointSlice));
}

fn start_mirroring(context: &Context) {
    let queue = Queue::with_clock(context.config.clock.clone());
    queue.limit_retry_delay(retry::MIRRORING);
    let informers = context.informers.clone();
    let period = context.config.settings.mirroring_batch_period;
    let addresses_max = context.config.settings.mirrored_addresses_max;
    queue.reconciles(&informers.endpoints);
    enqueue_batched(context, &informers.endpoints, &queue, period, |change| vec![change.key.clone()]);
    enqueue_changes(&context.tasks, &context.stop, &informers.services, &queue);
    enqueue_mapped(&context.tasks, &context.stop, &informers.slices, &queue, service_of_slice);
    let plan = move |request: &Request<ObjectKey>| {
        let current = informers.endpoints.get_key(&request.key);
        let service = informers.services.get_key(&request.key);
        let slices = slices_of(&informers, &request.key);
        endpointslice::plan_mirror(current.as_deref(), service.as_deref(), &slices, addresses_max)
    };
    let name = "endpoint-slice-mirroring-controller";
    context.spawn(Planned::new(name, context.executor(name), plan), &queue, context.workers(Controller::Mirroring));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_is_remembered_until_endpoints_are_deleted() {
        let mut known = HashSet::new();
        let key = ObjectKey::new("d", "s");
        let mut had = |exists, has_endpoints| had_service(&mut known, &key, exists, has_endpoints);
        assert_eq!([had(true, true), had(false, true), had(false, true)], [false, true, true]);
        assert_eq!([had(false, false), had(false, true)], [true, false]);
    }
}
