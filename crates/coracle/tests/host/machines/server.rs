//! The steps that both machines take, and what must hold between them.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use coracle_testkit::try_wait_for;

use super::database::Database;
use super::machine::{Machine, TIMEOUT};
use crate::tutorial::{self, Block};

/// Two of the tutorial, and the database.
const CONTAINER_COUNT: usize = 3;
/// Prints the process IDs of the containers: the servers that are the first process of a PID namespace.
const CONTAINERS: &str = r#"for pid in $(pgrep -x 'httpd|postgres'); do
    if grep -sqP '^NSpid:\t\d+\t1$' /proc/$pid/status; then echo $pid; fi
done"#;

/// Other programs use these too, so they may stay. The inventory lists what they contain.
const SHARED_DIRECTORIES: [&str; 11] = [
    "/etc/cni",
    "/etc/cni/net.d",
    "/opt/cni",
    "/opt/cni/bin",
    "/.kube",
    "/.local",
    "/.local/share",
    "/.local/state",
    "/run/netns",
    "/usr/share/licenses",
    "/usr/share/man/man1",
];

/// A machine, and what it is expected to have.
pub struct Server {
    pub machine: Machine,
    database: Database,
    /// The machine's inventory before the installation.
    clean: BTreeSet<String>,
    /// The containers' process IDs.
    containers: Vec<String>,
    /// The version of the tutorial's application.
    page: u32,
}

impl Server {
    pub fn new(machine: Machine) -> Self {
        Self { machine, database: Database::default(), clean: BTreeSet::new(), containers: Vec::new(), page: 1 }
    }

    /// Notes what the machine has, which is all that it may have at the end.
    pub fn take_inventory(&mut self) -> Result<()> {
        self.clean = self.machine.inventory()?;
        Ok(())
    }

    /// Follows the tutorial on the service's cluster until its application serves, and starts the database.
    pub fn deploy(&mut self) -> Result<()> {
        self.machine.admin("sudo coracle load -i /srv/base")?;
        self.follow_as_root(&tutorial_halves()?.0)?;
        Database::deploy(&self.machine)?;
        self.check_new_containers()
    }

    /// Follows the rest of the tutorial on the service's cluster: an update, a broken one, and its undoing.
    pub fn update_the_application(&mut self) -> Result<()> {
        self.check_same_containers()?;
        self.follow_as_root(&tutorial_halves()?.1)?;
        self.page = 2;
        self.check_new_containers()
    }

    /// Follows the whole tutorial as the ordinary user, beside the service.
    pub fn follow_the_tutorial_without_root(&mut self) -> Result<()> {
        let user = |script: &str| self.machine.user(script);
        for (index, block) in tutorial::blocks().iter().enumerate() {
            block.follow(TIMEOUT, user)?;
            if index == 0 {
                user("coracle load -i /srv/base")?;
            }
        }
        user("coracle reset --keep-engine=false --yes")?;
        self.check_same_containers()
    }

    pub fn reboot(&mut self) -> Result<()> {
        self.machine.reboot()?;
        self.check_new_containers()?;
        // Otherwise the database was killed, and has recovered.
        let log = self.machine.admin("coracle kubectl logs db-0")?;
        ensure!(log.contains("database system was shut down at"), "{log}");
        Ok(())
    }

    /// Checks that the service runs `binary`, which is the same as `coracle` on the PATH, and has restarted no container.
    pub fn check_runs(&mut self, binary: &str) -> Result<()> {
        let script =
            format!("cmp {binary} /proc/$(systemctl show -P MainPID coracle)/exe; cmp {binary} $(command -v coracle)");
        self.machine.root(&script)?;
        self.check_same_containers()
    }

    /// Runs a script of root for each container, with its process ID in `$pid`, and returns the outputs.
    pub fn for_each_container(&self, script: &str) -> Result<Vec<String>> {
        self.containers.iter().map(|pid| self.machine.root(&format!("pid={pid}; {script}"))).collect()
    }

    /// Checks the workloads after a step that has restarted containers.
    pub fn check_new_containers(&mut self) -> Result<()> {
        self.check_workloads()?;
        self.containers = try_wait_for("the containers", TIMEOUT, || {
            let containers = self.find_containers()?;
            ensure!(containers.len() == CONTAINER_COUNT, "there are {containers:?}");
            Ok(containers)
        })?;
        Ok(())
    }

    /// Checks the workloads after a step that must restart no container.
    pub fn check_same_containers(&mut self) -> Result<()> {
        self.check_workloads()?;
        let found = self.find_containers()?;
        ensure!(found == self.containers, "the containers were {:?}, and are {found:?}", self.containers);
        Ok(())
    }

    /// Uninstalls as the manual says, where `remove` removes the package, and checks that the machine is as it was.
    pub fn uninstall(&mut self, remove: &str) -> Result<()> {
        self.machine.admin(&format!(
            "sudo coracle service uninstall; sudo coracle reset --keep-engine=false --yes; {remove}"
        ))?;

        let inventory = self.machine.inventory()?;
        let is_shared = |item: &str| SHARED_DIRECTORIES.iter().any(|suffix| item.ends_with(suffix));
        let left: Vec<_> = inventory.difference(&self.clean).filter(|item| !is_shared(item)).collect();
        let lost: Vec<_> = self.clean.difference(&inventory).collect();
        ensure!(left.is_empty() && lost.is_empty(), "left: {left:#?}\nlost: {lost:#?}");
        Ok(())
    }

    fn check_workloads(&mut self) -> Result<()> {
        self.database.check_and_write(&self.machine)?;
        let page = format!("Hello from version {}", self.page);
        try_wait_for("the Ingress", TIMEOUT, || self.machine.expect("curl -sSm 60 http://hello.localhost", &page))?;
        try_wait_for("a healthy cluster", TIMEOUT, || self.machine.admin("sudo coracle status")).map(drop)
    }

    fn find_containers(&self) -> Result<Vec<String>> {
        Ok(self.machine.root(CONTAINERS)?.lines().map(str::to_owned).collect())
    }

    fn follow_as_root(&self, blocks: &[Block]) -> Result<()> {
        // The tutorial tells root to leave out the port.
        let root = |script: &str| self.machine.root(&script.replace(":20080", ""));
        blocks.iter().try_for_each(|block| block.follow(TIMEOUT, root))
    }
}

/// Returns the tutorial's blocks before and from its second image, without those that start and remove its cluster.
fn tutorial_halves() -> Result<(Vec<Block>, Vec<Block>)> {
    let mut blocks = tutorial::blocks();
    blocks.pop();
    blocks.remove(0);
    let middle = blocks.iter().position(|block| block.script().contains("hello:2")).context("no second image")?;
    let second = blocks.split_off(middle);
    Ok((blocks, second))
}
