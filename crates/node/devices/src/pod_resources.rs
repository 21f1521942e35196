//! The pod-resources API, through which monitoring agents learn which container has which device.

use std::future::ready;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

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

/// 100 requests a second, in bursts of 10. Source: upstream's `DefaultQPS` and `DefaultBurstTokens`.
const REQUEST_INTERVAL: Duration = Duration::from_millis(10);
const BURST_MAX: u32 = 10;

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

/// When all requests so far would have ended, at one for each interval.
struct RateLimit(Mutex<Instant>);

impl RateLimit {
    fn admit(&self, now: Instant) -> Result<(), Status> {
        let mut busy_until = locked(&self.0);
        let next = (*busy_until).max(now) + REQUEST_INTERVAL;
        if next > now + REQUEST_INTERVAL * BURST_MAX {
            return Err(Status::resource_exhausted("rejected by rate limit"));
        }
        *busy_until = next;
        Ok(())
    }
}

struct Lister {
    devices: Devices,
    pods: Arc<dyn Fn() -> Vec<Arc<Pod>> + Send + Sync>,
    limit: RateLimit,
}

pub(crate) fn service(devices: &Devices, pods: Arc<dyn Fn() -> Vec<Arc<Pod>> + Send + Sync>) -> Service {
    let lister = Arc::new(Lister { devices: devices.clone(), pods, limit: RateLimit(Mutex::new(Instant::now())) });
    let [for_list, for_get] = [lister.clone(), lister.clone()];
    let list = move |(): ()| ready(for_list.list());
    Service::default()
        .unary(LIST_V1ALPHA1, list.clone())
        .unary(LIST, list)
        .unary(GET, move |request: GetRequest| ready(for_get.get(&request)))
        .unary(GET_ALLOCATABLE, move |(): ()| ready(lister.allocatable()))
}

impl Lister {
    fn list(&self) -> Result<PodList, Status> {
        self.limit.admit(Instant::now())?;
        locked(&self.devices.requests).list += 1;
        Ok(PodList { pods: (self.pods)().iter().map(|pod| of_pod(&self.devices, pod)).collect() })
    }

    fn get(&self, GetRequest { name, namespace }: &GetRequest) -> Result<GetResponse, Status> {
        self.limit.admit(Instant::now())?;
        locked(&self.devices.requests).get += 1;

        let found = (self.pods)().into_iter().find(|pod| pod.name() == name && pod.namespace() == namespace);
        let missing = || Status::not_found(format!("pod {name} in namespace {namespace} not found"));
        found.map(|pod| GetResponse { pod: Some(of_pod(&self.devices, &pod)) }).ok_or_else(missing)
    }

    fn allocatable(&self) -> Result<Allocatable, Status> {
        self.limit.admit(Instant::now())?;
        locked(&self.devices.requests).get_allocatable += 1;

        let cpu_ids = self.devices.cpus.allocatable().into_iter().map(i64::from).collect();
        Ok(Allocatable { devices: self.devices.plugins.allocatable(), cpu_ids })
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_admitted_and_then_one_request_for_each_interval() {
        let start = Instant::now();
        let limit = RateLimit(Mutex::new(start));
        let admitted = |at: Instant| (0..20).filter(|_| limit.admit(at).is_ok()).count();
        assert_eq!([0, 30, 5000].map(|millis| admitted(start + Duration::from_millis(millis))), [10, 3, 10]);
    }
}
