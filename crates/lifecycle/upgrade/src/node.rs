//! The part of an upgrade that runs on each node, behind the kubelet's route `/upgrade`.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock};

use anyhow::{Context as _, Result, bail, ensure};
use coracle_bootstrap::DataDir;
use coracle_host::fs::{remove_all, same_file_system};
use coracle_host::info::statfs;
use coracle_json::Value;
use coracle_well_known::thresholds::IMAGE_FS_AVAILABLE;
use tokio::runtime::Handle;

use crate::protocol::{Attempt, Binary, Phase, Report, Request, Role};
use crate::record::{Dir, Record};
use crate::signature::Signed;
use crate::{Checks, binary, guard};

/// The name of the check.
const NEW_POD: &str = "a new pod";

/// Starts a pod, waits for its end and removes it.
type RunPod<'a> = &'a dyn Fn() -> Result<()>;

/// Responds to `coracle upgrade`. It reads nothing until the first request.
pub struct Upgrader {
    data_dir: DataDir,
    dir: Dir,
    role: Role,
    checks: Checks,
    nonce: String,
    runtime: Handle,
    running: OnceLock<Binary>,
    /// From the end of the start until a restart is due.
    is_serving: AtomicBool,
    /// The checks of a trial are repeated often, and one pod is enough.
    has_run_pod: AtomicBool,
    /// Requests take turns, so that a report shows the result of a request whose client has gone.
    turn: Mutex<()>,
}

impl Upgrader {
    /// With [`Role::Managed`], the place of the binary can still leave it to the machine's owner.
    #[must_use]
    pub fn new(data_dir: &DataDir, role: Role, checks: Checks) -> Self {
        Self {
            data_dir: data_dir.clone(),
            dir: Dir::of(data_dir),
            role,
            checks,
            nonce: uuid::Uuid::new_v4().to_string(),
            runtime: Handle::current(),
            running: OnceLock::new(),
            is_serving: AtomicBool::new(false),
            has_run_pod: AtomicBool::new(false),
            turn: Mutex::default(),
        }
    }

    /// Call it when the node's start is complete.
    pub fn set_started(&self) {
        self.is_serving.store(true, Ordering::Relaxed);
    }

    /// Returns the body of the response. It blocks, and must run outside of the runtime's threads.
    pub fn respond(&self, body: &[u8], run_pod: RunPod<'_>) -> std::io::Result<Vec<u8>> {
        Ok(coracle_json::to_vec(&self.handle(body, run_pod).map_err(|error| format!("{error:#}")))?)
    }

    fn handle(&self, body: &[u8], run_pod: RunPod<'_>) -> Result<Value> {
        let _turn = coracle_tasks::locked(&self.turn);
        let record = self.dir.load()?;
        let report = self.report(&record)?;
        if body.is_empty() {
            return Ok(coracle_json::to_value(report)?);
        }

        let mut parts = body.splitn(2, |byte| *byte == b'\n');
        let request =
            self.authorize(parts.next().unwrap_or_default()).context("only a cluster administrator may upgrade")?;
        ensure!(report.role == Role::Managed, "this node takes no binary from `coracle upgrade`");

        match (request, report.phase) {
            (Request::Receive { binary, offset }, Phase::Running) => {
                self.dir.receive(&binary, offset, parts.next().unwrap_or_default())?;
            }
            (Request::Preflight(attempt), Phase::Running) => _ = self.preflight(&attempt, run_pod)?,
            (Request::Discard, Phase::Running) => self.dir.discard()?,
            (Request::Try(attempt), Phase::Running) => {
                self.begin_trial(attempt, &report.running, run_pod)
                    .inspect_err(|_| drop(remove_all(&self.dir.candidate())))?;
            }
            (Request::Check, Phase::Running | Phase::OnTrial) => self.check(&record, run_pod)?,
            (Request::Confirm, Phase::OnTrial) => {
                self.dir.update(|record| record.is_confirmed = true)?;
                self.is_serving.store(false, Ordering::Relaxed);
            }
            _ => bail!("the node is at another step of an upgrade"),
        }
        Ok(Value::Null)
    }

    fn authorize(&self, line: &[u8]) -> Result<Request> {
        let signed: Signed = coracle_json::from_slice(line).context("the request is not signed")?;
        let ca_pem = std::fs::read(self.data_dir.pki("ca.crt")).context("read the cluster's CA")?;
        signed.verify(&ca_pem, &self.checks.node_name, &self.nonce)
    }

