//! `coracle certs rotate-ca`: starts or continues a rotation, and advances its phases.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::{ConfigMap, Node, Secret};
use coracle_bootstrap::{DataDir, Phase, Rotation};
use coracle_client::{Api, Client, DeleteParams, Kubeconfig, ListParams, Patch, PatchParams};
use coracle_instance::cluster_network::CONFIG_MAP;
use coracle_instance::nodes::{AGENT_ANNOTATION, is_ready};
use coracle_join::api_servers;
use coracle_join::trust::{self, BUNDLE_KEY, CROSS_KEY};
use coracle_json::json;
use tokio::time::Instant;

use crate::plan::{Holdout, Machine, Snapshot};
use crate::record::{self, NAME, NAMESPACE, Record, secrets};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const STEP_TIME_MAX: Duration = Duration::from_secs(30);
/// With `--force`, how long those that could be left behind may take to catch up.
const FORCE_AFTER: Duration = Duration::from_secs(10);
const ROLE_LABEL: &str = "node-role.kubernetes.io/control-plane";
/// The keys that `token create --control-plane` uploaded, among them the old CA's.
const UPLOADED_KEYS: &str = "coracle-certs";

/// How far to go.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// The last phase to carry out.
    pub until: Phase,
    /// Leaves behind what is down or cannot report.
    pub force: bool,
    /// How long each phase may take.
    pub timeout: Duration,
}

/// Where a rotation stands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Progress {
    /// The current phase.
    pub phase: Phase,
    /// What keeps it from ending. In a phase that is reported as done, this was left behind.
    pub holdouts: Vec<Holdout>,
    /// The hash of the new CA's public key, as `join` takes it.
    pub new_hash: String,
}

/// Returns the rotation that is under way, if there is one. Changes nothing.
pub async fn status(data_dir: &DataDir) -> Result<Option<Progress>> {
    let own_name = control_plane_name(data_dir)?;
    let client = connect(data_dir)?;
    let secret = secrets(&client).get_opt(NAME).await.context("read the state of the rotation")?;
    let record = secret.map(|secret| Record::read(&secret, data_dir)).transpose()?;
    let Some(record) = record.filter(|record| !record.is_complete) else { return Ok(None) };
    let (control_planes, others) = holdouts(&client, &record, &own_name).await?;
    Ok(Some(progress(&record.rotation, [control_planes, others].concat())))
}

