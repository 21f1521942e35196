//! Dynamic resource allocation from the claim template to the container, and back.

use anyhow::Result;
use coracle_json::{Value, json};

use super::*;

fn object(kind: &str, name: &str, spec: &Value) -> Value {
    json!({"apiVersion": "resource.k8s.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
}

fn request(expression: &str) -> Value {
    let exactly = json!({"deviceClassName": "accelerator", "selectors": [{"cel": {"expression": expression}}]});
    json!({"devices": {"requests": [{"name": "one", "exactly": exactly}]}})
}

fn claiming(name: &str, field: &str, source: &str) -> Value {
    let mut pod = pod(name, &json!({"claims": [{"name": "device"}]}));
    pod["spec"]["resourceClaims"] = json!([{"name": "device", field: source}]);
    pod
}

fn publish(host: &Host) -> Result<()> {
    let device = |name: &str, memory: &str| json!({"name": name, "capacity": {"memory": {"value": memory}}});
    let slice = json!({"driver": "dra.example.com", "nodeName": "node", "devices": [device("small", "1Gi"), device("large", "8Gi")],
        "pool": {"name": "node", "generation": 1, "resourceSliceCount": 1}});
    let large = request(r#"device.capacity["dra.example.com"].memory.isGreaterThan(quantity("4Gi"))"#);
    let class = object("DeviceClass", "accelerator", &json!({"extendedResourceName": "example.com/accelerator"}));
    let template = object("ResourceClaimTemplate", "large", &json!({"spec": large}));
    create(
        host,
        &[
            object("ResourceSlice", "node", &slice),
            class,
            template,
            object("ResourceClaim", "shared", &request("true")),
        ],
    )
}

#[test]
fn prepares_claims_and_releases_them() -> Result<()> {
    with_cluster("up", |host| {
        let mut driver = start_plugin(host, "dra")?;
        host.sh("echo 'not yet' > dra-fault; echo large > dra-health")?;
        create(host, &[claiming("first", "resourceClaimTemplateName", "large")])?;
        wait_for_event(host, "first", "FailedResourceClaimCreation")?;
        publish(host)?;
        wait_for_event(host, "first", "DRA driver dra.example.com: not yet")?;
        host.sh("rm dra-fault")?;
        let script = "test -c /dev/large && test -d /specs && echo $CLAIMED $(cat /hook) $(id -G | grep -o 44)";
        pod_prints(host, "first", script, "large hooked 44")?;
        wait_for_field(host, "pod/first", "{..allocatedResourcesStatus..message}", "too hot")?;

        let sharing = ["a", "b"].map(|name| claiming(name, "resourceClaimName", "shared"));
        create(host, &sharing)?;
        create(host, &[claiming("second", "resourceClaimTemplateName", "large")])?;
        ["a", "b"].iter().try_for_each(|name| pod_prints(host, name, "echo $CLAIMED", "small"))?;
        wait_for_event(host, "second", "cannot allocate all claims")?;
        check_pod_resources(host, &["a: small", "b: small", "first: large"])?;

        // A pod and its allocation stay until the driver has unprepared the claim, also across a crash.
        crash(host, "up")?;
        host.sh("kubectl delete pod a; echo busy > dra-fault; kubectl delete pod first --wait=false")?;
        wait_for_event(host, "first", "DRA driver dra.example.com: busy")?;
        host.prints("kubectl get pod first -o jsonpath='{.status.phase} '; ls /var/run/cdi | wc -l", "Running 2")?;
        host.sh("rm dra-fault")?;
        pod_prints(host, "second", "echo $CLAIMED", "large")?;

        host.sh("kubectl delete pod b --force 2>&1")?;
        wait_for_field(host, "resourceclaim/shared", "{.status.allocation}{.metadata.finalizers}", "")?;
        create(host, &[pod("extended", &json!({"limits": {"example.com/accelerator": "1"}}))])?;
        pod_prints(host, "extended", "echo $CLAIMED", "small")?;
        let taint =
            r#"[{"op": "add", "path": "/spec/devices/1/taints", "value": [{"key": "broken", "effect": "NoExecute"}]}]"#;
        host.sh(&format!("kubectl delete pod extended; kubectl patch resourceslice node --type json -p '{taint}'"))?;
        host.prints(
            "kubectl get pods,resourceclaims -o name; ls /var/run/cdi",
            "resourceclaim.resource.k8s.io/shared",
        )?;
        wait_until_released(host)?;

        driver.stop("KILL")?;
        wait_for_event(host, "node", "DRA driver dra.example.com is gone")
    })
}

#[test]
#[ignore = "slow: waits for the 30 s that a driver may be gone"]
fn deletes_the_slices_of_a_driver_that_is_gone() -> Result<()> {
    with_cluster("up", |host| {
        let mut driver = start_plugin(host, "dra")?;
        publish(host)?;
        create(host, &[claiming("first", "resourceClaimName", "shared")])?;
        pod_prints(host, "first", "echo $CLAIMED", "small")?;
        driver.stop("KILL")?;
        host.prints("kubectl get resourceslices -o name", "")
    })
}
