//! Machines made of namespaces, on a switch that has no route to the host.
//!
//! Each machine has its own network, mount, UTS, IPC and PID namespaces, and its own `/run`, `/var/lib`, `/var/log` and
//! CNI directories.
//! Cgroups are the host's, so a machine must use [`Machine::data_dir`], from which Coracle derives unique names.

use std::ffi::OsStr;
use std::io::{BufRead as _, BufReader};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::sched::{CloneFlags, unshare};

use crate::process::{Process, child_of};
use crate::try_wait_for;

/// The switch's address and every machine's default gateway.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const PRIVATE_CNI: &str = include_str!("private-cni.sh");
const FIRST_HOST: u8 = 11;
const CGROUP_REMOVAL_TIMEOUT: Duration = Duration::from_secs(20);

/// Moves the calling thread, and all that it starts from now on, to a host with the address 192.0.2.10 on `eth0` and an
/// empty `/run`, `/var/lib` and `/var/log`.
///
/// # Panics
/// Without root.
pub fn enter_private_host() {
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).expect("creating namespaces needs root");
    let setup = format!("mount --make-rprivate /\n{PRIVATE_CNI}{}", include_str!("private-host.sh"));
    run_script(Command::new("bash"), &setup).expect("a private host");
}

/// A switch on 192.0.2.0/24.
pub struct Lab {
    switch: Arc<Namespaces>,
    next_host: AtomicU8,
}

impl Lab {
    /// Creates the switch, in namespaces of its own. Needs root.
    pub fn new() -> Result<Self> {
        let setup = format!("ip link add switch up type bridge; ip address add {GATEWAY}/24 dev switch");
        let switch = Arc::new(Namespaces::create(&setup, Path::new("/"))?);
        Ok(Self { switch, next_host: AtomicU8::new(FIRST_HOST) })
    }

    /// Starts a machine with the hostname `name` and the next free address, from 192.0.2.11.
    pub fn machine(&self, name: &str) -> Result<Machine> {
        let machine = Machine {
            name: name.to_owned(),
            host: self.next_host.fetch_add(1, Ordering::Relaxed),
            switch: self.switch.clone(),
            namespaces: Mutex::new(None),
            dir: tempfile::Builder::new().prefix("lab-").tempdir()?,
        };
        machine.power_on()?;
        Ok(machine)
    }

    /// Runs a Bash script on the switch, whose bridge is named `switch`, and returns its standard output.
    pub fn sh(&self, script: &str) -> Result<String> {
        run_script(self.switch.command("bash", Path::new("/")), script)
    }
}

/// A machine with the interface `eth0`. Dropping it kills its processes and deletes its files.
pub struct Machine {
    name: String,
    /// The last byte of the address.
    host: u8,
    switch: Arc<Namespaces>,
    namespaces: Mutex<Option<Namespaces>>,
    dir: tempfile::TempDir,
}

impl Machine {
    /// Returns the machine's host name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the machine's address on the switch.
    #[must_use]
    pub fn address(&self) -> Ipv4Addr {
        Ipv4Addr::new(192, 0, 2, self.host)
    }

    /// Returns the home and working directory of the machine's commands. The test and other machines see it too.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the data directory.
    #[must_use]
    pub fn data_dir(&self) -> PathBuf {
        self.dir().join("data")
    }

