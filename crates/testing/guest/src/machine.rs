//! One emulated machine: boot, run scripts, reboot.

use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::agent::{Agent, Outcome};
use crate::disk::{self, File};
use crate::kernel::Kernel;
use crate::qemu::{Forward, Qemu};

/// The address at which the guest reaches [`Options::host_ports`].
pub const HOST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 100);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// For booting and for shutting down. A loaded host takes ten times as long as an idle one.
const BOOT_TIMEOUT: Duration = Duration::from_secs(600);
/// Lines of the console that an error includes.
const CONSOLE_TAIL_LINES: usize = 60;

/// The guest's operating system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum System {
    /// busybox on Debian 13's kernel (6.12), with cgroup v2 only. Boots in seconds.
    Busybox,
    /// A minimal Debian 12 on its own kernel (6.1), with systemd, AppArmor and sudo.
    Debian12,
    /// A Debian 13 server on its own kernel (6.12), with systemd, udev, SSH, sudo, apt and rpm. It runs AppArmor 4, unless it
    /// has [`Options::selinux`].
    Debian13,
    /// [`Self::Busybox`] on arm64, with the CPU and the 16 KiB pages of a Raspberry Pi 5. Needs `scripts/setup --slow`.
    Arm64,
}

impl System {
    /// Returns the static busybox that runs on this system.
    #[must_use]
    pub fn busybox(self) -> PathBuf {
        match self {
            // From Debian's `busybox-static`.
            Self::Busybox | Self::Debian12 | Self::Debian13 => PathBuf::from("/bin/busybox"),
            Self::Arm64 => self.cache_dir().join("busybox"),
        }
    }

    /// Returns the directory in which `scripts/setup` stores the system's files.
    pub(crate) fn cache_dir(self) -> PathBuf {
        let name = match self {
            Self::Busybox => "guest-kernel",
            Self::Debian12 => "guest-debian12",
            Self::Debian13 => "guest-debian13",
            Self::Arm64 => "guest-arm64",
        };
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../target").join(name)
    }
}

/// Configuration of a guest.
#[derive(Debug, Clone)]
pub struct Options {
    /// The distribution and kernel to boot.
    pub system: System,
    /// The guest's RAM.
    pub memory_mib: u32,
    /// The size of the guest's disk.
    pub disk_mib: u32,
    /// Whether its file system has a journal, which [`Guest::cut_power`] needs.
    pub journal: bool,
    /// Whether its file system is Btrfs and not ext4. Needs [`System::Debian13`].
    pub btrfs: bool,
    /// Whether it enforces Debian's SELinux policy from the first boot. Needs [`System::Debian13`].
    pub selinux: bool,
    /// Files to put into the guest.
    pub files: Vec<File>,
    /// A script that runs before the first boot, at the host's speed, with the guest's files as its root directory.
    /// It must change none of [`Options::files`], which may be hard links. Needs root, and a system of the host's architecture.
    pub prepare: Option<String>,
    /// The guest's address, in 10.0.2.0/24.
    pub address: Ipv4Addr,
    /// TCP ports of the guest that the host reaches through [`Guest::port`].
    pub ports: Vec<u16>,
    /// TCP ports of the host's loopback interface that the guest reaches at [`HOST_ADDRESS`].
    pub host_ports: Vec<u16>,
    /// A TAP device that takes the place of the closed network. It is created in the caller's network namespace, so a test
    /// needs a private one. Such a guest can be told over that network to reboot, but not with [`Guest::reboot`].
    pub tap: Option<&'static str>,
    /// Appended to the kernel command line.
    pub kernel_arguments: String,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            system: System::Busybox,
            memory_mib: 1024,
            disk_mib: 1024,
            journal: false,
            btrfs: false,
            selinux: false,
            files: Vec::new(),
            prepare: None,
            address: Ipv4Addr::new(10, 0, 2, 15),
            ports: Vec::new(),
            host_ports: Vec::new(),
            tap: None,
            kernel_arguments: String::new(),
        }
    }
}

/// A running guest. Scripts run one at a time.
pub struct Guest {
    qemu: Qemu,
    agent: Mutex<Agent>,
    options: Options,
    forwards: Vec<Forward>,
    dir: tempfile::TempDir,
}

