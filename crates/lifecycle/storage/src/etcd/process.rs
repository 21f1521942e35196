//! Runs the `etcd` program, and restarts it when it exits.

use std::io::{Read as _, Seek as _, SeekFrom};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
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

use super::failure::{Failure, REMOVED};
use super::version::Version;

/// etcd's default, stated because the maintenance depends on it.
pub(super) const QUOTA_BYTES: i64 = 2 << 30;
/// The member's data, in its directory.
pub(super) const DATA: &str = "data";
/// The copy that [`Mode::Scratch`] runs on.
pub(super) const SCRATCH: &str = "data.new";
/// In the data of a member that the cluster has removed. Such members could otherwise form a quorum of their own.
pub(super) const REMOVED_MARKER: &str = "coracle-removed";
/// Room for the largest object that the API server stores, and etcd's recommended maximum.
const REQUEST_BYTES_MAX: u32 = 10 << 20;
/// A leader first hands over to another member.
const STOP_TIME_MAX: Duration = Duration::from_secs(10);
const RESTART: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);
const LOG: &str = "etcd.log";
const LOG_TAIL_BYTES: u64 = 256 << 10;

/// How etcd starts.
pub(super) enum Mode {
    /// On its data, or as a new cluster if it has none.
    Own,
    /// As a new member of this `--initial-cluster`.
    Join(String),
    /// On a copy of its data, as the only member, and listening on these addresses.
    Scratch { client: SocketAddr, peer: SocketAddr },
}

/// A supervised etcd. Dropping the last clone asks it to stop.
#[derive(Clone)]
pub(crate) struct Process {
    stop: CancellationToken,
    _stop_on_drop: Arc<DropGuard>,
    restarts: Arc<AtomicBool>,
    member: watch::Sender<StackedMember>,
    /// Why etcd is gone for good. Empty after [`Self::stop`].
    ended: watch::Receiver<Option<String>>,
}

impl Process {
    /// Starts etcd. Fails if the member was removed, or if the program's version must not open the data.
    pub(super) async fn start(data_dir: &DataDir, member: &StackedMember, mode: Mode) -> Result<Self> {
        let (member, current) = watch::channel(member.clone());
        let mut launcher = Launcher { data_dir: data_dir.clone(), member: current, mode, log_start: 0 };
        let child = launcher.spawn().await?;
        let stop = CancellationToken::new();
        let restarts = Arc::default();
        let (end, ended) = watch::channel(None);
        let supervised = launcher.supervise(child, stop.clone(), Arc::clone(&restarts));
        Task::finite("etcd supervisor", async move { end.send_replace(Some(supervised.await)) }).spawn();
        Ok(Self { _stop_on_drop: Arc::new(stop.clone().drop_guard()), stop, restarts, member, ended })
    }

    /// Restarts etcd from now on whenever it exits, unless it was removed.
    pub(super) fn keep_running(&self) {
        self.restarts.store(true, Ordering::Relaxed);
    }

    /// Records a change of the member. etcd restarts if the address is another.
    pub(super) fn update(&self, member: &StackedMember) {
        self.member.send_if_modified(|current| std::mem::replace(current, member.clone()).address != member.address);
    }

