//! The command's side: asks all nodes for their state, and takes one node through its trial.

use std::fs::{File, TryLockError};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use coracle_api_meta::object::ObjectExt as _;
use coracle_api_meta::{Gvr, Value};
use coracle_bootstrap::DataDir;
use coracle_client::{Client, DynamicApi, ListParams};
use coracle_instance::nodes::{AGENT_ANNOTATION, CONTROL_PLANE_LABEL};
use coracle_pki::Issued;
use futures::StreamExt as _;

use crate::intent::Intent;
use crate::plan::{Node, State};
use crate::protocol::{Attempt, Binary, CHUNK_BYTES, Phase, Report, Request, printable};
use crate::record::Dir;
use crate::remote::{Rejected, Remote};
use crate::{Action, Offer, Plan, Step};

const PARALLEL_MAX: usize = 32;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the checks must pass without a failure. The old rules and helper processes serve for a moment after a start.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// How long a node may take for its restarts, beyond the time of its trial.
const RESTART_TIME_MAX: Duration = Duration::from_secs(300);
/// An interrupted command may have left a node in a restart, for which the next one waits this long.
const SURVEY_TIME_MAX: Duration = Duration::from_secs(30);
const DISCARD_TIME_MAX: Duration = Duration::from_secs(15);
const NO_NODE: &str = "this control plane has no node: replace its binary, and restart it";

/// The administrator's choices.
#[derive(Debug, Clone)]
pub struct Options {
    /// The nodes that are neither asked nor changed.
    pub excluded_nodes: Vec<String>,
    /// How long a trial may take.
    pub timeout: Duration,
    /// Whether pods, Services and Ingresses are among the checks.
    pub checks_workloads: bool,
    /// Gets a node's name and its failing checks, whenever those change.
    pub on_failed_checks: fn(&str, &str),
}

/// A cluster, as seen from one of its control planes.
pub struct Cluster {
    data_dir: DataDir,
    client: Client,
    admin: Issued,
    options: Options,
}

impl Cluster {
    /// Reads the administrator's key from the data directory of a control plane.
    pub fn open(data_dir: &DataDir, client: Client, options: Options) -> Result<Self> {
        let read = |name: &str| {
            let path = data_dir.pki(name);
            std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
        };
        let admin = Issued { cert_pem: read("admin.crt")?, key_pem: read("admin.key")? };
        Ok(Self { data_dir: data_dir.clone(), client, admin, options })
    }