/// Starts a rotation, or continues the one that is under way, and calls `on_done` after each phase. Returns the phase
/// that did not end in time, if any. It can be interrupted and repeated at any point.
pub async fn run(data_dir: &DataDir, options: Options, on_done: &dyn Fn(&Progress)) -> Result<Option<Progress>> {
    let own_name = control_plane_name(data_dir)?;
    let mut driver =
        Driver { data_dir, own_name, options, on_done, current: None, announced: None, since: Instant::now() };
    loop {
        let step = tokio::time::timeout(STEP_TIME_MAX, driver.step()).await;
        let step = step.unwrap_or_else(|_| Err(anyhow!("the API server did not respond")));
        let is_late = driver.since.elapsed() > options.timeout;
        match step {
            Ok(Step::Done) => return Ok(None),
            Ok(Step::Waiting(progress)) if is_late => return Ok(Some(progress)),
            // Once under way, it outlasts a restart of the API server.
            Err(error) if is_late || driver.current.is_none() => return Err(error),
            Ok(Step::Advanced) => {}
            Ok(Step::Waiting(_)) | Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

enum Step {
    Advanced,
    Waiting(Progress),
    Done,
}

struct Driver<'a> {
    data_dir: &'a DataDir,
    own_name: String,
    options: Options,
    on_done: &'a dyn Fn(&Progress),
    /// The new CA of the rotation that this command works on.
    current: Option<String>,
    /// The last phase that was passed to `on_done`.
    announced: Option<Phase>,
    /// When the phase began, or this command.
    since: Instant,
}

impl Driver<'_> {
    async fn step(&mut self) -> Result<Step> {
        let client = connect(self.data_dir)?;
        let secret = secrets(&client).get_opt(NAME).await.context("read the state of the rotation")?;
        let record = secret.as_ref().map(|secret| Record::read(secret, self.data_dir)).transpose()?;
        let is_current =
            |record: &Record| !record.is_complete || self.current.as_ref() == Some(&record.rotation.new_pem);
        let Some(record) = record.filter(is_current) else { return self.begin(&client, secret).await };
        self.current = Some(record.rotation.new_pem.clone());
        let rotation = &record.rotation;
        let phase = record.rotation.phase;
        if record.is_complete || phase > self.options.until {
            return Ok(Step::Done);
        }
        let is_forced = self.options.force && self.since.elapsed() >= FORCE_AFTER.min(self.options.timeout);
        let holds = |holdouts: &[Holdout]| holdouts.iter().any(|holdout| !(is_forced && holdout.can_be_forced));
        let (control_planes, others) = holdouts(&client, &record, &self.own_name).await?;
        if holds(&control_planes) {
            return Ok(Step::Waiting(progress(rotation, control_planes)));
        }
        publish(&client, rotation).await?;
        // Clients can get their new certificates only after this phase, so they do not keep it from being the last.
        let is_last = phase == self.options.until;
        let others: Vec<_> = others.into_iter().filter(|holdout| !(is_last && holdout.is_client())).collect();
        if holds(&others) {
            return Ok(Step::Waiting(progress(rotation, others)));
        }
        if self.announced.replace(phase) != Some(phase) {
            (self.on_done)(&progress(rotation, [control_planes, others].concat()));
        }
        if is_last && phase != Phase::Retire {
            return Ok(Step::Done);
        }
        let mut next = rotation.clone();
        next.phase = if phase == Phase::Trust { Phase::Reissue } else { Phase::Retire };
        record::write(&client, secret, &next, phase == Phase::Retire, self.data_dir).await?;
        self.since = Instant::now();
        Ok(Step::Advanced)
    }

    async fn begin(&mut self, client: &Client, previous: Option<Secret>) -> Result<Step> {
        let rotation = Rotation::begin(self.data_dir, jiff::Timestamp::now())?;
        if let Some(last) = previous.as_ref().map(|secret| Record::read(secret, self.data_dir)).transpose()? {
            ensure!(
                coracle_pki::key_hashes(&rotation.old_pem).first()
                    != coracle_pki::key_hashes(&last.rotation.old_pem).first(),
                "this control plane has not caught up with the last rotation: see its log"
            );
        }
        record::write(client, previous, &rotation, false, self.data_dir).await?;
        self.current = Some(rotation.new_pem);
        Ok(Step::Advanced)
    }
}

fn control_plane_name(data_dir: &DataDir) -> Result<String> {
    let settings = coracle_bootstrap::load_settings(data_dir)?;
    ensure!(settings.server.is_none(), "this machine is a worker: run the command on a control plane");
    ensure!(
        data_dir.lock_holder().is_some(),
        "the cluster in {} is not running: start it first",
        data_dir.root().display()
    );
    Ok(settings.node_name)
}

/// Connects anew each time, because the rotation replaces the kubeconfig's certificate.
pub(crate) fn connect(data_dir: &DataDir) -> Result<Client> {
    let config = Kubeconfig::load(&data_dir.admin_kubeconfig())?.client_config(None, data_dir.root())?;
    Ok(Client::connect(config, "coracle-rotate-ca")?)
}

fn progress(rotation: &Rotation, holdouts: Vec<Holdout>) -> Progress {
    Progress { phase: rotation.phase, holdouts, new_hash: coracle_pki::key_hashes(&rotation.new_pem).concat() }
}

/// Returns the control planes that hold up the phase, and the workers and clients that do.
async fn holdouts(client: &Client, record: &Record, own_name: &str) -> Result<(Vec<Holdout>, Vec<Holdout>)> {
    let nodes = Api::<Node>::all(client).list(&ListParams::default()).await.context("list the Nodes")?;
    let (slices, by_name) = api_servers::slices(client);
    let slices = slices.list(&by_name).await.context("list the API servers")?;
    let snapshot = Snapshot {
        phase: record.rotation.phase,
        wanted: &trust::report(&record.rotation.bundle()),
        own_name,
        machines: &nodes.items.iter().filter_map(machine).collect::<Vec<_>>(),
        reports: &record.reports,
        api_servers: slices.items.iter().flat_map(api_servers::urls).count(),
    };
    Ok((snapshot.control_planes(), snapshot.others()))
}

/// Returns `None` for a Node without an address, such as a simulated one: no machine stands behind it.
fn machine(node: &Node) -> Option<Machine> {
    let addresses: Vec<_> = coracle_instance::nodes::addresses_of(node).collect();
    addresses.first()?;
    let authorities = node.annotation(trust::ANNOTATION).map(str::to_owned);
    let is_agent = node.annotation(AGENT_ANNOTATION).is_some();
    let has_role = node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(ROLE_LABEL));
    let is_control_plane = has_role && is_agent;
    Some(Machine {
        name: node.name().to_owned(),
        addresses,
        is_ready: is_ready(node),
        is_control_plane,
        is_agent,
        authorities,
    })
}

/// Tells the workers about the phase.
async fn publish(client: &Client, rotation: &Rotation) -> Result<()> {
    let data = json!({BUNDLE_KEY: rotation.bundle(), CROSS_KEY: rotation.cross_pem.clone()});
    let maps = Api::<ConfigMap>::namespaced(client, NAMESPACE);
    // A cluster without the ConfigMap has no workers.
    let patched = maps.patch(CONFIG_MAP, &Patch::Merge(json!({"data": data})), &PatchParams::default()).await.map(drop);
    for result in [patched, secrets(client).delete(UPLOADED_KEYS, &DeleteParams::default()).await] {
        match result {
            Err(error) if !error.is_not_found() => return Err(error).context("tell the workers about the new CA"),
            _ => {}
        }
    }
    Ok(())
}
