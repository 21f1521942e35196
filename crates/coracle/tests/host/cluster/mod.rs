//! Clusters of several machines, made with `coracle init` and `coracle join`.

mod bad_input;
mod ca_rotation;
mod config_files;
pub mod host;
mod images;
mod kubeadm;
mod later_init;
mod nat;
mod peer_pulls;
mod rights;
mod settings;
mod trust;
mod workloads;

use anyhow::{Result, ensure};
use coracle_pki::{Authority, LeafParams};
use coracle_testkit::Lab;
use host::{Host, TIMEOUT};
use jiff::{SignedDuration, Timestamp};

#[test]
fn a_cluster_of_up_grows_to_three_machines() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "first")?, Host::new(&lab, "second")?, Host::new(&lab, "third")?];
    let result = scenario(&mut hosts);
    host::with_logs(result, &hosts)
}

#[test]
fn a_cluster_of_data_format_1_takes_a_worker() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "node-1")?, Host::new(&lab, "worker")?];
    let result = grow_format_1(&mut hosts);
    host::with_logs(result, &hosts)
}

fn grow_format_1([first, worker]: &mut [Host; 2]) -> Result<()> {
    first.sh(concat!("tar --xattrs -xzf ", env!("CARGO_MANIFEST_DIR"), "/tests/format-1/data.tar.gz"))?;
    let join = host::join_arguments(&first.start("init --foreground", "--discovery-token-ca-cert-hash")?)?;
    worker.start(&format!("{join} --foreground --seccomp-default"), "Ready after")?;
    worker
        .prints(r"tr '\0' '\n' </proc/$(cat data/lock)/cmdline | grep -A1 -x -e --token | tr -s '*'", "--token\n*")?;
    first.prints("kubectl get nodes -o jsonpath='{.items[*].spec.podCIDR}'", "10.231.0.0/24 10.231.1.0/24")?;
    first.prints("kubectl get pod web -o jsonpath='{.spec.nodeName}'", "node-1")?;
    first.prints("kubectl get service web -o jsonpath='{.spec.clusterIP}' | cut -d. -f1,2", "10.131")?;
    workloads::run_server(first, first)?;
    workloads::run_server(first, worker)?;
    let get = "kubectl exec worker -- timeout 3 wget -qO- http://web.default.svc.cluster.local/cgi-bin/who";
    first.prints(&format!("{get} | cut -d' ' -f1"), "node-1")?;

    worker.stop()?;
    let repeated = "coracle join --foreground --data-dir data --resolv-conf=";
    worker.fails(&format!("timeout 170 {repeated}"), &format!("{repeated} --seccomp-default=true\n"))?;
    worker.sh(&format!("{repeated} --seccomp-default=false --dry-run")).map(drop)
}

fn scenario(hosts: &mut [Host; 3]) -> Result<()> {
    grow(hosts)?;
    workloads::check(hosts)?;
    let [first, second, third] = hosts;
    workers_have_only_their_own_permissions(second)?;
    certificates_rotate(first, second)?;
    node_recovers_from_expired_certificates(first, second)?;
    workloads::survive_a_partition(first, third)?;
    follows_a_new_address(first, third)?;
    deleted_node_registers_again(first, second)?;
    third.stop()?;
    let output = third.sh("coracle reset --keep-engine=false --data-dir data --yes")?;
    ensure!(output.starts_with("Removed the worker node third in "), "{output}");
    third.assert_untouched()?;
    third.sh("test ! -e node.conf")?;
    first.prints("kubectl get nodes -o name", "node/first\nnode/second")?;
    first.prints("kubectl -n kube-system get endpointslices -o name | grep -c kube-dns", "2")
}

