//! Runs the `etcd` program, and restarts it when it exits.

use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use coracle_backoff::Backoff;
use coracle_bootstrap::{DataDir, StackedMember};
use coracle_host::process::{kill, start_time};
use coracle_tasks::Task;
use rustix::process::Signal;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

/// etcd's default, stated because the maintenance depends on it.
pub(super) const QUOTA_BYTES: i64 = 2 << 30;
const VERSION_MIN: (u32, u32) = (3, 5);
const INSTALL_HINT: &str = "install etcd 3.5 or newer (Debian 13: `apt install etcd-server && systemctl disable --now etcd`; \
    elsewhere from https://github.com/etcd-io/etcd/releases), or name the program with --etcd-binary";
const VERSION_TIME_MAX: Duration = Duration::from_secs(60);
/// A leader first hands over to another member.
const STOP_TIME_MAX: Duration = Duration::from_secs(10);
const RESTART: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);
const LOG: &str = "etcd.log";
const LOG_TAIL_BYTES: u64 = 4096;
/// Holds the boot ID, the PID and the start time of the process.
const PID_FILE: &str = "pid";

/// A supervised etcd. Dropping it asks it to stop.
pub(crate) struct Process {
    stop: CancellationToken,
    _stop_on_drop: DropGuard,
    restarts: Arc<AtomicBool>,
    /// Why etcd is gone for good. Empty after [`Self::stop`].
    ended: watch::Receiver<Option<String>>,
}

impl Process {
    /// Starts etcd. With `initial_cluster` it joins those members; without, it uses its data or creates a cluster.
    pub(super) fn start(data_dir: &DataDir, member: &StackedMember, initial_cluster: Option<String>) -> Result<Self> {
        write_etcdctl_environment(data_dir, member)?;
        let launcher = Launcher {
            dir: data_dir.etcd(),
            binary: member.binary.clone(),
            arguments: arguments(data_dir, member, initial_cluster),
        };
        let child = launcher.spawn()?;
        let (stop, restarts, (end, ended)) = (CancellationToken::new(), Arc::default(), watch::channel(None));
        let supervised = launcher.supervise(child, stop.clone(), Arc::clone(&restarts));
        Task::finite("etcd supervisor", async move { end.send_replace(Some(supervised.await)) }).spawn();
        Ok(Self { _stop_on_drop: stop.clone().drop_guard(), stop, restarts, ended })
    }

    /// Restarts etcd from now on whenever it exits.
    pub(super) fn keep_running(&self) {
        self.restarts.store(true, Ordering::Relaxed);
    }

    /// Waits until etcd has exited and is not restarted.
    pub(super) async fn exited(&self) -> anyhow::Error {
        let reason = self.ended.clone().wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
        anyhow!(reason.unwrap_or_default())
    }

    /// Stops etcd and waits for it.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.exited().await;
    }
}

/// Returns the absolute path of `requested`, or of the `etcd` in `$PATH`. Fails if it is missing or too old.
pub async fn find_binary(requested: Option<&Path>) -> Result<PathBuf> {
    let in_path =
        || std::env::split_paths(&std::env::var_os("PATH")?).map(|dir| dir.join("etcd")).find(|p| p.is_file());
    let found = requested.map(Path::to_owned).or_else(in_path);
    let binary = std::path::absolute(found.with_context(|| format!("stacked etcd needs etcd: {INSTALL_HINT}"))?)?;
    let output = Command::new(&binary).arg("--version").env_clear().kill_on_drop(true).output();
    let output = timeout(VERSION_TIME_MAX, output).await.map_err(std::io::Error::from).and_then(|output| output);
    let output = output.map_err(|error| anyhow!("cannot run {}: {error}: {INSTALL_HINT}", binary.display()))?;
    match parse_version(&String::from_utf8_lossy(&output.stdout)) {
        Some(version) if version >= VERSION_MIN => Ok(binary),
        Some((major, minor)) => bail!("{} is etcd {major}.{minor}: {INSTALL_HINT}", binary.display()),
        None => bail!("{} is not etcd: {INSTALL_HINT}", binary.display()),
    }
}

pub(super) fn has_data(data_dir: &DataDir) -> bool {
    data_dir.etcd().join("data/member/wal").exists()
}

