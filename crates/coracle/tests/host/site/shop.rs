//! An isolated server on each node, and traffic to all of them through the Ingress, Services and DNS.

use anyhow::{Result, ensure};
use coracle_testkit::Process;

use crate::cluster::host::{Host, TIMEOUT};

const TRAFFIC: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/host/site/traffic.sh");
const CONTAINERS: &str =
    "kubectl get pods -l app=shop -o jsonpath='{.items[*].status.containerStatuses[0].containerID}'";

/// Requests from every machine, none of which may fail.
pub struct Traffic {
    clients: Vec<Process>,
    containers: String,
}

/// Returns when every machine reaches every server.
pub fn deploy(hosts: &[Host]) -> Result<()> {
    for host in hosts {
        host.load_image()?;
        apply(&hosts[0], &include_str!("shop.yaml").replace("NODE", host.machine.name()))?;
    }
    hosts[0].sh("kubectl wait --for=condition=Ready pods --all --timeout=180s")?;
    (0..hosts.len()).try_for_each(|index| hosts[index].prints(&client(hosts, index, 1, 3)?, ""))
}

pub fn apply(main: &Host, objects: &str) -> Result<()> {
    std::fs::write(main.machine.dir().join("objects.yaml"), objects)?;
    main.prints("kubectl apply --validate=false -f objects.yaml >/dev/null", "")
}

/// Returns the script that calls all servers from one host, and prints only failures.
pub fn client(hosts: &[Host], index: usize, rounds: u32, seconds_max: u32) -> Result<String> {
    let names: Vec<&str> = hosts.iter().map(|host| host.machine.name()).collect();
    let other = hosts[0]
        .sh(&format!("kubectl get pod {} -o jsonpath='{{.status.podIP}}'", names[(index + 1) % names.len()]))?;
    let address = hosts[index].machine.address();
    Ok(format!(
        "ADDRESS={address} FORBIDDEN={other} PATIENCE={seconds_max} bash {TRAFFIC} {rounds} {}",
        names.join(" ")
    ))
}

impl Traffic {
    pub fn start(hosts: &[Host], pause_seconds: f32) -> Result<Self> {
        let mut clients = Vec::new();
        for (index, Host { machine, .. }) in hosts.iter().enumerate() {
            let script = format!("PAUSE={pause_seconds} {}", client(hosts, index, 5000, 60)?);
            clients.push(machine.spawn("traffic", machine.command("bash").args(["-c", &script]))?);
        }
        Ok(Self { clients, containers: hosts[0].sh(CONTAINERS)? })
    }

    /// Fails if a request has failed or a container has restarted.
    pub fn finish(mut self, hosts: &[Host]) -> Result<()> {
        let mut failures = String::new();
        for (host, client) in hosts.iter().zip(&mut self.clients) {
            ensure!(client.is_running(), "the traffic has ended early: {}", client.log_tail());
            host.sh("touch stop")?;
            client.wait(TIMEOUT)?;
            failures.extend(client.log_tail().lines().map(|line| format!("{}: {line}\n", host.machine.name())));
        }
        ensure!(failures.is_empty(), "requests have failed:\n{failures}");
        ensure!(hosts[0].sh(CONTAINERS)? == self.containers, "a container has restarted");
        Ok(())
    }
}
