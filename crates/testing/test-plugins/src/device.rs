//! A device plugin for `example.com/gpu`, and a client of the pod-resources API.
//!
//! Files in the working directory control the plugin. `gpus` lists the devices as `ID=HEALTH`. `gpu-fault` makes
//! `Allocate` hang if it says `hang`, and answer for no container if it says `nonsense`. If `gpu-nvidia` exists, it has
//! the resource of NVIDIA's plugin, and answers like that one with only a variable.

#![allow(clippy::print_stdout, clippy::print_stderr)]

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use coracle_plugins::device::{
    ALLOCATE, AllocateResponse, ContainerDevices, ContainerEdits, Device, DeviceIds, DeviceList, DeviceNode,
    GET_OPTIONS, GET_PREFERRED_ALLOCATION, LIST_AND_WATCH, Mount, Options, PRE_START_CONTAINER, PreferenceRequest,
    REGISTER, RegisterRequest, VERSION,
};
use coracle_plugins::pod_resources::{LIST, PodList};
use coracle_plugins::{Service, Status, call, listen};
use futures::future::ok;
use futures::{Stream, StreamExt};

const DIR: &str = "/var/lib/kubelet/device-plugins";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const CALL_WAIT_MAX: Duration = Duration::from_secs(60);

/// Serves forever, and registers again whenever the kubelet has removed the socket.
#[tokio::main(flavor = "current_thread")]
pub async fn run() -> Result<()> {
    let socket = Path::new(DIR).join("gpu.sock");
    let kubelet = Path::new(DIR).join("kubelet.sock");
    let version = VERSION.to_owned();
    let endpoint = "gpu.sock".to_owned();
    let resource_name = if is_nvidias() { "nvidia.com/gpu" } else { "example.com/gpu" }.to_owned();
    let request = RegisterRequest { version, endpoint, resource_name };
    loop {
        let server = tokio::spawn(service().serve(listen(&socket)?));
        let mut is_registered = false;
        while socket.exists() {
            is_registered =
                is_registered || call::<_, ()>(&kubelet, REGISTER, request.clone(), CALL_WAIT_MAX).await.is_ok();
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        server.abort();
    }
}

/// Returns what the pod-resources API lists, sorted, as `POD: DEVICES CLAIMED-DEVICES CPUS`.
#[tokio::main(flavor = "current_thread")]
pub async fn pod_resources(kubelet_root: &Path) -> Result<Vec<String>> {
    let list: PodList = call(&kubelet_root.join("pod-resources/kubelet.sock"), LIST, (), CALL_WAIT_MAX).await?;
    let mut lines = Vec::new();
    for pod in list.pods {
        let mut words = vec![format!("{}:", pod.name)];
        for container in pod.containers {
            words.extend(container.devices.into_iter().flat_map(|devices| devices.device_ids));
            words.extend(container.claims.into_iter().flat_map(|claim| claim.devices).map(|device| device.device_name));
            words.extend(container.cpu_ids.iter().map(i64::to_string));
        }
        lines.push(words.join(" "));
    }
    lines.sort();
    Ok(lines)
}

/// Returns the trimmed content of a file in the working directory, which is empty if there is no such file.
pub(crate) fn control(name: &str) -> String {
    std::fs::read_to_string(name).unwrap_or_default().trim().to_owned()
}

/// Yields the content of a file whenever it has changed and is not empty.
pub(crate) fn changes(name: &'static str) -> impl Stream<Item = String> + Send {
    futures::stream::unfold(String::new(), move |last| async move {
        loop {
            let text = control(name);
            if text != last && !text.is_empty() {
                return Some((text.clone(), text));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    })
}

fn service() -> Service {
    let list = |text: String| {
        let pairs = text.split(' ').filter_map(|device| device.split_once('='));
        let devices = pairs.map(|(id, health)| Device { id: id.to_owned(), health: health.to_owned(), topology: None });
        Ok(DeviceList { devices: devices.collect() })
    };
    let prefer_last = |request: PreferenceRequest| {
        let each = request
            .containers
            .into_iter()
            .map(|choice| DeviceIds { ids: choice.available.into_iter().rev().collect() });
        ok(ContainerDevices { containers: each.collect() })
    };
    let pre_start = |request: DeviceIds| {
        println!("pre-start {}", request.ids.join(","));
        ok(())
    };
    Service::default()
        .unary(GET_OPTIONS, |(): ()| ok(Options { pre_start_required: true, get_preferred_allocation_available: true }))
        .stream(LIST_AND_WATCH, move |(): ()| changes("gpus").map(list))
        .unary(GET_PREFERRED_ALLOCATION, prefer_last)
        .unary(ALLOCATE, allocate)
        .unary(PRE_START_CONTAINER, pre_start)
}

async fn allocate(request: ContainerDevices) -> Result<AllocateResponse, Status> {
    match control("gpu-fault").as_str() {
        "hang" => {
            println!("hanging");
            std::future::pending().await
        }
        "nonsense" => Ok(AllocateResponse::default()),
        _ => Ok(AllocateResponse { containers: request.containers.iter().map(edits).collect() }),
    }
}

fn is_nvidias() -> bool {
    Path::new("gpu-nvidia").exists()
}

fn edits(devices: &DeviceIds) -> ContainerEdits {
    if is_nvidias() {
        let uuids = Vec::from_iter(devices.ids.iter().filter_map(|id| id.split("::").next())).join(",");
        return ContainerEdits {
            envs: [("NVIDIA_VISIBLE_DEVICES".to_owned(), uuids)].into(),
            ..ContainerEdits::default()
        };
    }
    let container_path = "/dev/gpu".to_owned();
    let host_path = "/dev/zero".to_owned();
    let node = DeviceNode { container_path, host_path, permissions: "r".to_owned() };
    let mount = Mount { container_path: "/driver".to_owned(), host_path: DIR.to_owned(), read_only: true };
    let envs = [("GPUS".to_owned(), devices.ids.join(","))].into();
    ContainerEdits { envs, mounts: vec![mount], devices: vec![node], ..ContainerEdits::default() }
}
