//! Clusters that are made from configuration files, Coracle's and kubeadm's.

use anyhow::{Result, ensure};
use coracle_testkit::{Lab, coracle_binary, etcd_program};

use crate::cluster::bad_input::FAKE_SYSTEMD;
use crate::cluster::host::{self, Host, TIMEOUT};

const TOKEN: &str = "abcdef.0123456789abcdef";
const UNIT: &str = "/etc/systemd/system/coracle.service";
/// Runs Coracle with the default file of a machine that has a private `/etc`.
const CORACLE: &str = "env -u CORACLE_CONFIG coracle";

#[test]
fn machines_join_from_files() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "first")?, Host::new(&lab, "second")?, Host::new(&lab, "worker")?];
    let [first, second, worker] = &mut hosts;
    let result = (|| {
        init_from_kubeadms_file(first)?;
        worker_joins_with_a_discovery_file(first, worker)?;
        control_plane_joins_from_the_default_file(first, second)
    })();
    host::with_logs(result, &hosts)
}

#[test]
fn local_nodes_get_the_keys_that_suit_them() -> Result<()> {
    let lab = Lab::new()?;
    let host = Host::new(&lab, "host")?;
    write(&host, "config.yaml", "nodes: 2\nnode-name: main\nmax-pods: 17\nnode-labels: {first: yes}")?;
    // The added node inherits the variable.
    let mut command = host.machine.command(coracle_binary());
    command
        .args(["up", "--data-dir=data", "--resolv-conf="])
        .env("CORACLE_CONFIG", host.machine.dir().join("config.yaml"));
    let mut process = host.machine.spawn("coracle", &mut command)?;
    process.wait_for_log("Ready after", TIMEOUT)?;
    let fields = "{.metadata.name},{.status.capacity.pods},{.metadata.labels.first}";
    host.prints(
        &format!("kubectl get nodes -o jsonpath='{{range .items[*]}}{fields} {{end}}'"),
        "main,17,yes node-2,17,",
    )
}

fn write(host: &Host, name: &str, text: &str) -> Result<()> {
    Ok(std::fs::write(host.machine.dir().join(name), text)?)
}

fn certificate_key() -> String {
    "1".repeat(64)
}

fn init_from_kubeadms_file(first: &Host) -> Result<()> {
    let file = format!(
        "apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
bootstrapTokens: [{{token: {TOKEN}}}]
certificateKey: '{}'
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
imageRepository: images.test
networking: {{podSubnet: 10.250.0.0/16, serviceSubnet: 10.96.0.0/12}}
apiServer: {{extraArgs: [{{name: event-ttl, value: 2h}}]}}
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
maxPods: 21
resolvConf: ''",
        certificate_key()
    );
    write(first, "kubeadm.yaml", &file)?;
    first.sh(FAKE_SYSTEMD)?;
    let etcd = format!("--stacked-etcd --etcd-binary={}", etcd_program("etcd").display());
    let init = format!("coracle init --config kubeadm.yaml --data-dir data --upload-certs {etcd}");
    let output = first.sh(&format!("{init} --dry-run 2>&1"))?;
    ensure!(output.contains("imageRepository has no effect") && !output.contains(TOKEN), "{output}");
    let overlapping = "coracle init --data-dir data --dry-run --network cni --pod-network-cidr 192.0.0.0/16";
    first.fails(overlapping, "overlaps this machine's address")?;
    first.assert_untouched()?;
    ensure!(first.sh(&init)?.contains(TOKEN));
    first.fails("coracle service install", "the installed service runs the cluster in")?;
    first.sh(&format!("grep -q -e --max-pods=21 {UNIT}; ! grep -E 'kubeadm|abcdef|11111' {UNIT}"))?;
    first.prints("kubectl get node first -o jsonpath='{.spec.podCIDR} {.status.capacity.pods}'", "10.250.0.0/24 21")
}

fn worker_joins_with_a_discovery_file(first: &Host, worker: &mut Host) -> Result<()> {
    write(worker, "jane.conf", &first.sh("coracle kubeconfig --user jane --group a,b,c")?)?;
    let whoami = "kubectl --kubeconfig jane.conf auth whoami -o jsonpath='{.status.userInfo.groups}'";
    worker.prints(whoami, r#"["a","b","c","system:authenticated"]"#)?;

    let info = first.sh("kubectl -n kube-public get configmap cluster-info -o jsonpath='{.data.kubeconfig}'")?;
    write(worker, "cluster.conf", &info)?;
    worker.fails("coracle join --discovery-file cluster.conf --data-dir data", "add --tls-bootstrap-token")?;
    let join = "coracle join --data-dir data --dry-run --discovery-file cluster.conf --tls-bootstrap-token";
    worker.fails(&format!("{join} abcdef.0000000000000000"), "rejects token abcdef")?;
    worker.fails(&format!("{join} {TOKEN} --node-name first"), "already has a node named first")?;
    worker.sh(&format!("{join} {TOKEN}"))?;
    worker.assert_untouched()?;

    write(worker, "config.yaml", &format!("discovery-file: cluster.conf\ntoken: {TOKEN}\nmax-pods: 22"))?;
    worker.fails("coracle up --config config.yaml --data-dir data", "run `coracle join`")?;
    worker.start("join --foreground --config config.yaml", "Ready after")?;
    worker.stop()?;
    worker.sh("rm cluster.conf; sed -i s/22$/23/ config.yaml")?;
    worker.start("join --foreground --config config.yaml", "Ready after")?;
    first.prints("kubectl get node worker -o jsonpath='{.status.capacity.pods}'", "23")
}

fn control_plane_joins_from_the_default_file(first: &Host, second: &Host) -> Result<()> {
    second.sh(FAKE_SYSTEMD)?;
    let file = format!(
        "endpoint: {}:6443
token: {TOKEN}
discovery-token-unsafe-skip-ca-verification: true
control-plane: true
certificate-key: {}
etcd-binary: {}
data-dir: {}
resolv-conf: ''
event-ttl: 3h",
        first.machine.address(),
        certificate_key(),
        etcd_program("etcd").display(),
        second.machine.data_dir().display()
    );
    write(second, "config.yaml", &file)?;
    second.sh(&format!("mkdir -p /etc/coracle; mv config.yaml /etc/coracle; {CORACLE} join"))?;
    second.sh(&format!("! grep -E 'event-ttl|config=|abcdef' {UNIT}"))?;
    let warning = "the control planes disagree on --event-ttl: 2h on first; 3h on second";
    second.prints(&format!("grep -o '{warning}' coracle.log"), warning)?;
    first.prints("{ coracle status || true; } | grep disagree", warning)?;
    second.prints(
        &format!("{CORACLE} config show | grep ^event-ttl | xargs"),
        "event-ttl: 3h # /etc/coracle/config.yaml:9",
    )
}
