//! What outlives a kubelet: the timeline, the objects of the API, and what has happened to each pod.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use coracle_api_meta::ObjectExt as _;
use coracle_cri::SandboxState;
use coracle_json::{Value, json};
use coracle_kubelet::internals::PodsOnly;
use coracle_plan_pods::Ended;
use coracle_tasks::Clock;
use jiff::Timestamp;
use tokio::sync::Notify;

use super::api::{Api, merge};
use super::processes::Run;
use super::story::{self, Action, Behavior, NodeAction, Reach};
use super::{Sabotage, rules};
use crate::runtime::FakeRuntime;

const EPOCH: Timestamp = Timestamp::constant(1_800_000_000, 0);
/// A kubelet that has reached the API server for this long has read all that its pods need.
const LEARNING_TIME: u64 = 5000;

#[derive(Clone)]
pub struct Shared(Arc<Mutex<World>>);

pub struct World {
    pub clock: Clock,
    /// The time at which the last Tokio runtime has ended.
    pub paused_at: Timestamp,
    /// By time and order, with the name of the pod.
    pub timeline: BTreeMap<(u64, usize), (String, Action)>,
    scheduled: usize,
    rescheduled: Arc<Notify>,
    pub pods: BTreeMap<String, Life>,
    pub api: Api,
    pub root: PathBuf,
    pub sabotage: Option<Sabotage>,
    /// When the running kubelet has started, or the API server has come back.
    connected_at: Option<u64>,
}

/// One pod.
pub struct Life {
    seed: u64,
    /// As it was created.
    pub pod: Value,
    pub behavior: Behavior,
    /// As the API server has it. Null if it has none.
    pub object: Value,
    pub created_at: Option<u64>,
    pub runs: Vec<Run>,
    pub facts: Facts,
    log: Vec<(u64, String)>,
    broken: Option<String>,
}

#[derive(Default)]
pub struct Facts {
    pub is_known_to_kubelet: bool,
    pub is_deleted: bool,
    pub is_failed_by_another: bool,
    pub is_refused: bool,
    pub is_unready: bool,
    pub loses_response: bool,
    pub has_lost_sources: bool,
    pub has_lost_sandbox: bool,
    /// A kubelet that has not set the pod up has found it without a sandbox, or may have.
    pub has_lost_sandbox_unseen: bool,
    pub was_evicted: bool,
    /// The running kubelet was told to evict it.
    pub is_evicted: bool,
    /// A container has got its signal because of that.
    pub was_stopped_by_eviction: bool,
    pub is_settled: bool,
}

impl Life {
    pub fn note(&mut self, now: u64, text: String) {
        self.log.push((now, text));
    }

    pub fn judge(&mut self, now: u64, verdict: rules::Verdict) {
        if let (Err(rule), None) = (verdict, &self.broken) {
            self.note(now, format!("BROKEN: {rule}"));
            self.broken = Some(rule);
        }
    }

    pub fn failure(&self) -> Option<String> {
        let rule = self.broken.as_ref()?;
        let Self { seed, pod, behavior, object, .. } = self;
        let log = String::from_iter(self.log.iter().map(|(at, text)| format!("{:8.3} {text}\n", *at as f64 / 1000.0)));
        let replay = format!("replay it with `cargo xtask judge kubelet {seed}`");
        Some(format!("{pod}\n{behavior:?}\n{log}{}\n{rule}\n{replay}", object["status"]))
    }

    fn running(&mut self, name: &str) -> Option<&mut Run> {
        self.runs.iter_mut().find(|run| run.name == name && run.exit.is_none())
    }
}

