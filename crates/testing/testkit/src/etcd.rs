//! A real etcd member on a loopback address of its own.

use std::hash::{BuildHasher as _, RandomState};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the path of `etcd`, `etcdctl` or `etcdutl`.
///
/// # Panics
/// If `scripts/setup` has not been run.
#[must_use]
pub fn etcd_program(name: &str) -> PathBuf {
    let dir = std::env::current_dir().expect("the working directory");
    let mut candidates = dir.ancestors().map(|dir| dir.join("target/etcd/usr/bin").join(name));
    candidates.find(|path| path.exists()).expect("target/etcd is missing; run scripts/setup")
}

/// A cluster of one member. Dropping it kills the member and deletes its data.
pub struct EtcdServer {
    /// The client address of the next start.
    pub address: SocketAddr,
    scheme: &'static str,
    peer_url: String,
    flags: Vec<String>,
    process: Option<Child>,
    dir: tempfile::TempDir,
}

impl EtcdServer {
    /// Starts etcd with additional flags. It serves TLS if they include `--cert-file`.
    pub fn start(flags: &[&str]) -> Result<Self> {
        // No other program takes a port on a random loopback address.
        let [a, b, c, ..] = RandomState::new().hash_one(0).to_be_bytes();
        let ip = Ipv4Addr::new(127, a.clamp(1, 254), b, c.clamp(1, 254));
        let client = TcpListener::bind((ip, 0))?;
        let peer = TcpListener::bind((ip, 0))?;
        let mut server = Self {
            address: client.local_addr()?,
            scheme: if flags.iter().any(|flag| flag.starts_with("--cert-file")) { "https" } else { "http" },
            peer_url: format!("http://{}", peer.local_addr()?),
            flags: flags.iter().map(|&flag| flag.to_owned()).collect(),
            process: None,
            dir: tempfile::tempdir()?,
        };
        drop((client, peer));
        server.restart()?;
        Ok(server)
    }

    /// Returns the member's client URL.
    #[must_use]
    pub fn url(&self) -> String {
        format!("{}://{}", self.scheme, self.address)
    }

    /// Returns a directory for the test's files.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Delays each of the member's syncs, as a slow disk does.
    pub fn slow_down(&self, delay: Duration) -> Result<Slowdown> {
        Slowdown::start(self.process.as_ref().context("etcd does not run")?.id(), Slowdown::SYNCS, delay)
    }

    /// Kills the member with SIGKILL, and keeps its data.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Kills the member if it runs, starts it and waits until it serves clients.
    pub fn restart(&mut self) -> Result<()> {
        self.kill();
        let log = self.dir().join("etcd.log");
        let url = self.url();
        let mut command = self.member_command("etcd", &[]);
        command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
        command.args(["--listen-peer-urls", &self.peer_url, "--heartbeat-interval=10", "--election-timeout=100"]);
        let process = self.process.insert(command.args(&self.flags).stderr(std::fs::File::create(&log)?).spawn()?);
        let read = || std::fs::read_to_string(&log).unwrap_or_default();
        let serves = || read().contains("serving client traffic");
        crate::try_wait_for("etcd", START_TIMEOUT, || serves() || !matches!(process.try_wait(), Ok(None)))?;
        ensure!(serves(), "etcd did not start: {}", read().lines().last().unwrap_or_default());
        Ok(())
    }

    /// Kills the member and replaces its data with a snapshot.
    pub fn restore(&mut self, snapshot: &Path) -> Result<()> {
        self.kill();
        std::fs::remove_dir_all(self.dir().join("data"))?;
        output(self.member_command("etcdutl", &["snapshot", "restore"]).arg(snapshot)).map(drop)
    }

    /// Runs `etcdctl` and returns its standard output.
    pub fn ctl(&self, args: &[&str]) -> Result<String> {
        let mut command = Command::new(etcd_program("etcdctl"));
        command.env_clear().args(["--endpoints", &self.url(), "--dial-timeout=60s", "--command-timeout=60s"]);
        output(command.args(args))
    }

    fn member_command(&self, program: &str, subcommand: &[&str]) -> Command {
        let mut command = Command::new(etcd_program(program));
        command.env_clear().args(subcommand).arg("--data-dir").arg(self.dir().join("data"));
        command.args(["--initial-advertise-peer-urls", &self.peer_url]);
        command.arg(format!("--initial-cluster=default={}", self.peer_url));
        command
    }
}

impl Drop for EtcdServer {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Delays system calls of a process until it is dropped.
pub struct Slowdown(Child);

impl Slowdown {
    /// The calls that wait for a disk.
    pub const SYNCS: &str = "fsync,fdatasync";

    /// Returns once `strace` has attached. `calls` are names, separated by commas.
    pub fn start(pid: u32, calls: &str, delay: Duration) -> Result<Self> {
        let mut strace = Command::new("strace");
        strace.args(["-f", "-qq", "-o", "/dev/null", "-p", &pid.to_string(), &format!("--trace={calls}")]);
        strace.arg(format!("--inject={calls}:delay_enter={}", delay.as_micros()));
        let slowdown = Self(strace.spawn().context("run strace, which scripts/setup installs")?);
        let tracer = format!("TracerPid:\t{}\n", slowdown.0.id());
        let is_traced = || std::fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|it| it.contains(&tracer));
        crate::try_wait_for("strace to attach", START_TIMEOUT, is_traced)?;
        Ok(slowdown)
    }
}

impl Drop for Slowdown {
    fn drop(&mut self) {
        // After SIGKILL, it could not detach in order.
        let _ = crate::send_signal(self.0.id(), "TERM");
        let _ = self.0.wait();
    }
}

fn output(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("run {command:?}"))?;
    ensure!(output.status.success(), "{command:?} failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
