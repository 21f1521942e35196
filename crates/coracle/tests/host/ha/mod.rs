//! Clusters with several control planes, whose machines are restarted, killed and cut off under load.

use crate::cluster::host;
mod load;
mod load_balancer;
mod members;
pub mod stacked;

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use coracle_json::Value;
use coracle_testkit::{Lab, try_wait_for};
use host::{Host, IMAGE};
use load::Load;

const VIRTUAL_IP: &str = "192.0.2.100";
/// The warnings about a fault outlast it for a while.
const HEALTHY: &str = "coracle status --data-dir data | tail -1 | sed 's/, but see the .* above//'";
/// Flags of every control plane. The audit log shows when its controllers and its scheduler act.
const CONTROL_PLANE: &str = "--foreground --audit-policy-file audit.json";

/// Control planes, workers and a client.
struct Site {
    /// The control planes come first.
    hosts: Vec<Host>,
    control_planes: usize,
    client: Host,
    started: Instant,
}

impl Site {
    /// Runs a scenario on machines named `c0`, `c1`, ... and `w0`, `w1`.
    fn run(control_planes: usize, scenario: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let lab = Lab::new()?;
        let names = (0..control_planes).map(|index| format!("c{index}")).chain(["w0", "w1"].map(str::to_owned));
        let hosts = names.map(|name| Host::new(&lab, &name)).collect::<Result<Vec<_>>>()?;
        for host in &hosts {
            std::fs::write(host.machine.dir().join("audit.json"), load::AUDIT_POLICY)?;
        }
        let mut site = Self { hosts, control_planes, client: Host::new(&lab, "client")?, started: Instant::now() };
        let result = scenario(&mut site);
        host::with_logs(result, &site.hosts)
    }

    fn step(&self, name: &str) {
        println!("{:>5.1?} {name}", self.started.elapsed());
    }

    /// Gives the client an administrator's credentials for `endpoint`.
    fn connect_client(&self, endpoint: &str) -> Result<()> {
        let data = self.hosts[0].machine.data_dir();
        self.client.sh(&format!(
            "cd '{}'; cp pki/ca.crt pki/admin.* ~; mkdir -p ~/.kube; cp admin.kubeconfig ~/.kube/config
             kubectl config set-cluster coracle --server https://{endpoint}",
            data.display()
        ))?;
        self.client.prints("kubectl get --raw /readyz", "ok")
    }

    /// Runs a web server on a node, behind the Service `web`.
    fn run_server(&self, index: usize, kubectl: &Host) -> Result<()> {
        let node = self.hosts[index].machine.name();
        self.hosts[index].load_image()?;
        let run = format!(
            r#"kubectl get pod {node} >/dev/null || kubectl run {node} --image {IMAGE} --labels app=web \
               --overrides '{{"spec":{{"nodeName":"{node}"}}}}' --command -- sh -c 'echo served >/index.html; exec httpd -f -h /' >/dev/null"#
        );
        kubectl.prints(&run, "")?;
        kubectl.prints(&format!("kubectl get pod {node} -o jsonpath='{{.status.containerStatuses[0].ready}}'"), "true")
    }

    /// Starts Coracle on a machine that has been set up.
    fn restart(&mut self, index: usize) -> Result<()> {
        let arguments =
            if index < self.control_planes { &format!("init {CONTROL_PLANE}") } else { "join --foreground" };
        self.hosts[index].start(arguments, "Ctrl-C stops").map(drop)
    }

    fn wait_until_healthy(&self) -> Result<()> {
        let servers = "coracle status --data-dir data | grep -c '^https.* Ready'";
        self.hosts[0].prints(servers, &self.control_planes.to_string())?;
        self.hosts[0].prints(HEALTHY, "No problem was found.")
    }

    fn status(&self, index: usize) -> Result<Value> {
        Ok(coracle_json::from_str(&self.hosts[index].sh("coracle status --data-dir data -o json || true")?)?)
    }

    /// Returns the index of the control plane that holds a Lease.
    fn leader(&self, lease: &str) -> Result<usize> {
        let get = format!("kubectl -n kube-system get lease {lease} -o jsonpath='{{.spec.holderIdentity}}'");
        self.client.prints(&format!("{get} | grep -o '^c' && {get} >holder"), "c")?;
        Ok(self.client.sh("cut -c2 holder")?.parse().unwrap_or(0))
    }

    /// Waits until exactly one control plane has the virtual IP, and returns its index.
    fn virtual_ip_holder(&self) -> Result<usize> {
        let has_it = |index: &usize| self.hosts[*index].sh(&format!("ip address | grep -F {VIRTUAL_IP}/")).is_ok();
        try_wait_for("one holder of the virtual IP", host::TIMEOUT, || {
            let holders: Vec<usize> = (0..self.control_planes).filter(has_it).collect();
            (holders.len() == 1).then(|| holders[0])
        })
    }

    /// Waits until a control plane other than `gone` leads the controllers, and they have acted.
    fn wait_for_controllers_without(&self, gone: usize) -> Result<()> {
        let holder = "kubectl -n kube-system get lease kube-controller-manager -o jsonpath='{.spec.holderIdentity}'";
        self.client.prints(&format!("{holder} | grep -c '^c[^{gone}]'"), "1")?;
        let observed = "kubectl get replicaset load -o jsonpath='{.status.observedGeneration}'";
        self.client.prints(&format!("{observed} >observed"), "")?;
        self.client.prints(&format!("test $({observed}) -gt $(cat observed)"), "")
    }

    /// Cuts the power of each machine in turn, or in CI of one of each role. `boot` starts what it runs beside Coracle.
    fn kill_each_machine(
        &mut self,
        load: &Load,
        mut meanwhile: impl FnMut(&mut Self, usize) -> Result<()>,
        mut boot: impl FnMut(&Self, usize) -> Result<()>,
    ) -> Result<()> {
        let control_planes = coracle_testkit::modes_to_run(0..self.control_planes);
        let workers = coracle_testkit::modes_to_run(self.control_planes..self.hosts.len());
        for index in control_planes.chain(workers) {
            self.hosts[index].machine.power_off()?;
            self.step(&format!("{} is off", self.hosts[index].machine.name()));
            load.wait_for_writes()?;
            self.step("writes continue");
            meanwhile(self, index)?;
            self.hosts[index].machine.power_on()?;
            boot(self, index)?;
            self.restart(index)?;
            self.wait_until_healthy()?;
        }
        for worker in ["w0", "w1"] {
            self.client.prints(&format!("kubectl exec {worker} -- timeout 3 wget -qO- http://web"), "served")?;
        }
        Ok(())
    }

    /// Stops the load, and checks that nothing was lost and that leaders never overlapped.
    fn verify(&self, load: Load) -> Result<()> {
        load.finish(&self.client)?;
        let logs = self.hosts[..self.control_planes].iter().map(|host| host.machine.data_dir().join("audit/audit.log"));
        let logs = logs.map(std::fs::read_to_string).collect::<Result<Vec<_>, _>>()?;
        let terms = load::check_leaders(&logs)?;
        ensure!(terms >= 2, "the controllers acted in only {terms} terms");
        Ok(())
    }
}

/// Returns the arguments of the join command for control planes, and of the one for workers.
fn join_commands(output: &str) -> Result<(String, String)> {
    let control_plane = host::join_arguments(output)?;
    let worker = control_plane.split_once(" --control-plane").context("no command for control planes")?.0.to_owned();
    Ok((control_plane, worker))
}
