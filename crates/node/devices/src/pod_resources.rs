//! The pod-resources API, through which monitoring agents learn which container has which device.

use std::future::ready;
use std::sync::Arc;

use coracle_api_types::Object;
use coracle_plugins::device::CdiDevice;
use coracle_plugins::pod_resources::{
    Allocatable, Claim, ClaimDevice, ContainerResources, GET, GET_ALLOCATABLE, GetRequest, GetResponse, LIST, PodList,
    PodResources,
};
use coracle_plugins::{Service, Status};
use coracle_tasks::locked;
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::Devices;
use crate::reuse::containers;

/// Its messages are those of `v1` with fewer fields, and clients skip the others.
const LIST_V1ALPHA1: &str = "/v1alpha1.PodResourcesLister/List";

/// How often each method of the pod-resources API was called.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RequestCounts {
    /// `List`.
    pub list: u64,
    /// `Get`.
    pub get: u64,
    /// `GetAllocatableResources`.
    pub get_allocatable: u64,
}

pub(crate) fn service(devices: &Devices, pods: Arc<dyn Fn() -> Vec<Arc<Pod>> + Send + Sync>) -> Service {
    let list = {
        let (devices, pods) = (devices.clone(), pods.clone());
        move |(): ()| {
            locked(&devices.requests).list += 1;
            ready(Ok(PodList { pods: pods().iter().map(|pod| of_pod(&devices, pod)).collect() }))
        }
    };
    let get = {
        let devices = devices.clone();
        move |GetRequest { name, namespace }| {
            locked(&devices.requests).get += 1;
            let found = pods().into_iter().find(|pod| pod.name() == name && pod.namespace() == namespace);
            let missing = || Status::not_found(format!("pod {name} in namespace {namespace} not found"));
            ready(found.map(|pod| GetResponse { pod: Some(of_pod(&devices, &pod)) }).ok_or_else(missing))
        }
    };
    let devices = devices.clone();
    let allocatable = move |(): ()| {
        locked(&devices.requests).get_allocatable += 1;
        let cpu_ids = devices.cpus.allocatable().into_iter().map(i64::from).collect();
        ready(Ok(Allocatable { devices: devices.plugins.allocatable(), cpu_ids }))
    };
    let lists = Service::default().unary(LIST_V1ALPHA1, list.clone()).unary(LIST, list);
    lists.unary(GET, get).unary(GET_ALLOCATABLE, allocatable)
}

fn of_pod(devices: &Devices, pod: &Pod) -> PodResources {
    let lasting = containers(pod).filter(|(_, is_transient)| !is_transient);
    let containers = lasting.map(|(container, _)| of_container(devices, pod, container)).collect();
    PodResources { name: pod.name().to_owned(), namespace: pod.namespace().to_owned(), containers }
}

fn of_container(devices: &Devices, pod: &Pod, container: &Container) -> ContainerResources {
    let cpus = devices.cpus.exclusive_of(pod.uid(), &container.name).unwrap_or_default();
    let claims = devices.dra.claims_of(pod, container).unwrap_or_default().into_iter().map(|claim| {
        let devices = claim.devices.into_iter().map(|(driver_name, device)| ClaimDevice {
            cdi_devices: device.cdi_device_ids.into_iter().map(|name| CdiDevice { name }).collect(),
            driver_name,
            pool_name: device.pool_name,
            device_name: device.device_name,
            share_id: device.share_id,
        });
        Claim { name: claim.name, namespace: pod.namespace().to_owned(), devices: devices.collect() }
    });
    ContainerResources {
        name: container.name.clone(),
        devices: devices.plugins.devices_of(pod, container),
        cpu_ids: cpus.0.into_iter().map(i64::from).collect(),
        claims: claims.collect(),
    }
}
