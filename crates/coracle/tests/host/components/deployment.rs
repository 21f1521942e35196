//! Three machines that run each component as its own process: the control plane and DNS on `a`, nodes on `b` and `c`.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use coracle_testkit::{Lab, Machine, Process, busybox_files, coracle_binary, try_wait_for, write_layout};

pub const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const IMAGE: &str = "localhost/busybox:1.0";
const TIMEOUT: Duration = Duration::from_secs(180);

/// The same for upstream's API server and ours.
const API_SERVER_FLAGS: &str = "--advertise-address=192.0.2.11 --bind-address=0.0.0.0 --allow-privileged=true \
    --authorization-mode=Node,RBAC --enable-admission-plugins=NodeRestriction --enable-bootstrap-token-auth \
    --client-ca-file=FILES/ca.pem --tls-cert-file=FILES/apiserver.pem --tls-private-key-file=FILES/apiserver-key.pem \
    --kubelet-certificate-authority=FILES/ca.pem --kubelet-preferred-address-types=InternalIP \
    --kubelet-client-certificate=FILES/apiserver.pem --kubelet-client-key=FILES/apiserver-key.pem \
    --service-account-key-file=FILES/accounts.pem --service-account-signing-key-file=FILES/accounts-key.pem \
    --service-account-issuer=https://192.0.2.11:6443 --service-cluster-ip-range=10.32.0.0/24 --event-ttl=1h --v=1";

const CONTROLLER_MANAGER_FLAGS: &str = "--kubeconfig=FILES/controller-manager.conf --use-service-account-credentials=true \
    --allocate-node-cidrs --cluster-cidr=10.200.0.0/16 --service-cluster-ip-range=10.32.0.0/24 --cluster-name=kubernetes \
    --cluster-signing-cert-file=FILES/ca.pem --cluster-signing-key-file=FILES/ca-key.pem --root-ca-file=FILES/ca.pem \
    --service-account-private-key-file=FILES/accounts-key.pem --client-ca-file=FILES/ca.pem \
    --leader-elect-lease-duration=8s --leader-elect-renew-deadline=6s --leader-elect-retry-period=500ms --v=2";

pub struct Deployment {
    /// By machine and name, such as `a/scheduler`. Dropped before the machines.
    processes: BTreeMap<String, Process>,
    machines: [Machine; 3],
    _lab: Lab,
}

impl Deployment {
    pub fn new() -> Result<Self> {
        let lab = Lab::new()?;
        let machines = [lab.machine("a")?, lab.machine("b")?, lab.machine("c")?];
        machines[0].sh(include_str!("files.sh"))?;
        write_layout(&machines[0].dir().join("image"), IMAGE, &busybox_files()?)?;
        Ok(Self { processes: BTreeMap::new(), machines, _lab: lab })
    }

    fn machine(&self, name: &str) -> &Machine {
        self.machines.iter().find(|machine| machine.name() == name).expect("a, b or c")
    }

    /// `FILES` stands for the directory of the certificates, and `DATA` for the machine's data directory.
    fn expand(&self, machine: &str, text: &str) -> String {
        text.replace("FILES", &self.machine("a").dir().to_string_lossy())
            .replace("DATA", &self.machine(machine).data_dir().to_string_lossy())
    }

    pub fn spawn(&mut self, machine: &str, name: &str, program: impl AsRef<Path>, arguments: &str) -> Result<()> {
        let mut command = self.machine(machine).command(program.as_ref());
        command.args(arguments.split_whitespace().map(|argument| self.expand(machine, argument)));
        let process = self.machine(machine).spawn(name, &mut command)?;
        self.processes.insert(format!("{machine}/{name}"), process);
        Ok(())
    }

    /// Starts etcd and, on it, upstream's API server or ours.
    pub fn start_api_server_on_etcd(&mut self, upstream: bool) -> Result<()> {
        let programs = Path::new(REPOSITORY).join("target/conda-forge/bin");
        self.spawn("a", "etcd", programs.join("etcd"), "--data-dir /run/etcd")?;
        let flags = format!("{API_SERVER_FLAGS} --etcd-servers=http://127.0.0.1:2379");
        self.wait("a", "curl -fsS http://127.0.0.1:2379/health", "true")?;
        match upstream {
            true => self.spawn("a", "apiserver", programs.join("kube-apiserver"), &flags),
            false => self.spawn("a", "apiserver", coracle_binary(), &format!("apiserver {flags} --data-dir DATA")),
        }
    }

    /// Starts a second API server beside that of [`Self::start_api_server_on_etcd`], with the same flags.
    pub fn start_second_api_server(&mut self) -> Result<()> {
        let flags = "--etcd-servers=http://127.0.0.1:2379 --secure-port 6444 --data-dir second";
        self.spawn("a", "second", coracle_binary(), &format!("apiserver {API_SERVER_FLAGS} {flags}"))
    }