    /// Restarts etcd, so that it opens its connections again.
    pub(super) fn reconnect(&self) {
        self.member.send_modify(|_| {});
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

/// Returns whether this machine's member has learned that the cluster has removed it.
#[must_use]
pub fn is_removed(data_dir: &DataDir) -> bool {
    data_dir.etcd().join(DATA).join(REMOVED_MARKER).exists()
}

pub(super) fn has_data(data_dir: &DataDir) -> bool {
    data_dir.etcd().join(DATA).join("member/wal").exists()
}

/// Fails, with a remedy, if etcd could not listen.
pub(super) fn check_ports(member: &StackedMember) -> Result<()> {
    let address = member.address;
    ensure!(
        coracle_instance::is_local(address),
        "etcd's address {address} is not an address of this machine: restore it, or start Coracle with an address from \
         which the other control planes are reached (--apiserver-advertise-address), and the member moves there"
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
    let Some((pid, recorded)) = StackedMember::last_process(data_dir) else { return Ok(()) };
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
    data_dir: DataDir,
    member: watch::Receiver<StackedMember>,
    mode: Mode,
    /// The length of the log when etcd last started.
    log_start: u64,
}

impl Launcher {
    fn data(&self) -> PathBuf {
        self.data_dir.etcd().join(if matches!(self.mode, Mode::Scratch { .. }) { SCRATCH } else { DATA })
    }

    async fn spawn(&mut self) -> Result<Child> {
        let dir = self.data_dir.etcd();
        let member = self.member.borrow_and_update().clone();
        ensure!(!self.data().join(REMOVED_MARKER).exists(), REMOVED);
        // A package upgrade may have replaced the program since the last start.
        let version = Version::of(&member.binary).await?;
        if let Some(recorded) = Version::recorded(&self.data()) {
            version.check_follows(recorded, "this machine's data")?;
        }
        write_etcdctl_environment(&self.data_dir, &member)?;
        let path = dir.join(LOG);
        let log = std::fs::File::options().create(true).append(true).mode(0o600).open(&path);
        let log = log.with_context(|| format!("open {}", path.display()))?;
        self.log_start = log.metadata().map_or(0, |metadata| metadata.len());
        let mut command = Command::new(&member.binary);
        // etcd would read `ETCD_*` and `NOTIFY_SOCKET`. In its own process group, it outlasts Ctrl-C until the API server
        // has stopped.
        command.args(arguments(&self.data_dir, &member, &self.mode, version));
        command.current_dir(&dir).env_clear().process_group(0).kill_on_drop(true);
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
        let child = child.with_context(|| format!("run {}", member.binary.display()))?;
        let recorded = child.id().and_then(|pid| identity(pid.cast_signed())).unwrap_or_default();
        std::fs::write(dir.join(StackedMember::PROCESS_FILE), recorded)
            .with_context(|| format!("write to {}", dir.display()))?;
        Ok(child)
    }

    /// Returns why etcd is gone, or an empty text after `stop`.
    async fn supervise(mut self, child: Child, stop: CancellationToken, restarts: Arc<AtomicBool>) -> String {
        let mut spawned = Ok(child);
        let mut delay = RESTART.first;
        loop {
            let started = Instant::now();
            let reason = match spawned {
                Ok(mut child) => tokio::select! {
                    status = child.wait() => match status {
                        Ok(status) => self.explain(status),
                        Err(error) => format!("failed to wait for etcd: {error}"),
                    },
                    () = stop.cancelled() => return terminate(child).await,
                    Ok(()) = self.member.changed() => {
                        terminate(child).await;
                        delay = RESTART.first;
                        "an address of this machine has changed".to_owned()
                    }
                },
                Err(error) => format!("{error:#}"),
            };
            if !restarts.load(Ordering::Relaxed) || reason == REMOVED {
                return reason;
            }
            if started.elapsed() > RESTART.max {
                delay = RESTART.first;
            }
            tracing::warn!("restarting etcd in {delay:?}: {reason}");
            if stop.run_until_cancelled(sleep(delay)).await.is_none() {
                return String::new();
            }
            (spawned, delay) = (self.spawn().await, RESTART.after(delay));
        }
    }

    fn explain(&self, status: ExitStatus) -> String {
        let dir = self.data_dir.etcd();
        let log = self.read_log().unwrap_or_default();
        let failure = match Failure::of(&log, status.signal() == Some(Signal::KILL.as_raw())) {
            // Then etcd cannot write its log either.
            Failure::Unknown
                if coracle_host::info::statfs(&dir).is_ok_and(|it| it.capacity > 0 && it.available == 0) =>
            {
                Failure::DiskFull
            }
            failure => failure,
        };
        if failure == Failure::Removed
            && let Err(error) = coracle_bootstrap::write_private(&self.data().join(REMOVED_MARKER), b"")
        {
            tracing::warn!(%error, "failed to record that the etcd member was removed");
        }
        failure.explain(&dir.display().to_string(), !self.member.borrow().others.is_empty())
    }

    /// Returns the end of what the last process has logged.
    fn read_log(&self) -> std::io::Result<String> {
        let mut file = std::fs::File::open(self.data_dir.etcd().join(LOG))?;
        let mut tail = Vec::new();
        let length = file.metadata()?.len();
        // A shorter file was rotated.
        let start = if length < self.log_start { 0 } else { self.log_start };
        file.seek(SeekFrom::Start(start.max(length.saturating_sub(LOG_TAIL_BYTES))))?;
        file.read_to_end(&mut tail)?;
        Ok(String::from_utf8_lossy(&tail).into_owned())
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

fn arguments(data_dir: &DataDir, member: &StackedMember, mode: &Mode, version: Version) -> Vec<String> {
    let client = member.client_url();
    let peer = member.peer_url();
    let file = |name| data_dir.pki(name).display().to_string();
    let state = if member.others.is_empty() { "new" } else { "existing" };
    let initial_cluster = match mode {
        Mode::Join(initial_cluster) => initial_cluster.clone(),
        Mode::Own | Mode::Scratch { .. } => format!("{}={peer}", member.name),
    };
    let mut flags = match mode {
        Mode::Scratch { client, peer } => vec![
            format!("--data-dir={SCRATCH}"),
            format!("--listen-client-urls=https://{client}"),
            format!("--listen-peer-urls=https://{peer}"),
            format!("--quota-backend-bytes={}", 2 * QUOTA_BYTES),
            "--force-new-cluster".to_owned(),
        ],
        Mode::Own | Mode::Join(_) => vec![
            format!("--data-dir={DATA}"),
            format!("--listen-client-urls={client}"),
            format!("--listen-peer-urls={peer}"),
            format!("--quota-backend-bytes={QUOTA_BYTES}"),
            // Source: kubeadm. A member whose data differs from the others' does not start.
            match version.minor() {
                (3, 5) => "--experimental-initial-corrupt-check=true".to_owned(),
                _ => "--feature-gates=InitialCorruptCheck=true".to_owned(),
            },
        ],
    };
    flags.extend([
        format!("--name={}", member.name),
        format!("--advertise-client-urls={client}"),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--initial-cluster={initial_cluster}"),
        format!("--initial-cluster-state={state}"),
        // Or else a new cluster would have the ID of an earlier one at this address, whose members may come back.
        format!("--initial-cluster-token=coracle-{}", jiff::Timestamp::now().as_nanosecond()),
        format!("--max-request-bytes={REQUEST_BYTES_MAX}"),
        // Source: kubeadm. etcd keeps this many entries in memory.
        "--snapshot-count=10000".to_owned(),
        "--log-level=warn".to_owned(),
        format!("--log-outputs={LOG}"),
        "--enable-log-rotation".to_owned(),
        r#"--log-rotation-config-json={"maxsize":10,"maxbackups":2}"#.to_owned(),
    ]);
    for side in ["", "peer-"] {
        flags.extend([
            format!("--{side}cert-file={}", file("etcd-member.crt")),
            format!("--{side}key-file={}", file("etcd-member.key")),
            format!("--{side}trusted-ca-file={}", file("etcd-ca.crt")),
            format!("--{side}client-cert-auth"),
        ]);
    }
    // etcd cannot choose its source address, which in IPv6 is often a temporary one. A peer compares the source with the
    // SANs of the certificate, unless that has none. Source: etcd's `checkCertSAN`.
    if member.address.is_ipv6() {
        flags.extend([
            format!("--peer-client-cert-file={}", file("etcd-client.crt")),
            format!("--peer-client-key-file={}", file("etcd-client.key")),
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

#[cfg(test)]
mod tests {
    use super::*;

    fn member(others: &[&str]) -> StackedMember {
        let others = others.iter().map(ToString::to_string).collect();
        StackedMember { name: "a".to_owned(), address: [192, 0, 2, 1].into(), binary: "/usr/bin/etcd".into(), others }
    }

    #[test]
    fn only_a_member_without_others_creates_a_cluster() {
        let flags =
            |others: &[&str]| arguments(&DataDir::new("/data".as_ref()), &member(others), &Mode::Own, Version(3, 5, 0));
        let has = |others: &[&str], flag: &str| flags(others).contains(&flag.to_owned());
        assert!(has(&[], "--initial-cluster-state=new") && has(&[], "--initial-cluster=a=https://192.0.2.1:2380"));
        assert!(has(&["https://192.0.2.2:2379"], "--initial-cluster-state=existing"));
        assert!(has(&[], "--client-cert-auth") && has(&[], "--peer-client-cert-auth"));
    }

    #[test]
    fn an_ipv6_member_calls_its_peers_with_a_certificate_for_any_address() {
        let dir = tempfile::tempdir().expect("a directory");
        let data_dir = DataDir::new(dir.path());
        let member = StackedMember { address: "2001:db8::1".parse().expect("an address"), ..member(&[]) };
        std::fs::create_dir_all(data_dir.pki("")).expect("a directory");
        coracle_bootstrap::prepare_etcd(&data_dir, &member, jiff::Timestamp::now()).expect("certificates");

        let flags = arguments(&data_dir, &member, &Mode::Own, Version(3, 5, 0));
        let path = flags.iter().find_map(|flag| flag.strip_prefix("--peer-client-cert-file=")).expect("the flag");
        let pem = std::fs::read_to_string(path).expect("a certificate");
        let info = coracle_pki::certificate_info(&pem).expect("a certificate");
        assert!(info.client_auth && info.ip_addresses.is_empty() && info.dns_names.is_empty());
    }

    #[test]
    fn each_release_checks_for_corruption_with_its_own_flag() {
        for (version, flag) in [
            (Version(3, 5, 16), "--experimental-initial-corrupt-check=true"),
            (Version(3, 6, 0), "--feature-gates=InitialCorruptCheck=true"),
        ] {
            let flags = arguments(&DataDir::new("/data".as_ref()), &member(&[]), &Mode::Own, version);
            assert_eq!(flags.iter().filter(|flag| flag.contains("orrupt")).collect::<Vec<_>>(), [flag]);
        }
    }
}