/// Fails, with a remedy, if etcd could not listen.
pub(super) fn check_ports(member: &StackedMember) -> Result<()> {
    let address = member.address;
    ensure!(
        coracle_instance::is_local(address),
        "etcd's address {address} is not an address of this machine: restore it, or reset the machine and join again"
    );
    for port in [StackedMember::CLIENT_PORT, StackedMember::PEER_PORT] {
        if let Err(error) = std::net::TcpListener::bind((address, port)) {
            bail!(
                "etcd cannot listen on port {port} of {address}: {error}: stop the program that does, such as etcd.service"
            );
        }
    }
    Ok(())
}

/// Stops the etcd that a killed Coracle has left running. The caller must hold the data directory's lock.
pub async fn stop_orphan(data_dir: &DataDir) -> Result<()> {
    let Ok(recorded) = std::fs::read_to_string(data_dir.etcd().join(PID_FILE)) else { return Ok(()) };
    let Some(pid) = recorded.split(' ').nth(1).and_then(|pid| pid.parse().ok()) else { return Ok(()) };
    // A copy of a data directory has the file too.
    if std::fs::read_link(format!("/proc/{pid}/cwd")).ok() != data_dir.etcd().canonicalize().ok() {
        return Ok(());
    }
    // The last thread to exit closes the sockets, and a zombie has only one.
    let is_running = || {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        identity(pid).as_ref() == Some(&recorded) && !(status.contains("State:\tZ") && status.contains("Threads:\t1\n"))
    };
    for signal in [Signal::TERM, Signal::KILL] {
        if is_running() {
            kill(pid, signal.as_raw())?;
        }
        let deadline = Instant::now() + STOP_TIME_MAX;
        while is_running() && Instant::now() < deadline {
            sleep(EXIT_POLL_INTERVAL).await;
        }
    }
    ensure!(!is_running(), "the etcd of an earlier start, process {pid}, does not exit");
    Ok(())
}

struct Launcher {
    dir: PathBuf,
    binary: PathBuf,
    arguments: Vec<String>,
}

impl Launcher {
    fn spawn(&self) -> Result<Child> {
        let path = self.dir.join(LOG);
        let log = std::fs::File::options().create(true).append(true).mode(0o600).open(&path);
        let log = log.with_context(|| format!("open {}", path.display()))?;
        let mut command = Command::new(&self.binary);
        // etcd would read `ETCD_*` and `NOTIFY_SOCKET`. In its own process group, it outlasts Ctrl-C until the API server
        // has stopped.
        command.args(&self.arguments).current_dir(&self.dir).env_clear().process_group(0).kill_on_drop(true);
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
        let child = child.with_context(|| format!("run {}", self.binary.display()))?;
        let recorded = child.id().and_then(|pid| identity(pid.cast_signed())).unwrap_or_default();
        std::fs::write(self.dir.join(PID_FILE), recorded).context("record etcd's process ID")?;
        Ok(child)
    }

    /// Returns why etcd is gone, or an empty text after `stop`.
    async fn supervise(self, child: Child, stop: CancellationToken, restarts: Arc<AtomicBool>) -> String {
        let (mut spawned, mut delay) = (Ok(child), RESTART.first);
        loop {
            let started = Instant::now();
            let reason = match spawned {
                Ok(mut child) => match stop.run_until_cancelled(child.wait()).await {
                    Some(Ok(status)) => format!("etcd exited ({status}); {}", self.log_tail()),
                    Some(Err(error)) => format!("failed to wait for etcd: {error}"),
                    None => return terminate(child).await,
                },
                Err(error) => format!("{error:#}"),
            };
            if !restarts.load(Ordering::Relaxed) {
                return reason;
            }
            if started.elapsed() > RESTART.max {
                delay = RESTART.first;
            }
            tracing::warn!("restarting etcd in {delay:?}: {reason}");
            if stop.run_until_cancelled(sleep(delay)).await.is_none() {
                return String::new();
            }
            (spawned, delay) = (self.spawn(), RESTART.after(delay));
        }
    }

