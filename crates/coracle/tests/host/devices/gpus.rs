//! GPUs with only a stand-in driver, and a shared volume, on a cluster of two nodes.

use anyhow::Result;
use coracle_json::{Value, json};

use super::*;
use crate::rootless::User;

const DRIVER: &str = include_str!("driver.sh");
/// Prints the GPUs that the container can open.
const SEE: &str = "echo gpus $(for gpu in /dev/nvidia[0-9]; do (: <$gpu) 2>/dev/null && echo $gpu; done)";

/// Builds a pod that asks for all GPUs in the variable that CUDA's images set.
fn cuda_pod(name: &str, count: u8) -> Value {
    let mut pod = pod(name, &json!({"limits": {"nvidia.com/gpu": count}}));
    pod["spec"]["containers"][0]["env"] = json!([{"name": "NVIDIA_VISIBLE_DEVICES", "value": "all"}]);
    pod["spec"]["nodeSelector"] = json!({"nvidia.com/gpu.present": "true"});
    pod["spec"]["runtimeClassName"] = "nvidia".into();
    pod
}

fn wait_for_allocatable(host: &Host, expected: &str) -> Result<()> {
    wait_for_field(host, "nodes", r"{.items[*].status.allocatable.nvidia\.com/gpu}", expected)
}

#[test]
fn pods_get_their_own_gpus_and_share_a_volume() -> Result<()> {
    let lab = Lab::new()?;
    let mut host = Host::new(&lab, "node")?;
    host.sh(DRIVER)?;
    let result = host.start("up --nodes 2", "Ready after").and_then(|_| host.load_image()).and_then(|()| {
        with_the_driver_alone(&mut host)?;
        with_a_shared_volume(&host)?;
        with_the_vendors_plugin(&host)
    });
    host::with_logs(result, &[host])
}

fn with_the_driver_alone(host: &mut Host) -> Result<()> {
    wait_for_allocatable(host, "2")?;
    wait_for_field(host, "runtimeclass/nvidia", "{.handler}", "nvidia")?;
    create(host, &[cuda_pod("first", 1), cuda_pod("none", 0)])?;
    pod_prints(host, "first", SEE, "gpus /dev/nvidia0")?;
    pod_prints(host, "none", SEE, "gpus")?;

    crash(host, "up")?;
    create(host, &[cuda_pod("second", 1), cuda_pod("third", 1)])?;
    pod_prints(host, "second", SEE, "gpus /dev/nvidia1")?;
    wait_for_event(host, "third", "Insufficient nvidia.com/gpu")?;
    host.prints("coracle why pod/third | grep -c 'on 1 node if other pods there freed their nvidia.com/gpu'", "1")?;

    // The GPU that remains gets the index 0, and is still that of the second pod.
    host.sh("mv /dev/nvidia0 /dev/failed; for pod in first second; do kubectl exec $pod -- kill 1 || true; done")?;
    wait_for_event(host, "first", "GPU nvidia0 of nvidia.com/gpu is gone")?;
    wait_for_field(host, "pod/second", "{..restartCount}", "1")?;
    pod_prints(host, "second", SEE, "gpus /dev/nvidia1")?;
    host.sh("mv /dev/failed /dev/nvidia0")?;

    host.sh("mv driver/lib64/libcuda.so.580.1.2 driver/lib64/libcuda.so.590.3")?;
    wait_for_allocatable(host, "0")?;
    host.prints("coracle why pod/third | grep -c 'On node node, .* the libraries are 590.3, so reboot'", "1")?;
    host.sh("mv driver/lib64/libcuda.so.590.3 driver/lib64/libcuda.so.580.1.2; kubectl delete pod first")?;
    pod_prints(host, "third", SEE, "gpus /dev/nvidia0")
}

fn with_a_shared_volume(host: &Host) -> Result<()> {
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "shared"},
        "spec": {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Mi"}}}});
    let user = |name: &str| {
        let mut pod = pod(name, &json!({}));
        pod["metadata"]["labels"] = json!({"app": "shared"});
        pod["spec"]["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "shared"}}]);
        pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
        pod
    };
    create(host, &[claim, user("writer"), user("reader")])?;
    pod_prints(host, "writer", "echo hello > /data/file", "")?;
    pod_prints(host, "reader", "cat /data/file", "hello")?;

    let mut apart = user("apart");
    let term = json!({"labelSelector": {"matchLabels": {"app": "shared"}}, "topologyKey": "kubernetes.io/hostname"});
    apart["spec"]["affinity"] = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    create(host, &[apart])?;
    wait_for_event(host, "apart", "match pod anti-affinity rules")?;
    wait_for_event(host, "apart", "match PersistentVolume")?;
    host.prints("coracle why pod/apart | grep -c 'all pods that share the volume must run there'", "1")
}

/// `third` still has GPU 0 as a built-in device. The plugin has two replicas of it, which must wait.
fn with_the_vendors_plugin(host: &Host) -> Result<()> {
    let mut manager = cuda_pod("manager", 0);
    manager["spec"]["volumes"] = json!([{"name": "sockets", "hostPath": {"path": "/var/lib/kubelet/device-plugins"}}]);
    manager["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "sockets", "mountPath": "/sockets"}]);
    create(host, &[manager])?;
    pod_prints(host, "manager", SEE, "gpus /dev/nvidia0 /dev/nvidia1")?;

    host.sh(
        "kubectl delete pod second; touch gpu-nvidia; echo GPU-0::0=Healthy GPU-0::1=Healthy GPU-1::0=Healthy > gpus",
    )?;
    let _plugin = start_plugin(host, "device")?;
    wait_for_allocatable(host, "3")?;
    create(host, &[cuda_pod("fourth", 1)])?;
    pod_prints(host, "fourth", SEE, "gpus /dev/nvidia1")?;
    create(host, &[cuda_pod("fifth", 1)])?;
    wait_for_event(host, "fifth", "requested number of devices unavailable")?;
    host.sh("kubectl delete pod third")?;
    pod_prints(host, "fifth", SEE, "gpus /dev/nvidia0")
}

/// As with AMD's GPUs on most hosts, only a group may open the device.
#[test]
fn an_ordinary_users_container_gets_a_gpu_of_the_users_group() -> Result<()> {
    let lab = Lab::new()?;
    let user = User::new(&lab, "ada:200000:65536", ":/usr/bin")?;
    coracle_testkit::write_layout(
        &user.machine.dir().join("image"),
        "busybox:latest",
        &coracle_testkit::busybox_files()?,
    )?;
    user.machine.sh(DRIVER)?;
    user.machine
        .sh("chgrp 1300 /dev/nvidia1; chmod 660 /dev/nvidia1; sed -i s/--clear-groups/--groups=1300/ as-ada")?;
    let run = format!("coracle run --rm --network none --gpus device=1 busybox sh -c '{SEE}; ls /usr/lib/libcuda.so'");

    let output = user.sh(&format!("coracle load -i ../image; {run} || true"))?;
    ensure!(output.contains("/dev/nvidia-uvm is missing: run"), "{output}");
    user.machine.sh("driver/bin/nvidia-modprobe")?;
    let output = user.sh(&run)?;
    ensure!(output.contains("gpus /dev/nvidia1\n/usr/lib/libcuda.so\n"), "{output}");
    Ok(())
}
