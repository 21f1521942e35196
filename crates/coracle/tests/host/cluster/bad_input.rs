//! Joins that must fail with one message and leave nothing behind, and the installation as a service.

use anyhow::{Result, ensure};
use coracle_testkit::Lab;

use crate::cluster::host::{self, Host};

const TOKEN: &str = "abcdef.0123456789abcdef";

/// Makes the machine look as if it ran systemd, with a private `/etc` and `/usr/local/bin`. Its `systemctl restart` runs the
/// unit's command until that is ready.
pub const FAKE_SYSTEMD: &str = r#"
mkdir -p /run/systemd/system etc work local-bin
mount -t overlay overlay -o lowerdir=/etc,upperdir=etc,workdir=work /etc
cp "$(command -v kubectl)" bin/
mount --bind local-bin /usr/local/bin
cat >bin/systemctl <<'END'
#!/bin/bash
[ "$1" = restart ] || exit 0
command=$(sed -n '/^ExecStart=/,/[^\\]$/p' /etc/systemd/system/coracle.service | sed 's/^ExecStart=//; s/\\$//')
pid=$(cat "$HOME/coracle.pid" 2>/dev/null || echo none)
is_running() { grep -qsa coracle "/proc/$pid/cmdline"; }
if is_running; then kill "$pid"; fi
while is_running; do sleep 0.1; done
: >"$HOME/coracle.log"
NOTIFY_SOCKET=/run/none bash -c 'SYSTEMD_EXEC_PID=$$ exec "$@"' service $command >"$HOME/coracle.log" 2>&1 &
echo $! >"$HOME/coracle.pid"
until grep -q '^Ready after' "$HOME/coracle.log"; do kill -0 $! || exit 1; sleep 0.1; done
END
printf '#!/bin/sh\ncat "$HOME/coracle.log"\n' >bin/journalctl
chmod +x bin/systemctl bin/journalctl
"#;

#[test]
fn rejected_joins_leave_nothing_behind() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "first")?, Host::new(&lab, "worker")?];
    let [first, worker] = &mut hosts;
    let result = scenario(first, worker);
    host::with_logs(result, &hosts)
}

fn scenario(first: &Host, worker: &mut Host) -> Result<()> {
    for (flags, message) in [
        ("--pod-network-cidr 10.96.0.0/12", "overlap: choose a different range for one of them"),
        ("--pod-network-cidr 192.0.0.0/16", "overlaps this machine's address"),
        ("--pod-network-cidr 10.250.0.0/25", "each node needs a /24"),
        ("--listen 127.0.0.1:6443", "other machines cannot reach"),
        ("--apiserver-cert-extra-sans 'a b'", "neither an IP address nor a DNS name"),
    ] {
        first.fails(&format!("timeout 120 coracle init --data-dir data {flags}"), message)?;
        first.assert_untouched()?;
    }
    first.sh(FAKE_SYSTEMD)?;
    let init = format!("coracle init --data-dir data --resolv-conf= --pod-network-cidr 10.250.0.0/23 --token {TOKEN}");
    // The script of another service, such as cloud-init, inherits that service's variables.
    let inherited = "NOTIFY_SOCKET=/run/none SYSTEMD_EXEC_PID=$$";
    let join = host::join_arguments(&first.sh(&format!("{inherited} timeout --foreground 300 {init}"))?)?;
    first.sh("grep -q 'coracle init' /etc/systemd/system/coracle.service; ! grep abcdef /etc/systemd/system/coracle.service coracle.log")?;
    ensure!(
        first.sh(&init)?.contains("Nothing has changed in coracle.service"),
        "a repeated init restarts the service"
    );
    first.fails(&format!("coracle {join} --data-dir data"), "holds a control plane")?;
    first.fails("coracle node add --data-dir data", "to add a machine, run `coracle token create")?;

    rejects_credentials(first, worker, &join)?;
    rejects_networks(first, worker, &join)?;

    // An interrupted join undoes itself: this one waits for the API server.
    first.machine.disconnect()?;
    worker.spawn(&format!("{join} --discovery-timeout 1h"))?;
    worker.prints("ls data", "lock")?;
    ensure!(worker.process()?.stop("INT")?.code() == Some(130), "the exit code of an interrupted join");
    worker.assert_untouched()?;
    first.machine.connect()?;

    worker.sh(FAKE_SYSTEMD)?;
    let command = format!("coracle {join} --data-dir data --resolv-conf= --node-labels disk=ssd");
    for outcome in ["Installed coracle.service", "Nothing has changed in coracle.service"] {
        let output = worker.sh(&command)?;
        ensure!(output.contains(outcome), "{output}");
    }
    worker.sh("grep -q 'coracle join' /etc/systemd/system/coracle.service; ! grep -r 0123456789abcdef /etc/systemd/system/coracle.* data/cluster.json")?;
    first.prints("kubectl get nodes -l disk=ssd -o jsonpath='{.items[*].spec.podCIDR}'", "10.250.1.0/24")?;
    worker.fails("coracle backup --data-dir data copy", "belongs to a worker")?;

    // Only a start registers a deleted Node again.
    for (host, name, command) in [(&*worker, "worker", &command), (first, "first", &init)] {
        first.sh(&format!("kubectl delete node {name}"))?;
        let output = host.sh(command)?;
        ensure!(output.contains("Updated coracle.service"), "{output}");
        first.prints(&format!("kubectl get node {name} -o name"), &format!("node/{name}"))?;
    }
    first.machine.disconnect()?;
    worker.fails("coracle join --data-dir data --resolv-conf= --node-labels disk=ssd", "is unreachable")
}