impl Guest {
    /// Boots a guest and waits until it accepts scripts.
    pub fn start(options: &Options) -> Result<Self> {
        let kernel = Kernel::find(options.system)?;
        let dir = tempfile::Builder::new().prefix("coracle-guest-").tempdir()?;
        std::fs::write(dir.path().join("initramfs"), kernel.initramfs()?)?;
        disk::write(&dir.path().join("disk.img"), options, dir.path())?;
        let (qemu, agent, forwards) = boot(options, dir.path())?;
        Ok(Self { qemu, agent: Mutex::new(agent), options: options.clone(), forwards, dir })
    }

    /// Shuts the guest down cleanly and boots the same disk with another address and other kernel arguments. Forwarded
    /// ports change. Returns the console output of the boot that ended, including the informational messages of the shutdown.
    pub fn reboot(&mut self, address: Ipv4Addr, kernel_arguments: &str) -> Result<String> {
        self.with_agent(|agent| agent.send("dmesg -n 7; reboot"))?;
        self.qemu.wait(BOOT_TIMEOUT).with_context(|| console_tail(self.dir.path()))?;
        let console = self.console();
        self.options.address = address;
        kernel_arguments.clone_into(&mut self.options.kernel_arguments);
        self.power_on().map(|()| console)
    }

    /// Kills the emulator, so that all which the guest has not sent to its disk is lost. Returns the console output.
    pub fn cut_power(&mut self) -> Result<String> {
        self.qemu.kill()?;
        Ok(self.console())
    }

    /// Boots the same disk after [`Self::cut_power`]. Forwarded ports change.
    pub fn power_on(&mut self) -> Result<()> {
        let (qemu, agent, forwards) = boot(&self.options, self.dir.path())?;
        (self.qemu, self.agent, self.forwards) = (qemu, Mutex::new(agent), forwards);
        Ok(())
    }

    /// Runs a shell script as root and waits for it to exit. Its background processes keep running.
    pub fn run(&self, script: &str, timeout: Duration) -> Result<Outcome> {
        self.with_agent(|agent| agent.run(script, timeout))
    }

    /// Runs a script with `set -e` and returns its output; fails if the script does.
    pub fn ok(&self, script: &str, timeout: Duration) -> Result<String> {
        let outcome = self.run(&format!("set -e\n{script}"), timeout)?;
        ensure!(outcome.code == 0, "the script exited with {}:\n{script}\n--\n{}", outcome.code, outcome.text);
        Ok(outcome.text)
    }

    /// Returns the port of the host's loopback interface that is forwarded to `port`, one of [`Options::ports`].
    #[must_use]
    pub fn port(&self, port: u16) -> Option<u16> {
        self.forwards.iter().find(|forward| forward.guest == port).map(|forward| forward.host)
    }

    /// Returns the output of the serial console and of QEMU since the last boot.
    #[must_use]
    pub fn console(&self) -> String {
        console(self.dir.path())
    }

    fn with_agent<T>(&self, run: impl FnOnce(&mut Agent) -> Result<T>) -> Result<T> {
        let mut agent = self.agent.lock().unwrap_or_else(PoisonError::into_inner);
        run(&mut agent).with_context(|| console_tail(self.dir.path()))
    }
}

fn boot(options: &Options, dir: &Path) -> Result<(Qemu, Agent, Vec<Forward>)> {
    // All listeners stay open until each port is chosen, so that the ports differ.
    let listeners = options.ports.iter().map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<Vec<_>, _>>()?;
    let forwards = listeners
        .into_iter()
        .zip(&options.ports)
        .map(|(listener, guest)| Ok(Forward { host: listener.local_addr()?.port(), guest: *guest }))
        .collect::<Result<Vec<_>>>()?;
    let qemu = Qemu::spawn(&Kernel::find(options.system)?, options, &forwards, dir)?;
    let mut agent = Agent::connect(&dir.join("agent"), CONNECT_TIMEOUT).with_context(|| console_tail(dir))?;
    agent.wait_ready(BOOT_TIMEOUT).with_context(|| console_tail(dir))?;
    Ok((qemu, agent, forwards))
}

fn console(dir: &Path) -> String {
    let read = |name: &str| std::fs::read(dir.join(name)).unwrap_or_default();
    String::from_utf8_lossy(&[read("console.log"), read("qemu.log")].concat()).into_owned()
}

fn console_tail(dir: &Path) -> String {
    let console = console(dir);
    let lines: Vec<&str> = console.lines().collect();
    format!("console:\n{}", lines[lines.len().saturating_sub(CONSOLE_TAIL_LINES)..].join("\n"))
}