/// The first machine starts with `up` and keeps its pod when it is opened to workers.
fn grow([first, second, third]: &mut [Host; 3]) -> Result<()> {
    first.start("up", "Ready after")?;
    workloads::deploy(first)?;
    let identity = "kubectl get pods --field-selector spec.nodeName=first \
                    -o jsonpath='{.items[*].status.podIP} {.items[*].status.containerStatuses[0].containerID}'";
    let before = first.sh(identity)?;
    first.stop()?;
    let init = format!("init --foreground --control-plane-endpoint {}", first.machine.address());
    let join = host::join_arguments(&first.start(&init, "--discovery-token-ca-cert-hash")?)?;
    for worker in [second, third] {
        worker.start(&format!("{join} --foreground --kubeconfig node.conf"), "Ready after")?;
    }
    let nodes = r#"kubectl get nodes -o jsonpath='{range .items[*]}{.spec.podCIDR}={.status.conditions[?(@.type=="Ready")].status} {end}'"#;
    first.prints(nodes, "10.244.0.0/24=True 10.244.1.0/24=True 10.244.2.0/24=True")?;
    ensure!(first.sh(identity)? == before, "the first node's pod has changed from {before}");
    Ok(())
}

fn workers_have_only_their_own_permissions(worker: &Host) -> Result<()> {
    worker.prints("ls data/pki", "ca.crt\nkubelet-client-current.pem\nkubelet-server-current.pem")?;
    let as_node = "kubectl --kubeconfig node.conf";
    worker.fails(&format!("{as_node} get secrets --all-namespaces"), "forbidden")?;
    worker.fails(&format!("{as_node} delete node third --dry-run=server"), r#"cannot delete resource "nodes""#)?;
    let volume = "{apiVersion: v1, kind: PersistentVolume, metadata: {name: other}, \
                  spec: {capacity: {storage: 1}, accessModes: [ReadWriteOnce], hostPath: {path: /tmp/other}}}";
    let create = format!("echo '---\n{volume}' | {as_node} create --dry-run=server --validate=false -f -");
    worker.fails(&create, r#"cannot create resource "persistentvolumes""#)?;
    worker.fails("coracle token list --data-dir data", "run this on the control plane")
}

fn follows_a_new_address(first: &Host, worker: &Host) -> Result<()> {
    let name = worker.machine.name();
    worker.sh(
        "ip -4 address flush dev eth0; ip address add 192.0.2.99/24 dev eth0; ip route replace default via 192.0.2.1",
    )?;
    first.prints(&format!("kubectl get node {name} -o jsonpath='{{.status.addresses[0].address}}'"), "192.0.2.99")?;
    first.prints(
        &format!("kubectl exec {name} -- timeout 3 wget -qO- http://later/cgi-bin/who | cut -d' ' -f1"),
        "first",
    )
}

/// Another node has taken the worker's pod CIDR meanwhile.
fn deleted_node_registers_again(first: &Host, worker: &mut Host) -> Result<()> {
    let name = worker.machine.name().to_owned();
    worker.stop()?;
    first.sh(&format!("kubectl delete --force --wait=false pod/{name}; kubectl delete node {name}"))?;
    let other = r#"{"apiVersion":"v1","kind":"Node","metadata":{"name":"other"},"spec":{"podCIDR":"10.244.1.0/24"}}"#;
    first.sh(&format!("echo '{other}' | kubectl create --validate=false -f -"))?;
    worker.start("join --foreground", "Ready after")?;
    worker.sh("! pgrep -f '^httpd -f'")?;
    first.sh(&format!("kubectl uncordon {name}"))?;
    workloads::run_server(first, worker)?;
    first.prints(&format!("kubectl get pod {name} -o jsonpath='{{.status.podIP}}' | cut -d. -f1-3"), "10.244.3")?;
    first.prints("kubectl exec first -- timeout 3 wget -qO- http://second/cgi-bin/who | cut -d' ' -f1", &name)?;
    first.sh("kubectl delete node other").map(drop)
}

/// Replaces a certificate of the worker with one that was valid for 100 hours from `hours_ago`.
fn age_certificate(first: &Host, worker: &Host, file: &str, hours_ago: i64) -> Result<()> {
    let read = |name: &str| std::fs::read_to_string(first.machine.data_dir().join("pki").join(name));
    let leaf = LeafParams {
        common_name: &format!("system:node:{}", worker.machine.name()),
        organizations: &["system:nodes"],
        alt_names: &[worker.machine.address().to_string()],
        client: true,
        server: true,
        valid_for: SignedDuration::from_hours(100),
    };
    let authority = Authority::load(&read("ca.crt")?, &read("ca.key")?)?;
    let issued = authority.issue(&leaf, Timestamp::now() - SignedDuration::from_hours(hours_ago))?;
    let temporary = worker.machine.dir().join("aged.pem");
    std::fs::write(&temporary, issued.cert_pem + &issued.key_pem)?;
    Ok(std::fs::rename(temporary, worker.machine.data_dir().join("pki").join(file))?)
}

const CERTIFICATES: [&str; 2] = ["kubelet-client-current.pem", "kubelet-server-current.pem"];
const COUNT_FRESH: &str = "coracle certs check-expiration --data-dir data | grep -c 'kubelet.* 36[45]d'";

/// Waits until the worker's kubelet presents the certificate that is on its disk, and the API server accepts it.
fn wait_until_served(first: &Host, worker: &Host) -> Result<()> {
    let served = "openssl s_client -connect 127.0.0.1:10250 </dev/null 2>/dev/null | openssl x509 -noout -serial";
    let stored = "openssl x509 -noout -serial -in data/pki/kubelet-server-current.pem";
    worker.prints(&format!("set +o pipefail; test \"$({served})\" = \"$({stored})\""), "")?;
    first.prints(&format!("kubectl exec {} -- echo verified", worker.machine.name()), "verified")
}

fn certificates_rotate(first: &Host, worker: &Host) -> Result<()> {
    CERTIFICATES.iter().try_for_each(|file| age_certificate(first, worker, file, 95))?;
    worker.prints(COUNT_FRESH, "2")?;
    let digests = || worker.sh("sha256sum data/pki/*.pem");
    let before = digests()?;
    worker.sh("coracle certs renew all --data-dir data")?;
    ensure!(digests()?.lines().all(|line| !before.contains(line)), "`certs renew` has kept a certificate");
    wait_until_served(first, worker)
}

/// A worker with a different CA sees what it would see after its cluster was recreated.
fn refuses_a_server_with_another_ca(worker: &Host) -> Result<()> {
    let path = worker.machine.data_dir().join("pki/ca.crt");
    let original = std::fs::read(&path)?;
    let (_, other) = Authority::create("kubernetes", Timestamp::now(), SignedDuration::from_hours(1))?;
    std::fs::write(&path, other.cert_pem)?;
    worker.fails("timeout 120 coracle join --foreground --data-dir data --resolv-conf=", "has another CA")?;
    Ok(std::fs::write(&path, original)?)
}

fn node_recovers_from_expired_certificates(first: &Host, worker: &mut Host) -> Result<()> {
    worker.stop()?;
    refuses_a_server_with_another_ca(worker)?;
    CERTIFICATES.iter().try_for_each(|file| age_certificate(first, worker, file, 101))?;
    worker.fails("coracle certs check-expiration --data-dir data", "<expired>")?;
    worker.start("join --foreground", "Started after")?;
    worker.process()?.wait_for_log("has expired or is damaged: run `coracle token create", TIMEOUT)?;
    let remedies =
        "{ coracle status --data-dir data || true; } | { grep -c 'CertificateExpired: .*token create' || true; }";
    worker.prints(remedies, "1")?;
    let join = host::join_arguments(&first.sh("coracle token create --print-join-command")?)?;
    worker.prints(&format!("coracle {join} --data-dir data"), "Renewed the certificate of the running node.")?;
    worker.prints(COUNT_FRESH, "2")?;
    worker.prints(remedies, "0")?;
    wait_until_served(first, worker)
}
