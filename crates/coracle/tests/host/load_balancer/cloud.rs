//! `--cloud-provider=external` with `coracle cloud-controller-manager`, whose addresses BGP announces to a router.

use anyhow::Result;
use coracle_json::json;
use coracle_testkit::{Lab, coracle_binary};

use crate::load_balancer::host::{self, Host};
use crate::load_balancer::{CURL, apply, deploy, expose, has_addresses};

const UP: &str = "up --cloud-provider=external --network bgp --listen 0.0.0.0:6443";
const RBAC: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/components-rbac.yaml");
const STATE: &str = "kubectl get nodes -o jsonpath='{range .items[*]}{.spec.providerID} {.spec.taints[*].key}|{end}'";
const TAINT: &str = "node.cloudprovider.kubernetes.io/uninitialized";
const BIRD: &str = "router id 192.0.2.13; protocol device {} protocol kernel { ipv4 { export all; }; }
    protocol bgp { local 192.0.2.13 as 65000; neighbor 192.0.2.11 as 64512; connect delay time 1; error wait time 1, 2;
        ipv4 { import all; export none; }; }";

#[test]
fn nodes_wait_for_the_cloud_controller_manager() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "first")?, Host::new(&lab, "second")?];
    let result = scenario(&mut hosts, &Host::new(&lab, "router")?);
    host::with_logs(result, &hosts)
}

fn scenario([first, second]: &mut [Host; 2], router: &Host) -> Result<()> {
    first.start(UP, "Ready after")?;
    let join = host::join_arguments(&first.sh("coracle token create --print-join-command")?)?;
    let join = format!("{join} --foreground --cloud-provider=external --provider-id=cloud://2 --node-ip 192.0.2.12");
    second.start(&join, "Ready after")?;
    first.load_image()?;
    second.load_image()?;
    first.prints(STATE, &format!("{TAINT}|cloud://2 {TAINT}|"))?;
    deploy(first)?;
    expose(first, "front", 80, json!({}))?;

    first.sh(&format!(
        "kubectl apply -f {RBAC}; kubectl create serviceaccount cloud; cp .kube/config cloud.conf
         kubectl create clusterrolebinding cloud --clusterrole coracle:cloud-controller-manager --serviceaccount default:cloud
         token=$(kubectl create token cloud); export KUBECONFIG=cloud.conf
         kubectl config set-credentials cloud --token $token; kubectl config set-context --current --user cloud"
    ))?;
    let mut command = first.machine.command(coracle_binary());
    command.args(["cloud-controller-manager", "--kubeconfig=cloud.conf", "--load-balancer-range=203.0.113.8/29"]);
    let mut manager = first.machine.spawn("cloud", &mut command)?;
    first.prints(STATE, "coracle://first |cloud://2 |")?;
    has_addresses(first, "front", "203.0.113.8")?;

    std::fs::write(router.machine.dir().join("bird.conf"), BIRD)?;
    let mut command = router.machine.command("bird");
    let _bird = router.machine.spawn("bird", command.args(["-f", "-c", "bird.conf", "-s", "bird.ctl"]))?;
    let peers = "peers: [{address: 192.0.2.13, asNumber: 65000, nodeSelector: kubernetes.io/hostname=first}]";
    let metadata = json!({"name": "coracle-bgp", "namespace": "kube-system"});
    apply(
        first,
        &json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"config.yaml": peers}}),
    )?;
    let route = "ip route show 203.0.113.8 | cut -d' ' -f3";
    router.prints(route, "192.0.2.11")?;
    router.prints(&format!("{CURL} 203.0.113.8"), "hello")?;
    crate::ingress::gateway::check_own_address(first, router, "203.0.113.9", 80)?;
    first.prints("ip -o address show to 203.0.113.9", "")?;
    // An orderly stop withdraws the address, but not the pods, which keep running.
    first.stop()?;
    router.prints(route, "")?;
    router.prints("ip route show 10.244.0.0/24 | cut -d' ' -f3", "192.0.2.11")?;
    first.start(UP, "Ready after")?;
    router.prints(route, "192.0.2.11")?;
    first.sh("kubectl delete service front --timeout 180s")?;
    router.prints(route, "")?;

    manager.stop("TERM")?;
    let addresses =
        r#"[{"type": "InternalIP", "address": "192.0.2.12"}, {"type": "ExternalIP", "address": "198.51.100.2"}]"#;
    first.sh(&format!("kubectl patch node second --subresource status --type merge -p '{{\"status\": {{\"addresses\": {addresses}}}}}'"))?;
    second.stop()?;
    second.start(&join, "Ready after")?;
    first.prints("kubectl get node second -o jsonpath='{.status.addresses[*].address}'", "192.0.2.12 198.51.100.2")?;

    // A reset withdraws the pods too.
    first.stop()?;
    first.sh("coracle reset --yes --data-dir data")?;
    router.prints("ip route show 10.244.0.0/24", "")
}
