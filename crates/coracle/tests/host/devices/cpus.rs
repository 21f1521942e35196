//! The static CPU policy, and graceful node shutdown. The test needs CPUs 0 and 1.

use anyhow::{Result, ensure};
use coracle_json::json;

use super::*;
use crate::devices::host::TIMEOUT;

const CPUS: &str = "grep Cpus_allowed_list /proc/1/status | cut -f 2";

#[test]
fn pins_guaranteed_pods_and_terminates_pods_at_shutdown() -> Result<()> {
    let online = std::fs::read_to_string("/sys/devices/system/cpu/online")?.trim().to_owned();
    let all: coracle_kubelet::CpuSet = online.parse().map_err(anyhow::Error::msg)?;
    let others = coracle_kubelet::CpuSet(all.0.iter().copied().filter(|cpu| *cpu != 1).collect()).to_string();
    let up = format!("up --cpu-manager-policy static --reserved-cpus {others}");
    with_cluster(&up, |host| {
        let guaranteed = |name: &str| pod(name, &json!({"limits": {"cpu": "1", "memory": "64Mi"}}));
        create(host, &[pod("shared", &json!({}))])?;
        pod_prints(host, "shared", CPUS, &online)?;
        create(host, &[guaranteed("pinned")])?;
        pod_prints(host, "pinned", CPUS, "1")?;
        pod_prints(host, "shared", CPUS, &others)?;

        crash(host, &up)?;
        create(host, &[pod("later", &json!({}))])?;
        pod_prints(host, "later", CPUS, &others)?;
        check_pod_resources(host, &["later:", "pinned: 1", "shared:"])?;
        let half = r#"{"spec": {"containers": [{"name": "main", "resources": {"requests": {"cpu": "0.5"}, "limits": {"cpu": "0.5"}}}]}}"#;
        host.sh(&format!(
            "kubectl proxy -p 8001 > /dev/null & trap 'kill $!' EXIT
             curl -fsS --retry 60 --retry-delay 1 --retry-connrefused -X PATCH -H 'Content-Type: application/strategic-merge-patch+json' \
                 -d '{half}' http://127.0.0.1:8001/api/v1/namespaces/default/pods/pinned/resize"
        ))?;
        wait_for_field(
            host,
            "pod/pinned",
            r#"{.status.conditions[?(@.type=="PodResizePending")].reason}"#,
            "Infeasible",
        )?;
        host.sh("kubectl delete pod pinned")?;
        pod_prints(host, "shared", CPUS, &online)?;

        create(host, &[guaranteed("again")])?;
        pod_prints(host, "again", CPUS, "1")?;
        host.stop()?;
        shut_down(host, &online)
    })
}

/// Starts without the static policy and with a stand-in for `systemctl`, then stops as at a shutdown of the host.
fn shut_down(host: &mut Host, online: &str) -> Result<()> {
    host.sh("printf '#!/bin/sh\\ncat $HOME/state\\n' > bin/systemctl; chmod +x bin/systemctl; echo running > state")?;
    let start = |host: &Host| {
        let script = "PATH=$HOME/bin:$PATH exec coracle up --data-dir=data --resolv-conf= \
                      --shutdown-grace-period 120s --shutdown-grace-period-critical-pods 60s";
        let mut process = host.machine.spawn("coracle", host.machine.command("bash").args(["-c", script]))?;
        process.wait_for_log("Ready after", TIMEOUT).map(|_| process)
    };
    let mut coracle = start(host)?;
    pod_prints(host, "again", CPUS, online)?;
    let mut pods = ["critical", "regular"].map(|name| {
        let mut pod = pod(name, &json!({}));
        let container = &mut pod["spec"]["containers"][0];
        container["command"][2] =
            json!(format!("trap 'echo {name} >> /out/order; exit 1' TERM; touch /ready; sleep 3600 & wait"));
        container["lifecycle"] = json!({"preStop": {"exec": {"command": ["sh", "-c", "echo preStop >> /out/order"]}}});
        container["volumeMounts"] = json!([{"name": "out", "mountPath": "/out"}]);
        pod["spec"]["volumes"] = json!([{"name": "out", "hostPath": {"path": host.machine.dir()}}]);
        pod
    });
    pods[0]["spec"]["priorityClassName"] = json!("system-node-critical");
    create(host, &pods)?;
    ["critical", "regular"].iter().try_for_each(|name| pod_prints(host, name, "ls /ready", "/ready"))?;
    ensure!(coracle.stop("TERM")?.success(), "Coracle failed to stop");
    host.sh("test ! -e order; echo stopping > state")?;

    let mut coracle = start(host)?;
    pod_prints(host, "regular", "ls /ready", "/ready")?;
    ensure!(coracle.stop("TERM")?.success(), "Coracle failed to stop");
    host.prints("echo $(cat order)", "preStop regular preStop critical")?;
    let _coracle = start(host)?;
    let outcome = r#"{.status.phase} {.status.reason} {.status.conditions[?(@.type=="DisruptionTarget")].reason}"#;
    wait_for_field(host, "pod/critical", outcome, "Failed Terminated TerminationByKubelet")
}
