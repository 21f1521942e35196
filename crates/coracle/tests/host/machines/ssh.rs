//! Logins to a guest. They give commands what a user's have: an SELinux context, a session and a delegated cgroup.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};

use super::machine::TIMEOUT;

/// A key, and the sockets of the sessions. Each user's session lasts until the guest stops.
pub struct Ssh {
    dir: PathBuf,
}

impl Ssh {
    /// Creates a key in `dir`.
    pub fn new(dir: &Path) -> Result<Self> {
        let mut keygen = Command::new("ssh-keygen");
        let status = keygen.args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(dir.join("key")).status()?;
        ensure!(status.success(), "{keygen:?}: {status}");
        Ok(Self { dir: dir.to_owned() })
    }

    pub fn public_key(&self) -> PathBuf {
        self.dir.join("key.pub")
    }

    /// Runs a script that must succeed on the guest at this port of the loopback interface, and returns its output.
    pub fn run(&self, port: u16, user: &str, script: &str) -> Result<String> {
        let options = [
            "BatchMode=yes".to_owned(),
            "LogLevel=error".to_owned(),
            "StrictHostKeyChecking=accept-new".to_owned(),
            format!("UserKnownHostsFile={}/known_hosts", self.dir.display()),
            format!("IdentityFile={}/key", self.dir.display()),
            "ControlMaster=auto".to_owned(),
            "ControlPersist=yes".to_owned(),
            format!("ControlPath={}/%r-%p", self.dir.display()),
        ];
        let mut ssh = Command::new("timeout");
        ssh.arg(TIMEOUT.as_secs().to_string()).args(["ssh", "-F", "none", "-p", &port.to_string()]);
        ssh.args(options.map(|option| format!("-o{option}"))).arg(format!("{user}@127.0.0.1"));
        ssh.arg(format!("exec 2>&1; set -euo pipefail\n{script}")).stdin(Stdio::null());

        let output = ssh.output()?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim_end().to_owned();
        ensure!(output.status.success(), "`{script}` of {user} failed with {}:\n{text}", output.status);
        Ok(text)
    }
}
