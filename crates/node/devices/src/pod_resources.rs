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
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::Devices;
use crate::reuse::containers;

pub(crate) fn service(devices: &Devices, pods: Arc<dyn Fn() -> Vec<Arc<Pod>> + Send + Sync>) -> Service {
    let list = {
        let (devices, pods) = (devices.clone(), pods.clone());
        move |(): ()| ready(Ok(PodList { pods: pods().iter().map(|pod| of_pod(&devices, pod)).collect() }))
    };
    let get = {
        let devices = devices.clone();
        move |GetRequest { name, namespace }| {
            let found = pods().into_iter().find(|pod| pod.name() == name && pod.namespace() == namespace);
            let missing = || Status::not_found(format!("pod {name} in namespace {namespace} not found"));
            ready(found.map(|pod| GetResponse { pod: Some(of_pod(&devices, &pod)) }).ok_or_else(missing))
        }
    };
    let devices = devices.clone();
    let allocatable = move |(): ()| {
        let cpu_ids = devices.cpus.allocatable().into_iter().map(i64::from).collect();
        ready(Ok(Allocatable { devices: devices.plugins.allocatable(), cpu_ids }))
    };
    Service::default().unary(LIST, list).unary(GET, get).unary(GET_ALLOCATABLE, allocatable)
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