    /// Keeps a second command on this machine out until the file is dropped.
    pub fn lock(&self) -> Result<File> {
        ensure!(self.data_dir.node().exists(), NO_NODE);
        let dir = Dir::of(&self.data_dir);
        dir.create()?;
        let file = File::open(&dir.0)?;
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => bail!("another `coracle upgrade` is running on this machine"),
            locked => Ok(locked.map(|()| file)?),
        }
    }

    /// Notes for a later rollback that an upgrade has begun, with its plan once it has one.
    pub fn record_intent(&self, plan: Option<&Plan>) -> Result<()> {
        coracle_tasks::blocking(|| plan.map_or(Intent::new(None), Plan::intent).save(&Dir::of(&self.data_dir)))
    }

    /// Plans an upgrade. It changes nothing.
    pub async fn plan_upgrade(&self, offers: &[Offer]) -> Result<Plan> {
        Ok(Plan::upgrade(self.survey_all().await?, offers))
    }

    /// Plans the rollback of the latest upgrade, or with `ignores_failed` of the latest that has changed a node.
    pub async fn plan_rollback(&self, ignores_failed: bool) -> Result<Plan> {
        let intent = Intent::load(&Dir::of(&self.data_dir))?;
        Ok(Plan::rollback(self.survey_all().await?, intent, ignores_failed))
    }

    /// Fails unless all nodes can run a Kubernetes version. A control plane without a node checks only the others.
    #[coracle_tasks::boxed(?Send)]
    pub async fn check_nodes_serve(&self, version: coracle_api_meta::KubeVersion) -> Result<()> {
        let obstacles = crate::raise::obstacles(&self.survey_nodes(false).await?, version);
        ensure!(obstacles.is_empty(), "nothing was changed, because of these nodes:\n{}", obstacles.join("\n"));
        Ok(())
    }

    /// Sends a node its binary, and has it make the checks that need no restart. Returns a sentence for the user.
    #[coracle_tasks::boxed(?Send)]
    pub async fn preflight(&self, step: &Step, generation: u64) -> Result<&'static str> {
        let Action::Replace(binary, file) = &step.action else { return Ok("needs no binary") };
        let remote = self.remote(&step.node);
        let report = steady_report(&remote).await?;
        if report.running == *binary {
            return Ok("has begun its trial");
        }

        if let Some(file) = file {
            transfer(&remote, &report, binary, file).await.context("send the binary")?;
        }
        remote.send(&report, &Request::Preflight(self.attempt(binary, file.as_deref(), generation)), &[]).await?;
        Ok("both binaries accept its settings")
    }

    /// Has the nodes delete what they have received. One that does not respond keeps it for the next upgrade.
    #[coracle_tasks::boxed(?Send)]
    pub async fn discard(&self, plan: &Plan) {
        let discard = async |step: &Step| {
            let remote = self.remote(&step.node);
            let report = remote.report().await.ok()?;
            remote.send(&report, &Request::Discard, &[]).await.ok()
        };
        let calls =
            futures::stream::iter(plan.work()).map(|step| tokio::time::timeout(DISCARD_TIME_MAX, discard(step)));
        calls.buffer_unordered(PARALLEL_MAX).count().await;
    }

    /// Has a node try and install a binary: that in `file`, or without one its previous binary. Continues a trial
    /// that is under way.
    #[coracle_tasks::boxed(?Send)]
    pub async fn replace(&self, name: &str, binary: &Binary, file: Option<&Path>, generation: u64) -> Result<()> {
        let remote = self.remote(name);
        let before = steady_report(&remote).await?;
        if before.running == *binary {
            return self.prove(&remote, binary).await;
        }

        if let Some(file) = file {
            transfer(&remote, &before, binary, file).await.context("send the binary")?;
        }
        let attempt = self.attempt(binary, file, generation);
        // The node's restart can cut off its response.
        if let Err(error) = remote.send(&before, &Request::Try(attempt), &[]).await {
            let is_unchanged = |now: Report| now.nonce == before.nonce && now.phase == Phase::Running;
            if error.is::<Rejected>() || remote.report().await.is_ok_and(is_unchanged) {
                return Err(error);
            }
        }
        self.prove(&remote, binary).await
    }

    /// Follows a trial until the node runs an installed binary again.
    async fn prove(&self, remote: &Remote<'_>, binary: &Binary) -> Result<()> {
        let started = Instant::now();
        let mut passing_since = None;
        let mut failed_checks = String::new();
        let mut state = String::new();
        while started.elapsed() < self.options.timeout.saturating_add(RESTART_TIME_MAX) {
            tokio::time::sleep(POLL_INTERVAL).await;
            let report = match remote.report().await {
                Ok(report) if report.phase != Phase::Restarting => report,
                other => {
                    state =
                        other.err().map_or("it has not finished its start".to_owned(), |error| format!("{error:#}"));
                    passing_since = None;
                    continue;
                }
            };
            if report.running != *binary {
                let failure = printable(report.failure.as_deref().unwrap_or("the trial was interrupted"));
                bail!("it went back to {}, because {failure}{failed_checks}", report.running);
            }

            state = format!("it runs {binary}");
            if let Err(error) = remote.send(&report, &Request::Check, &[]).await {
                let message = format!("\nThese checks failed: {error}");
                if error.is::<Rejected>() && message != failed_checks {
                    (self.options.on_failed_checks)(remote.name, &error.to_string());
                    failed_checks = message;
                }
                passing_since = None;
                continue;
            }

            failed_checks.clear();
            if report.phase == Phase::Running {
                return Ok(());
            }
            if passing_since.get_or_insert_with(Instant::now).elapsed() >= SETTLE_TIME
                && let Err(error) = remote.send(&report, &Request::Confirm, &[]).await
            {
                failed_checks = format!("\nThe confirmation failed: {error:#}");
            }
        }
        bail!("it has not recovered, so read its log: {state}{failed_checks}")
    }

    #[coracle_tasks::boxed(?Send)]
    async fn survey_all(&self) -> Result<Vec<Node>> {
        self.survey_nodes(true).await
    }

    async fn survey_nodes(&self, needs_own: bool) -> Result<Vec<Node>> {
        let own = coracle_bootstrap::load_settings(&self.data_dir)?.node_name;
        let api = DynamicApi::all(&self.client, &Gvr::new("", "v1", "nodes"));
        let list = async || anyhow::Ok(api.list(&ListParams::default()).await?);
        let mut objects = patiently(list).await.context("list the nodes; Coracle must be running")?;
        for name in &self.options.excluded_nodes {
            ensure!(objects.iter().any(|node| node.name() == name), "--exclude-nodes: there is no node {name}");
        }

        objects.retain(|node| node.at(&["metadata", "annotations", AGENT_ANNOTATION]).is_some());
        let has_node = objects.iter().any(|node| node.name() == own);
        ensure!(has_node || !needs_own, NO_NODE);

        let surveys = futures::stream::iter(&objects).map(|node| self.survey(node, &own));
        Ok(surveys.buffer_unordered(PARALLEL_MAX).collect().await)
    }

    async fn survey(&self, node: &Value, own: &str) -> Node {
        let name = node.name().to_owned();
        let state = match self.options.excluded_nodes.contains(&name) {
            true => State::Excluded,
            false => match steady_report(&self.remote(&name)).await {
                Ok(report) => State::Known(Box::new(report)),
                Err(error) => State::Unknown(format!("{error:#}")),
            },
        };
        Node {
            is_control_plane: name == own || node.at(&["metadata", "labels", CONTROL_PLANE_LABEL]).is_some(),
            version: printable(node.str_at(&["metadata", "annotations", AGENT_ANNOTATION])),
            name,
            state,
        }
    }

    fn attempt(&self, binary: &Binary, file: Option<&Path>, generation: u64) -> Attempt {
        Attempt {
            binary: binary.clone(),
            generation,
            is_rollback: file.is_none(),
            checks_workloads: self.options.checks_workloads,
            seconds_max: self.options.timeout.as_secs(),
        }
    }

    fn remote<'a>(&'a self, name: &'a str) -> Remote<'a> {
        Remote { client: &self.client, admin: &self.admin, name }
    }
}