impl World {
    pub fn new(node: u64, seeds: Range<u64>, root: &Path, sabotage: Option<Sabotage>) -> Self {
        let mut world = Self {
            clock: Clock::system(),
            paused_at: EPOCH,
            timeline: BTreeMap::new(),
            scheduled: 0,
            rescheduled: Arc::default(),
            pods: BTreeMap::new(),
            api: Api::default(),
            root: root.to_owned(),
            sabotage,
            connected_at: None,
        };
        for (at, action) in story::of_node(node) {
            world.schedule(at, "", Action::Node(action));
        }

        for seed in seeds {
            let name = format!("pod-{seed}");
            let story::Story { pod, behavior, actions } = story::of_pod(&name, seed);
            actions.into_iter().for_each(|(at, action)| world.schedule(at, &name, action));
            let life = Life {
                seed,
                pod,
                behavior,
                object: Value::Null,
                created_at: None,
                runs: Vec::new(),
                facts: Facts::default(),
                log: Vec::new(),
                broken: None,
            };
            world.pods.insert(name, life);
        }
        world
    }

    pub fn now(&self) -> u64 {
        self.clock.now().duration_since(EPOCH).as_millis().try_into().expect("a time after the epoch")
    }

    pub fn schedule(&mut self, at: u64, pod: &str, action: Action) {
        self.scheduled += 1;
        self.timeline.insert((at, self.scheduled), (pod.to_owned(), action));
        self.rescheduled.notify_one();
    }

    pub fn life(&mut self, name: &str) -> &mut Life {
        self.pods.get_mut(name).expect("a pod")
    }

    fn create(&mut self, name: &str) {
        // A volume that has a file is not moved to a tmpfs, which would need root.
        let token = self.root.join("pods").join(name).join("volumes/kubernetes.io~projected/token");
        if self.life(name).pod["spec"]["volumes"].items().iter().any(|volume| volume["name"] == "token") {
            std::fs::create_dir_all(token.join("..on-disk")).expect("directory");
        }

        self.life(name).created_at = Some(self.now());
        let pod = self.life(name).pod.clone();
        self.api.set_config_map(name, true);
        self.store(name, pod);
    }

    fn kill_kubelet(&mut self) {
        let now = self.now();
        self.connected_at = None;
        for (name, life) in &mut self.pods {
            life.facts.is_known_to_kubelet = false;
            life.facts.is_evicted = false;
            life.facts.has_lost_sandbox_unseen |= life.facts.has_lost_sandbox;
            life.runs.iter_mut().for_each(|run| run.lose_kubelet(now));

            let pod_files = std::fs::read_dir(self.root.join("pods").join(name)).into_iter().flatten().flatten();
            let forgotten = match self.sabotage {
                Some(Sabotage::ForgetResults) => vec![self.root.join("results.v1").join(name)],
                Some(Sabotage::ForgetStops) => pod_files.map(|entry| entry.path()).collect(),
                _ => Vec::new(),
            };
            forgotten.iter().filter(|path| path.is_file()).for_each(|path| std::fs::remove_file(path).expect("file"));
        }
    }

    fn note_what_the_kubelet_knows(&mut self) {
        let now = self.now();
        let Some(connected_at) = self.connected_at.filter(|_| self.api.reach() == Reach::Up) else { return };
        for life in self.pods.values_mut() {
            let since = life.created_at.unwrap_or(now).max(connected_at);
            life.facts.is_known_to_kubelet |= since + LEARNING_TIME <= now;
        }
    }
}

impl Shared {
    pub fn new(world: World) -> Self {
        Self(Arc::new(Mutex::new(world)))
    }

