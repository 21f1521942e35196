//! A device plugin: allocation, health, restarts of both sides, and faults.

use anyhow::{Result, ensure};
use coracle_json::{Value, json};

use super::*;
use crate::devices::host::TIMEOUT;

fn gpu_pod(name: &str) -> Value {
    pod(name, &json!({"limits": {"example.com/gpu": "1"}}))
}

fn wait_for_counts(host: &Host, expected: &str) -> Result<()> {
    wait_for_field(
        host,
        "node/node",
        r"{.status.capacity.example\.com/gpu} {.status.allocatable.example\.com/gpu}",
        expected,
    )
}

#[test]
fn gives_each_device_to_one_pod() -> Result<()> {
    with_cluster("up", |host| {
        host.sh("echo a=Healthy b=Healthy c=Unhealthy > gpus")?;
        let mut plugin = start_plugin(host, "device")?;
        wait_for_counts(host, "3 2")?;
        // The init container's device passes to the main container.
        let mut first = gpu_pod("first");
        let init = json!({"name": "init", "image": IMAGE, "command": ["true"], "resources": {"limits": {"example.com/gpu": "1"}}});
        first["spec"]["initContainers"] = json!([init]);
        create(host, &[first])?;
        pod_prints(host, "first", "test -c /dev/gpu && test -e /driver/gpu.sock && echo $GPUS", "b")?;
        ensure!(plugin.log().matches("pre-start b").count() == 2, "{}", plugin.log());

        crash(host, "up")?;
        create(host, &[gpu_pod("second")])?;
        pod_prints(host, "second", "echo $GPUS", "a")?;
        check_pod_resources(host, &["first: b", "second: a"])?;
        create(host, &[gpu_pod("third")])?;
        wait_for_event(host, "third", "Insufficient example.com/gpu")?;
        host.sh("kubectl delete pod second")?;
        pod_prints(host, "third", "echo $GPUS", "a")?;

        host.sh("echo a=Healthy b=Unhealthy c=Healthy d=Healthy > gpus; echo nonsense > gpu-fault")?;
        wait_for_counts(host, "4 3")?;
        wait_for_field(host, "pod/first", "{..allocatedResourcesStatus..health}", "Unhealthy Unhealthy")?;
        create(host, &[gpu_pod("fourth")])?;
        wait_for_event(host, "fourth", "device plugin example.com/gpu: Allocate: the response names no container")?;
        host.sh("echo hang > gpu-fault")?;
        plugin.wait_for_log("hanging", TIMEOUT)?;
        plugin.stop("KILL")?;
        wait_for_event(host, "node", "device plugin example.com/gpu is gone")?;
        wait_for_counts(host, "4 0")?;
        host.sh("rm gpu-fault; kubectl wait --for condition=Ready node/node")?;
        let _plugin = start_plugin(host, "device")?;
        pod_prints(host, "fourth", "echo $GPUS", "d")?;
        host.sh("kubectl delete pods --all")?;
        wait_until_released(host)
    })
}

#[test]
#[ignore = "slow: starts and kills a thousand pods"]
fn a_thousand_pods_leak_nothing() -> Result<()> {
    with_cluster("up", |host| {
        host.sh("echo $(seq -f %g=Healthy 10) > gpus")?;
        let _plugin = start_plugin(host, "device")?;
        wait_for_counts(host, "10 10")?;
        let pid = host.process()?.pid().unwrap_or_default();
        let descriptors = || std::fs::read_dir(format!("/proc/{pid}/fd")).map(Iterator::count);
        let before = descriptors()?;
        for round in 0..100 {
            create(host, &(0..10).map(|index| gpu_pod(&format!("p{round}-{index}"))).collect::<Vec<_>>())?;
            host.prints("kubectl get pods --field-selector status.phase=Running -o name | wc -l", "10")?;
            host.sh("kubectl delete pods --all --force --wait=false 2>&1")?;
        }
        wait_until_released(host)?;
        coracle_testkit::wait_for("descriptors to be closed", TIMEOUT, || {
            descriptors().ok().filter(|now| *now < before + 20)
        });
        Ok(())
    })
}
