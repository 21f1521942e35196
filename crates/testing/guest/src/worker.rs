//! A Debian 13 worker with systemd, AppArmor and cgroup v2, whose control plane runs outside the emulator.
//!
//! The caller boots the worker, runs `coracle up` with [`UP_FLAGS`], and passes the output of `coracle` with
//! [`TOKEN_ARGUMENTS`] to [`Worker::join`]. The worker reaches only the caller's network namespace, at [`HOST_ADDRESS`].

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::disk::run;
use crate::{File, Guest, Options, System};

/// The address at which the worker reaches this host.
pub const HOST_ADDRESS: &str = "10.0.2.2";
/// The flags of the control plane. An emulated node under load misses the default grace period.
pub const UP_FLAGS: [&str; 4] =
    ["--no-node", "--listen=10.0.2.2:6443", "--pod-cidr=10.200.0.0/24", "--node-monitor-grace-period=10m"];
/// The arguments that print the command for [`Worker::join`].
pub const TOKEN_ARGUMENTS: [&str; 3] = ["token", "create", "--print-join-command"];

/// Workers get their ranges from the /16 around `--pod-cidr`.
const POD_CIDR: &str = "10.200.0.0/16";
const TAP: &str = "coracle-guest";
const JOIN_TIMEOUT: Duration = Duration::from_secs(900);
/// A starved guest times out in udev while AppArmor compiles Debian's profiles. The kernel's module works without them.
const PREPARE: &str = "systemctl --quiet mask apparmor ssh apt-daily.timer apt-daily-upgrade.timer e2scrub_all.timer e2scrub_reap fstrim.timer";

/// The machine of the Node `guest`. Its link, address and route on this host end with it.
pub struct Worker(pub Guest);

impl Worker {
    /// Boots a machine that has `binary` as `coracle`, and `files`. Needs root.
    pub fn boot(binary: &Path, mut files: Vec<File>) -> Result<Self> {
        files.push(File { source: binary.canonicalize()?, target: "/usr/local/bin/coracle".to_owned() });
        let options = Options {
            system: System::Debian13,
            memory_mib: 4096,
            disk_mib: 8192,
            files,
            prepare: Some(PREPARE.to_owned()),
            tap: Some(TAP),
            ..Options::default()
        };
        let guest = Guest::start(&options)?;

        // The API server's proxy connects to pods.
        for arguments in [
            format!("address add {HOST_ADDRESS}/24 dev {TAP}"),
            format!("link set {TAP} up"),
            format!("route add {POD_CIDR} via {}", options.address),
        ] {
            run(Command::new("ip").args(arguments.split(' ')))?;
        }
        Ok(Self(guest))
    }

    /// Runs the command that `token_output` contains with more `flags`. It installs the service, and waits for the Node.
    pub fn join(&self, token_output: &str, flags: &str) -> Result<()> {
        let start = token_output.find("coracle join ").with_context(|| format!("no command in {token_output:?}"))?;
        let command = token_output[start..].lines().next().unwrap_or_default();
        self.0.ok(&format!("{command} --discovery-timeout 5m {flags}"), JOIN_TIMEOUT).map(drop)
    }

    /// Returns the journal of Coracle's service.
    pub fn journal(&self) -> Result<String> {
        self.0.ok("journalctl --unit coracle --lines 20000 --output cat", Duration::from_secs(120))
    }
}