    pub fn lock(&self) -> MutexGuard<'_, World> {
        self.0.lock().expect("no panic")
    }

    /// Waits for the next action of the timeline, and returns it with the name of its pod.
    pub async fn next(&self) -> Option<(String, Action)> {
        loop {
            let (wait, rescheduled) = {
                let mut world = self.lock();
                let wait = world.timeline.first_key_value()?.0.0.saturating_sub(world.now());
                if wait == 0 {
                    return world.timeline.pop_first().map(|(_, next)| next);
                }
                (wait, world.rescheduled.clone())
            };
            let _ = tokio::time::timeout(Duration::from_millis(wait), rescheduled.notified()).await;
        }
    }

    pub fn act_on_node(&self, action: NodeAction, runtime: &FakeRuntime) {
        let mut guard = self.lock();
        let world = &mut *guard;
        let now = world.now();
        world.note_what_the_kubelet_knows();
        for life in world.pods.values_mut() {
            life.note(now, format!("node: {action:?}"));
            let verdict = match action {
                NodeAction::CheckRunning if life.facts.is_known_to_kubelet => rules::keeps_running(life),
                NodeAction::CheckStatus => rules::has_true_status(life, &runtime.state(), &world.root),
                _ => Ok(()),
            };
            life.judge(now, verdict);
            life.facts.is_settled |= action == NodeAction::CheckStatus;
        }

        match action {
            NodeAction::Start => world.connected_at = world.connected_at.or(Some(now)),
            NodeAction::Kill => world.kill_kubelet(),
            NodeAction::Api(reach) => {
                world.connected_at = world.connected_at.map(|_| now);
                world.api.set_reach(reach);
            }
            NodeAction::Reboot => {
                let names = Vec::from_iter(world.pods.keys().cloned());
                drop(guard);
                names.iter().for_each(|name| self.lose_sandbox(name, true, runtime));
            }
            NodeAction::CheckQuiet => world.timeline.clear(),
            NodeAction::CheckRunning | NodeAction::CheckStatus => {}
        }
    }

    pub fn act_on_pod(&self, name: &str, action: Action, runtime: &FakeRuntime, kubelet: Option<&PodsOnly>) {
        let mut world = self.lock();
        let now = world.now();
        let life = world.life(name);
        if !matches!(action, Action::Finish(..)) {
            life.note(now, format!("{action:?}"));
        }

        let mut exit = None;
        match action {
            Action::Node(_) => unreachable!("an action on the node"),
            Action::Create => world.create(name),
            Action::Exit(container, code) => exit = life.running(&container).map(|run| (run.id.clone(), code)),
            Action::Finish(id, code) => exit = Some((id, code)),
            Action::FailLiveness(container) => life.running(&container).into_iter().for_each(|run| run.hangs = true),
            Action::SetReadiness(is_ready) => life.facts.is_unready = !is_ready,
            Action::RefuseWrites(is_refused) => life.facts.is_refused = is_refused,
            Action::LoseNextResponse => life.facts.loses_response = true,
            Action::Delete { grace_seconds } => world.delete(name, grace_seconds),
            Action::LoseSandbox { with_containers } => {
                drop(world);
                return self.lose_sandbox(name, with_containers, runtime);
            }
            Action::Evict => {
                let reason = "Evicted".to_owned();
                let cause = Ended { reason, message: "no memory".to_owned(), grace_seconds: Some(2), disrupted: true };
                life.facts.is_evicted |= kubelet.is_some_and(|kubelet| kubelet.evict(name, cause));
                life.facts.was_evicted |= life.facts.is_evicted;
            }
            Action::DeleteSources => {
                life.facts.has_lost_sources = true;
                world.api.set_config_map(name, false);
            }
            Action::Patch(patch) if !life.object.is_null() && !rules::has_ended(&life.object) => {
                life.facts.is_failed_by_another |= patch["status"]["phase"] == json!("Failed");
                let mut object = life.object.clone();
                merge(&mut object, &patch);
                world.store(name, object);
            }
            Action::Patch(_) => {}
        }

        drop(world);
        exit.into_iter().for_each(|(id, code)| runtime.exit(&id, code));
    }

    fn lose_sandbox(&self, name: &str, with_containers: bool, runtime: &FakeRuntime) {
        let sandboxes = runtime.state().sandboxes.clone().into_values();
        for sandbox in
            sandboxes.filter(|it| it.metadata.uid == name && (with_containers || it.state == SandboxState::Ready))
        {
            let mut world = self.lock();
            let facts = &mut world.life(name).facts;
            facts.has_lost_sandbox = true;
            facts.has_lost_sandbox_unseen |= !facts.is_known_to_kubelet;
            drop(world);
            if with_containers { runtime.kill_sandbox(&sandbox.id) } else { runtime.lose_sandbox(&sandbox.id) }
        }
    }
}
