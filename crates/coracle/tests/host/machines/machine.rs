//! A Debian 13 guest with an administrator and an ordinary user, and what they have downloaded.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_guest::{File, Guest, Options, System};
use coracle_testkit::try_wait_for;

use super::database;
use super::ssh::Ssh;
use crate::tutorial;

/// The guest is emulated, and may run a binary that is not optimized.
pub const TIMEOUT: Duration = Duration::from_secs(1200);
/// May use sudo.
const ADMIN: &str = "ada";
/// May not.
const USER: &str = "grace";
const SSH_PORT: u16 = 22;

pub struct Machine {
    guest: Guest,
    ssh: Ssh,
    _dir: tempfile::TempDir,
}

impl Machine {
    /// Boots a machine that has each of `downloads` under its name in `/srv`, beside the images `base` and `database`.
    pub fn boot(dir: tempfile::TempDir, downloads: &[(PathBuf, &str)], options: Options) -> Result<Self> {
        let ssh = Ssh::new(dir.path())?;
        let own = [
            (tutorial::write_base_image(&dir.path().join("base"))?, "base"),
            (database::write_image(&dir.path().join("database"))?, "database"),
            (tutorial::EXAMPLES.into(), "examples"),
            (ssh.public_key(), "key.pub"),
        ];
        let file = |(source, name): &(PathBuf, &str)| File { source: source.clone(), target: format!("/srv/{name}") };
        let files = own.iter().chain(downloads).map(file).collect();
        let prepare = format!(
            "mkdir /etc/skel/.ssh
            cp /srv/key.pub /etc/skel/.ssh/authorized_keys
            cp -r /srv/examples /etc/skel
            for user in {ADMIN} {USER}; do useradd --create-home --shell /bin/bash $user; done
            echo '{ADMIN} ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/{ADMIN}
            {}",
            options.prepare.unwrap_or_default()
        );
        let guest = Guest::start(&Options {
            system: System::Debian13,
            memory_mib: 2048,
            disk_mib: 8192,
            journal: true,
            files,
            prepare: Some(prepare),
            ports: vec![SSH_PORT],
            ..options
        })?;

        let machine = Self { guest, ssh, _dir: dir };
        machine.wait_for_boot()?;
        Ok(machine)
    }

    /// Runs a script as the administrator. It must succeed.
    pub fn admin(&self, script: &str) -> Result<String> {
        self.login(ADMIN, script)
    }

    /// Runs a script under the administrator's sudo.
    pub fn root(&self, script: &str) -> Result<String> {
        self.admin(&format!("sudo bash -euo pipefail -c '{}'", script.replace('\'', r"'\''")))
    }

    /// Runs a script as the ordinary user.
    pub fn user(&self, script: &str) -> Result<String> {
        self.login(USER, script)
    }

    /// Checks the output of a script of root.
    pub fn expect(&self, script: &str, expected: &str) -> Result<()> {
        let output = self.root(script)?;
        ensure!(output == expected, "`{script}` printed:\n{output}\nand not:\n{expected}");
        Ok(())
    }

    /// Reboots, and checks that systemd had no process to kill.
    pub fn reboot(&mut self) -> Result<()> {
        let console = self.guest.reboot(Options::default().address, "")?;
        ensure!(console.contains("Sending SIGKILL to remaining processes"), "{console}");
        ensure!(!console.contains("Sending SIGKILL to PID"), "{console}");
        self.wait_for_boot()
    }

    /// Lists the files, mounts, processes and kernel objects that an installation could leave.
    pub fn inventory(&self) -> Result<BTreeSet<String>> {
        Ok(self.root(include_str!("inventory.sh"))?.lines().map(str::to_owned).collect())
    }

    /// Prints what helps to explain a failure.
    pub fn print_state(&self) {
        let script = "set +e; systemctl --failed; journalctl -n 60 -u coracle; journalctl -n 40 -g denied
            ps -eo label,user,pid,args | grep -v ']$'
            coracle kubectl get pods -o wide; coracle kubectl get events | tail -n 30";
        eprintln!("{}", self.root(script).unwrap_or_else(|error| format!("{error:#}\n{}", self.guest.console())));
    }

    fn wait_for_boot(&self) -> Result<()> {
        try_wait_for("a login", TIMEOUT, || self.admin("true"))?;
        self.expect(
            "systemctl is-system-running --wait || systemctl --failed; stat -fc %T /sys/fs/cgroup",
            "running\ncgroup2fs",
        )
    }

    fn login(&self, user: &str, script: &str) -> Result<String> {
        self.ssh.run(self.guest.port(SSH_PORT).context("no port for SSH")?, user, script)
    }
}