    /// Starts one of Coracle's components.
    pub fn start(&mut self, machine: &str, component: &str) -> Result<()> {
        let flags = match (component, machine) {
            ("apiserver", _) => &format!("{API_SERVER_FLAGS} --data-dir DATA"),
            ("controller-manager", _) => CONTROLLER_MANAGER_FLAGS,
            // The first server refuses connections.
            ("scheduler", _) => "--config FILES/scheduler.yaml --master https://192.0.2.11:1,https://192.0.2.11:6443",
            ("kubelet", "b") => {
                "--data-dir DATA --config FILES/kubelet.yaml --kubeconfig FILES/b.conf \
                 --tls-cert-file FILES/b.pem --tls-private-key-file FILES/b-key.pem"
            }
            ("kubelet", _) => {
                "--data-dir DATA --config FILES/kubelet.yaml --kubeconfig kubelet.conf \
                 --bootstrap-kubeconfig FILES/bootstrap.conf --rotate-server-certificates"
            }
            ("proxy", _) => "--data-dir DATA --config FILES/proxy.yaml",
            ("network", _) => "--data-dir DATA --kubeconfig FILES/network.conf",
            ("dns", _) => "--kubeconfig FILES/dns.conf --resolv-conf=",
            _ => bail!("no component {component}"),
        };
        self.spawn(machine, component, coracle_binary(), &format!("{component} {flags}"))
    }

    /// Stops a process, which must exit successfully after SIGTERM.
    pub fn stop(&mut self, name: &str, signal: &str) -> Result<()> {
        let mut process = self.processes.remove(name).context("no such process")?;
        let status = process.stop(signal)?;
        ensure!(signal == "KILL" || status.success(), "{name} ended with {status}:\n{}", process.log_tail());
        Ok(())
    }

    pub fn log(&self, name: &str) -> String {
        self.processes.get(name).map(Process::log).unwrap_or_default()
    }

    /// Runs a script in which `kubectl` is the administrator's.
    pub fn sh(&self, machine: &str, script: &str) -> Result<String> {
        let prelude = "export KUBECONFIG=FILES/admin.conf KUBECTL_REMOTE_COMMAND_WEBSOCKETS=false";
        self.machine(machine).sh(&self.expand(machine, &format!("{prelude}\n{script}")))
    }

    /// Repeats a script until it succeeds and its output contains `expected`. Fails early if a process exits.
    pub fn wait(&mut self, machine: &str, script: &str, expected: &str) -> Result<String> {
        let outcome = try_wait_for(&format!("{expected:?} from `{script}`"), TIMEOUT, || {
            for (name, process) in &mut self.processes {
                if !process.is_running() {
                    return Ok(Err(anyhow!("{name} exited:\n{}", process.log_tail())));
                }
            }
            let output = self.sh(machine, script)?;
            ensure!(output.contains(expected), "{output}");
            Ok(Ok(output))
        });
        outcome.map_err(|error| anyhow!("{error}\n{}", self.diagnosis()))?
    }

    fn diagnosis(&self) -> String {
        let state = self.sh("a", "kubectl get nodes,pods -o wide 2>&1; kubectl get events 2>&1 | tail -n 8");
        let mut text = state.unwrap_or_default();
        for (name, process) in &self.processes {
            let log = process.log();
            let lines: Vec<&str> = log.lines().collect();
            text.extend(lines[lines.len().saturating_sub(3)..].iter().map(|line| format!("{name}: {line}\n")));
        }
        text
    }

    pub fn load_image(&mut self, machine: &str) -> Result<()> {
        self.wait(machine, &format!("{} image load --data-dir DATA FILES/image", coracle_binary()), "").map(drop)
    }

    /// Applies a Deployment `web-NODE` whose pods respond with the name of their node.
    pub fn deploy(&mut self, node: &str, replicas: u32) -> Result<()> {
        let manifest = format!(
            "apiVersion: apps/v1
kind: Deployment
metadata: {{name: web-{node}}}
spec:
  replicas: {replicas}
  selector: {{matchLabels: {{app: web-{node}}}}}
  template:
    metadata: {{labels: {{app: web-{node}}}}}
    spec:
      nodeSelector: {{kubernetes.io/hostname: {node}}}
      terminationGracePeriodSeconds: 1
      containers:
      - name: web
        image: {IMAGE}
        command: [sh, -c, 'mkdir -p /www; echo from {node} >/www/index.html; echo serving; exec httpd -f -h /www']"
        );
        self.wait("a", &format!("kubectl apply -f - <<'END'\n{manifest}\nEND"), "").map(drop)
    }

    pub fn wait_for_replicas(&mut self, node: &str, replicas: u32) -> Result<()> {
        let script = format!("kubectl get deployment web-{node} -o 'jsonpath=ready={{.status.readyReplicas}}'");
        self.wait("a", &script, &format!("ready={replicas}")).map(drop)
    }
}