/// Waits for a node that is restarting.
async fn steady_report(remote: &Remote<'_>) -> Result<Report> {
    let ask = async || {
        let report = remote.report().await?;
        ensure!(report.phase != Phase::Restarting, "it is restarting");
        Ok(report)
    };
    patiently(ask).await
}

async fn patiently<T>(call: impl AsyncFn() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        let result =
            tokio::time::timeout(RESTART_TIME_MAX, call()).await.unwrap_or_else(|_| Err(anyhow!("no response")));
        match result {
            Err(error) if !error.is::<Rejected>() && started.elapsed() < SURVEY_TIME_MAX => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            result => return result,
        }
    }
}

async fn transfer(remote: &Remote<'_>, report: &Report, binary: &Binary, path: &Path) -> Result<()> {
    let file = File::open(path).with_context(|| format!("open {}", path.display()))?;
    let received = report.received.as_ref().filter(|(digest, _)| *digest == binary.sha256);
    let mut offset = received.map_or(0, |(_, length)| *length);
    while offset < binary.bytes {
        let mut chunk = vec![0; usize::try_from(CHUNK_BYTES.min(binary.bytes - offset))?];
        coracle_tasks::blocking(|| file.read_exact_at(&mut chunk, offset))
            .with_context(|| format!("read {}", path.display()))?;

        let request = Request::Receive { binary: binary.clone(), offset };
        patiently(async || remote.send(report, &request, &chunk).await).await?;
        offset += CHUNK_BYTES;
    }
    Ok(())
}