fn assert_rejected(first: &Host, worker: &Host, arguments: &str, message: &str) -> Result<()> {
    worker.fails(&format!("timeout 170 coracle {arguments} --data-dir data"), message)?;
    worker.assert_untouched()?;
    first.fails("kubectl get node worker", "not found")
}

fn rejects_credentials(first: &Host, worker: &Host, join: &str) -> Result<()> {
    let rejected = |arguments: &str, message: &str| assert_rejected(first, worker, arguments, message);
    first.sh("coracle token create gone00.0123456789abcdef --description temporary")?;
    first.prints("coracle token list | grep -cE '^(abcdef|gone00).0123456789abcdef +2[34]h'", "2")?;
    first.fails("coracle token create gone00.aaaaaaaaaaaaaaaa", "a token with the ID gone00 exists")?;
    first.sh("coracle token delete gone00")?;
    first.fails("coracle token delete gone00", "there is no token")?;
    first.sh("coracle token create old000.0123456789abcdef")?;
    first.sh(r#"kubectl -n kube-system patch secret bootstrap-token-old000 -p '{"stringData":{"expiration":"2020-01-01T00:00:00Z"}}'"#)?;
    first.prints(
        "kubectl -n kube-public get configmap cluster-info -o jsonpath='{.data}' | grep -o 'jws-[a-z0-9-]*'",
        "jws-kubeconfig-abcdef",
    )?;

    rejected(&join.replace("abcdef.", "old000."), "it has expired or was deleted")?;
    rejected(&join.replace(TOKEN, "abcdef.aaaaaaaaaaaaaaaa"), "the secret of token abcdef is wrong")?;
    let (without_hash, _) = join.split_once("--discovery").unwrap_or_default();
    rejected(without_hash, "--discovery-token-ca-cert-hash is missing")?;
    rejected(&format!("{without_hash} --discovery-token-ca-cert-hash sha256:{}", "0".repeat(64)), "CA does not match")?;
    rejected(&format!("{join} --node-name first"), "already has a node named first")?;
    rejected(&format!("{join} --node-name kubernetes"), "belongs to the API server")?;
    rejected(&format!("{join} --control-plane"), "--certificate-key is missing")?;
    rejected(&format!("{join} --control-plane --certificate-key {}", "0".repeat(64)), "were not uploaded")?;
    first.fails("coracle token create --print-join-command --control-plane", "further control planes need etcd")?;
    rejected("join", "has not joined a cluster")
}

fn rejects_networks(first: &Host, worker: &Host, join: &str) -> Result<()> {
    let rejected = |arguments: &str, message: &str| assert_rejected(first, worker, arguments, message);
    let block = |host: &Host, port: u16| {
        host.sh(&format!("nft 'add table inet test; add chain inet test input {{ type filter hook input priority 0; }}; add rule inet test input iifname eth0 tcp dport {port} drop'"))
    };
    rejected(&format!("{} --discovery-timeout 2s", join.replace(":6443", ":6444")), "cannot reach the API server")?;
    block(first, 6443)?;
    rejected(&format!("{join} --discovery-timeout 1s"), "no firewall blocks this TCP port")?;
    first.sh("nft delete table inet test")?;

    block(worker, 10250)?;
    worker.fails(
        &format!("timeout 170 coracle {join} --data-dir data"),
        "cannot connect to the kubelet at 192.0.2.12:10250",
    )?;
    worker.sh("nft delete table inet test")?;
    worker.assert_untouched()?;

    worker.sh("ip address add 10.250.1.9/32 dev eth0")?;
    rejected(&format!("{join} --node-ip 10.250.1.9"), "10.250.0.0/23 overlaps this machine's address")?;
    worker.sh("ip address delete 10.250.1.9/32 dev eth0; ip route add 10.96.7.0/24 dev eth0")?;
    rejected(join, "10.96.7.0/24")?;
    worker.sh("ip route delete 10.96.7.0/24")?;

    first.sh(r#"echo '{"apiVersion":"v1","kind":"Node","metadata":{"name":"other"}}' | kubectl create --validate=false -f -"#)?;
    first.prints("kubectl get node other -o jsonpath='{.spec.podCIDR}'", "10.250.1.0/24")?;
    rejected(join, "10.250.0.0/23 is exhausted by 2 nodes")?;
    first.sh("kubectl delete node other").map(drop)
}
