//! A cluster of `coracle up` on a machine.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_json::{Value, json};
use coracle_testkit::{Machine, Process, coracle_binary, wait_for_output};

pub const IMAGE: &str = "images.test/busybox:1.0";
const TIMEOUT: Duration = Duration::from_secs(180);

pub struct Cluster<'a> {
    machine: &'a Machine,
    /// The name of its data directory, kubeconfig and log.
    name: &'static str,
    /// The program that `up` runs.
    pub binary: PathBuf,
    process: Option<Process>,
}

impl<'a> Cluster<'a> {
    pub fn new(machine: &'a Machine, name: &'static str) -> Self {
        Self { machine, name, binary: coracle_binary().into(), process: None }
    }

    pub fn up(&mut self, flags: &str) -> Result<()> {
        let mut command = self.machine.command(&self.binary);
        command.args(["up", "--data-dir", self.name, "--kubeconfig", &format!("{}.kubeconfig", self.name)]);
        command.arg("--resolv-conf=resolv.conf").args(flags.split_whitespace());
        self.process.insert(self.machine.spawn(self.name, &mut command)?).wait_for_log("Ready after", TIMEOUT).map(drop)
    }

    /// Returns whether the process exits successfully on the signal.
    pub fn stop(&mut self, signal: &str) -> Result<bool> {
        Ok(self.process.as_mut().context("the cluster was not started")?.stop(signal)?.success())
    }

    pub fn log_tail(&self) -> String {
        self.process.as_ref().map(Process::log_tail).unwrap_or_default()
    }

    /// Runs a script whose `coracle` and `kubectl` address this cluster, and returns its trimmed output.
    pub fn sh(&self, script: &str) -> Result<String> {
        let environment = format!("export PATH=$HOME/bin:$PATH KUBECONFIG=$HOME/{}.kubeconfig", self.name);
        Ok(self.machine.sh(&format!("{environment}; {script}"))?.trim().to_owned())
    }

    /// Repeats a script until it succeeds and prints `expected`.
    pub fn prints(&self, script: &str, expected: &str) -> Result<()> {
        wait_for_output(script, expected, TIMEOUT, || self.sh(script))
    }

    /// Runs a script that must fail with `message`.
    pub fn fails(&self, script: &str, message: &str) -> Result<()> {
        let output = self.sh(&format!("if ({script}) 2>&1; then exit 1; fi"))?;
        ensure!(output.contains(message), "`{script}` failed without {message:?}:\n{output}");
        Ok(())
    }

    pub fn apply(&self, objects: &[Value]) -> Result<()> {
        let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
        std::fs::write(self.machine.dir().join("objects.json"), list.to_string())?;
        self.prints("kubectl apply --validate=false -f objects.json >/dev/null", "")
    }

    /// Waits until the nodes and their Ready conditions are as in `first=True node-2=Unknown`.
    pub fn has_nodes(&self, expected: &str) -> Result<()> {
        let each = r#"{.metadata.name}={.status.conditions[?(@.type=="Ready")].status}"#;
        self.prints(&format!("kubectl get nodes -o jsonpath='{{range .items[*]}}{each} {{end}}'"), expected)
    }

    /// Returns the process ID of a local node's agent.
    pub fn agent(&self, node: &str) -> Result<String> {
        self.sh(&format!("coracle node ls | awk '$1 == \"{node}\" {{ print $4 }}'"))
    }
}