    fn log_tail(&self) -> String {
        let path = self.dir.join(LOG);
        let read = || {
            let (file, mut tail) = (std::fs::File::open(&path).ok()?, vec![0; LOG_TAIL_BYTES as usize]);
            let length = file.read_at(&mut tail, file.metadata().ok()?.len().saturating_sub(LOG_TAIL_BYTES)).ok()?;
            let line = String::from_utf8_lossy(&tail[..length]).lines().next_back()?.to_owned();
            Some(line.split(r#","stacktrace""#).next()?.to_owned())
        };
        format!("{} ends with: {}", path.display(), read().unwrap_or_default())
    }
}

async fn terminate(mut child: Child) -> String {
    let asked = child.id().is_some_and(|pid| kill(pid.cast_signed(), Signal::TERM.as_raw()).is_ok());
    if !asked || timeout(STOP_TIME_MAX, child.wait()).await.is_err() {
        // Fails only if it has exited by now.
        let _ = child.kill().await;
    }
    String::new()
}

/// Tells a process from a later one with the same PID.
fn identity(pid: i32) -> Option<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(format!("{} {pid} {}", boot.trim(), start_time(pid)?))
}

fn arguments(data_dir: &DataDir, member: &StackedMember, initial_cluster: Option<String>) -> Vec<String> {
    let (client, peer, file) =
        (member.client_url(), member.peer_url(), |name| data_dir.pki(name).display().to_string());
    let state = if member.others.is_empty() { "new" } else { "existing" };
    let mut flags = vec![
        format!("--name={}", member.name),
        "--data-dir=data".to_owned(),
        format!("--listen-client-urls={client}"),
        format!("--advertise-client-urls={client}"),
        format!("--listen-peer-urls={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--initial-cluster={}", initial_cluster.unwrap_or_else(|| format!("{}={peer}", member.name))),
        format!("--initial-cluster-state={state}"),
        format!("--quota-backend-bytes={QUOTA_BYTES}"),
        // Source: kubeadm. etcd keeps this many entries in memory.
        "--snapshot-count=10000".to_owned(),
        "--log-level=warn".to_owned(),
        format!("--log-outputs={LOG}"),
        "--enable-log-rotation".to_owned(),
        r#"--log-rotation-config-json={"maxsize":10,"maxbackups":2}"#.to_owned(),
    ];
    for side in ["", "peer-"] {
        flags.extend([
            format!("--{side}cert-file={}", file("etcd-member.crt")),
            format!("--{side}key-file={}", file("etcd-member.key")),
            format!("--{side}trusted-ca-file={}", file("etcd-ca.crt")),
            format!("--{side}client-cert-auth"),
        ]);
    }
    flags
}

/// Writes the shell variables with which `etcdctl` reaches the member.
fn write_etcdctl_environment(data_dir: &DataDir, member: &StackedMember) -> Result<()> {
    let file = |name| data_dir.pki(name).display().to_string();
    let variables = [
        ("ENDPOINTS", member.client_url()),
        ("CACERT", file("etcd-ca.crt")),
        ("CERT", file("etcd-client.crt")),
        ("KEY", file("etcd-client.key")),
    ];
    let lines = variables.map(|(name, value)| format!("export ETCDCTL_{name}='{}'\n", value.replace('\'', r"'\''")));
    Ok(coracle_bootstrap::write_private(&data_dir.etcd().join("etcdctl.env"), lines.concat().as_bytes())?)
}

fn parse_version(output: &str) -> Option<(u32, u32)> {
    let mut numbers = output.lines().find_map(|line| line.strip_prefix("etcd Version: "))?.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_versions() {
        assert_eq!(parse_version("etcd Version: 3.5.16\nGit SHA: none\n"), Some((3, 5)));
        assert!(parse_version("etcd Version: 3.4.23") < Some(VERSION_MIN));
        assert!(parse_version("etcd Version: 3.10.0-rc.1") > Some(VERSION_MIN));
        assert_eq!(parse_version("true (GNU coreutils) 9.1"), None);
    }

    fn member(others: &[&str]) -> StackedMember {
        let others = others.iter().map(ToString::to_string).collect();
        StackedMember { name: "a".to_owned(), address: [192, 0, 2, 1].into(), binary: "/usr/bin/etcd".into(), others }
    }

    #[test]
    fn only_a_member_without_others_creates_a_cluster() {
        let flags = |others: &[&str]| arguments(&DataDir::new(Path::new("/data")), &member(others), None);
        let has = |others: &[&str], flag: &str| flags(others).contains(&flag.to_owned());
        assert!(has(&[], "--initial-cluster-state=new") && has(&[], "--initial-cluster=a=https://192.0.2.1:2380"));
        assert!(has(&["https://192.0.2.2:2379"], "--initial-cluster-state=existing"));
        assert!(has(&[], "--client-cert-auth") && has(&[], "--peer-client-cert-auth"));
    }
}
