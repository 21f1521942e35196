//! GPUs, a device plugin, a DRA driver, the static CPU policy and graceful shutdown, each on a machine of its own.

use crate::cluster::host;

mod claims;
mod cpus;
mod gpus;
mod plugin;

use anyhow::{Result, ensure};
use coracle_json::{Value, json};
use coracle_testkit::{Lab, Process};
use host::{Host, IMAGE};

const PLUGIN_VARIABLE: &str = "CORACLE_TEST_PLUGIN";

#[test]
#[ignore = "not a test: the other tests run it as a plugin"]
fn subprocess_plugin() -> Result<()> {
    match std::env::var(PLUGIN_VARIABLE).as_deref() {
        Ok("device") => coracle_test_plugins::device::run(),
        Ok("dra") => coracle_test_plugins::dra::run(),
        other => anyhow::bail!("{PLUGIN_VARIABLE} is {other:?}"),
    }
}

/// Runs a scenario on a new cluster that `arguments` start.
fn with_cluster(arguments: &str, scenario: impl FnOnce(&mut Host) -> Result<()>) -> Result<()> {
    let lab = Lab::new()?;
    let mut host = Host::new(&lab, "node")?;
    let result =
        host.start(arguments, "Ready after").and_then(|_| host.load_image()).and_then(|()| scenario(&mut host));
    host::with_logs(result, &[host])
}

fn start_plugin(host: &Host, name: &str) -> Result<Process> {
    let mut command = host.machine.command(std::env::current_exe()?);
    command.args(["--exact", "devices::subprocess_plugin", "--ignored", "--nocapture"]).env(PLUGIN_VARIABLE, name);
    host.machine.spawn(name, &mut command)
}

/// Kills Coracle and starts it again.
fn crash(host: &mut Host, arguments: &str) -> Result<()> {
    host.process()?.stop("KILL")?;
    host.start(arguments, "Ready after").map(drop)
}

/// Builds a pod that runs until it is stopped.
fn pod(name: &str, resources: &Value) -> Value {
    let command = ["sh", "-c", "trap 'exit 0' TERM; sleep 3600 & wait"];
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {"containers": [{"name": "main", "image": IMAGE, "command": command, "resources": resources}]}})
}

fn create(host: &Host, objects: &[Value]) -> Result<()> {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    std::fs::write(host.machine.dir().join("objects.json"), list.to_string())?;
    host.prints("kubectl get serviceaccount default -o name", "serviceaccount/default")?;
    host.sh("kubectl create -f objects.json").map(drop)
}

/// Waits until a script prints `expected` in a pod.
fn pod_prints(host: &Host, pod: &str, script: &str, expected: &str) -> Result<()> {
    host.prints(&format!("kubectl exec {pod} -- sh -c '{script}'"), expected)
}

fn wait_for_field(host: &Host, object: &str, jsonpath: &str, expected: &str) -> Result<()> {
    host.prints(&format!("kubectl get {object} -o jsonpath='{jsonpath}'"), expected)
}

fn wait_for_event(host: &Host, object: &str, text: &str) -> Result<()> {
    host.prints(
        &format!("kubectl get events --field-selector involvedObject.name={object} | grep -F '{text}' > /dev/null"),
        "",
    )
}

fn check_pod_resources(host: &Host, expected: &[&str]) -> Result<()> {
    let listed = coracle_test_plugins::device::pod_resources(&host.machine.data_dir().join("node/kubelet"))?;
    ensure!(listed == expected, "the pod-resources API lists {listed:?}");
    Ok(())
}

/// Waits until the kubelet's checkpoints name no pod.
fn wait_until_released(host: &Host) -> Result<()> {
    host.prints(
        "cat data/node/kubelet/{claims,cpus,device-plugins}.json 2> /dev/null | grep -E '[0-9a-f]{8}-' || true",
        "",
    )
}