    /// Fails if the node could not start with either binary. Returns whether it can start a pod.
    fn preflight(&self, attempt: &Attempt, run_pod: RunPod<'_>) -> Result<bool> {
        let path = self.dir.verified(attempt)?;
        let version = self.runtime.block_on(binary::release_of(&path)).context("the binary")?;
        ensure!(
            version == attempt.binary.version,
            "the binary is of release {version}, not {}",
            attempt.binary.version
        );

        let kubernetes =
            self.runtime.block_on(self.checks.client.kubernetes_version()).context("ask the API server")?;
        self.runtime.block_on(binary::check_serves(&path, kubernetes))?;

        let arguments = guard::arguments()?;
        let check = |path: &Path| self.runtime.block_on(binary::check_settings(path, &arguments));
        check(Path::new(binary::RUNNING)).context("its present binary would not start again")?;
        check(&path).with_context(|| format!("{} would not start there", attempt.binary))?;

        match run_pod() {
            Err(error) if attempt.needs_pod() => {
                bail!("it can start no pod even now: {error:#}; --skip-workload-checks goes on regardless")
            }
            result => Ok(result.is_ok()),
        }
    }

    fn check(&self, record: &Record, run_pod: RunPod<'_>) -> Result<()> {
        if record.passed.contains(NEW_POD) && !self.has_run_pod.load(Ordering::Relaxed) {
            run_pod().context(NEW_POD)?;
            self.has_run_pod.store(true, Ordering::Relaxed);
        }

        let with_workloads = record.attempt.as_ref().is_some_and(|attempt| attempt.checks_workloads);
        self.runtime.block_on(self.checks.repeat(&record.passed, with_workloads))
    }

    fn begin_trial(&self, attempt: Attempt, running: &Binary, run_pod: RunPod<'_>) -> Result<()> {
        let mut passed = self.runtime.block_on(self.checks.passing(attempt.checks_workloads))?;
        // The nodes before this one may have taken long, and its files may have changed meanwhile.
        if self.preflight(&attempt, run_pod)? {
            passed.insert(NEW_POD.to_owned());
        }
        self.dir.stage(&attempt)?;

        tracing::warn!("restarting to try {}, while the pods keep running", attempt.binary);
        self.dir.update(|record| {
            record.measured.clear();
            record.remember(Path::new(binary::RUNNING), running);
            record.remember(&self.dir.candidate(), &attempt.binary);
            record.attempt = Some(attempt);
            record.passed = passed;
            record.is_confirmed = false;
            record.failure = None;
        })?;

        self.is_serving.store(false, Ordering::Relaxed);
        guard::request(&self.dir)
    }

    fn running(&self, record: &Record) -> Result<&Binary> {
        if let Some(known) = self.running.get() {
            return Ok(known);
        }
        let measured = record.running()?;
        Ok(self.running.get_or_init(|| measured))
    }

    fn report(&self, record: &Record) -> Result<Report> {
        let running = self.running(record)?.clone();
        let phase = match self.is_serving.load(Ordering::Relaxed) {
            false => Phase::Restarting,
            true if binary::is_running(&self.dir.candidate()) => Phase::OnTrial,
            true => Phase::Running,
        };

        let installed = binary::installed_path()?;
        let install_dir = installed.parent().filter(|dir| !same_file_system(dir, &self.data_dir.node()));
        let disk = statfs(&self.data_dir.node())?;
        // The trial of a rollback runs the previous binary itself.
        let is_valid =
            |previous: &Binary| record.installed == running.sha256 || (phase == Phase::OnTrial && *previous == running);
        Ok(Report {
            nonce: self.nonce.clone(),
            kubernetes_versions: coracle_api_meta::KubeVersion::all().map(|version| version.to_string()).collect(),
            phase,
            role: if self.role == Role::Managed { binary::role_of(&installed) } else { self.role.clone() },
            architecture: coracle_host::info::architecture().to_owned(),
            previous: record.previous.clone().filter(is_valid),
            running,
            generation: record.generation,
            tried_generation: record.attempt.as_ref().map_or(0, |attempt| attempt.generation),
            has_preflight: true,
            received: self.dir.received(),
            data_room_bytes: disk.available.saturating_sub(IMAGE_FS_AVAILABLE.of(disk.capacity)),
            install_room_bytes: install_dir.and_then(|dir| statfs(dir).ok()).map(|disk| disk.available),
            failure: record.failure.clone(),
        })
    }
}