    /// Builds a command that runs on the machine.
    ///
    /// # Panics
    /// If the machine is off.
    #[must_use]
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        self.namespaces().as_ref().expect("the machine is on").command(program, self.dir())
    }

    /// Runs a Bash script with `-euo pipefail` and returns its standard output. An error includes both outputs.
    pub fn sh(&self, script: &str) -> Result<String> {
        run_script(self.command("bash"), script).with_context(|| format!("on {}", self.name))
    }

    /// Starts a [`Self::command`] in the background, with both outputs in `<log_name>.log` in [`Self::dir`].
    pub fn spawn(&self, log_name: &str, command: &mut Command) -> Result<Process> {
        Process::spawn(command, self.dir().join(format!("{log_name}.log")))
    }

    /// Drops all traffic to and from the machine. Its link stays up, as in a network partition.
    pub fn disconnect(&self) -> Result<()> {
        self.on_switch(&format!("ip link set port{} nomaster", self.host))
    }

    /// Plugs the machine into the switch.
    pub fn connect(&self) -> Result<()> {
        self.on_switch(&format!("ip link set port{} master switch", self.host))
    }

    /// Kills all processes and discards the mounts, the network configuration and `/run`. Files stay.
    pub fn power_off(&self) -> Result<()> {
        let Some(namespaces) = self.namespaces().take() else { return Ok(()) };
        let instances = namespaces.coracle_instances();
        let unplugged = self.on_switch(&format!("ip link delete port{}", self.host));
        drop(namespaces);
        instances.iter().try_for_each(|instance| remove_cgroups(instance))?;
        unplugged
    }

    /// Creates the machine's namespaces, as after a boot. Fails if it is on already.
    pub fn power_on(&self) -> Result<()> {
        let mut slot = self.namespaces();
        ensure!(slot.is_none(), "{} is on already", self.name);
        let setup = format!(
            "hostname {}; mount -t tmpfs -o mode=755 tmpfs /run
             for dir in lib log; do mkdir -p var/$dir; mount --bind var/$dir /var/$dir; done
             {PRIVATE_CNI}
             mount --make-rshared /",
            self.name
        );
        let namespaces = slot.insert(Namespaces::create(&setup, self.dir())?);
        let host = self.host;
        // A fixed MAC address keeps the neighbours' ARP caches valid across a restart.
        let mut link = Command::new("ip");
        link.args(["link", "add", &format!("port{host}"), "netns", &self.switch.init.to_string(), "type", "veth"]);
        link.args(["peer", "name", "eth0", "address", &format!("02:00:00:00:00:{host:02x}")]);
        ensure!(link.args(["netns", &namespaces.init.to_string()]).status()?.success(), "{link:?} failed");
        self.on_switch(&format!("ip link set port{host} up master switch"))?;
        let address = self.address();
        let configure =
            format!("ip link set eth0 up; ip address add {address}/24 dev eth0; ip route add default via {GATEWAY}");
        run_script(namespaces.command("bash", self.dir()), &configure).map(drop)
    }

    fn on_switch(&self, script: &str) -> Result<()> {
        run_script(self.switch.command("bash", Path::new("/")), script).map(drop)
    }

    fn namespaces(&self) -> MutexGuard<'_, Option<Namespaces>> {
        self.namespaces.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if let Err(error) = self.power_off() {
            eprintln!("failed to clean up {}: {error:#}", self.name);
        }
    }
}

/// A set of namespaces. Their init exits when its standard input closes, so they do not outlive a killed test.
struct Namespaces {
    unshare: Child,
    /// The init's PID as the test sees it.
    init: u32,
}

impl Namespaces {
    fn create(setup: &str, dir: &Path) -> Result<Self> {
        // Bash reaps orphans while it waits for `cat`.
        let script = format!("ip link set lo up; {setup}; echo ready; cat; exit");
        let mut unshare = Command::new("unshare")
            .args(["--net", "--mount", "--uts", "--ipc", "--pid", "--mount-proc", "--kill-child", "bash", "-ec"])
            .arg(script)
            .current_dir(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("run unshare")?;
        let mut line = String::new();
        BufReader::new(unshare.stdout.as_mut().context("no standard output")?).read_line(&mut line)?;
        ensure!(line == "ready\n", "failed to set up namespaces; the tests need root");
        let init = child_of(unshare.id()).context("unshare has no child")?;
        Ok(Self { unshare, init })
    }

    fn command(&self, program: impl AsRef<OsStr>, dir: &Path) -> Command {
        let mut command = crate::isolated_command("nsenter");
        command.args(["--net", "--mount", "--uts", "--ipc", "--pid", "--target", &self.init.to_string()]);
        command.args(["--", "env", "--chdir"]).arg(dir).arg(program).env("HOME", dir).stdin(Stdio::null());
        for name in ["KUBECONFIG", "HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy"] {
            command.env_remove(name);
        }
        command
    }

    /// Returns the names of Coracle's run directories, which are also the names of its cgroups.
    fn coracle_instances(&self) -> Vec<String> {
        let entries = std::fs::read_dir(format!("/proc/{}/root/run", self.init)).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        names.filter(|name| name.starts_with("coracle-")).collect()
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        // Killing the init kills every process of its PID namespace.
        let _ = self.unshare.kill();
        let _ = self.unshare.wait();
    }
}

fn run_script(mut bash: Command, script: &str) -> Result<String> {
    let output = bash.args(["-euo", "pipefail", "-c", script]).output().context("run nsenter")?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`{script}` failed ({}):\n{stdout}{stderr}", output.status);
    Ok(stdout.into_owned())
}

/// Removes the cgroup `name` from every hierarchy, once its killed processes have exited.
fn remove_cgroups(name: &str) -> Result<()> {
    let root = Path::new("/sys/fs/cgroup");
    let hierarchies = std::fs::read_dir(root)?.flatten().map(|entry| entry.path()).chain([root.to_owned()]);
    for cgroup in hierarchies.map(|hierarchy| hierarchy.join(name)).filter(|cgroup| cgroup.is_dir()) {
        try_wait_for("the removal of a cgroup", CGROUP_REMOVAL_TIMEOUT, || {
            let output = Command::new("find").arg(&cgroup).args(["-depth", "-type", "d", "-delete"]).output()?;
            ensure!(!cgroup.is_dir(), "{}", String::from_utf8_lossy(&output.stderr));
            Ok(())
        })?;
    }
    Ok(())
}
