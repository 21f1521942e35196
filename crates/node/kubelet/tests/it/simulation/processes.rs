//! The processes in the simulated containers: how long they take, and which hooks and signals they get.

use std::time::Duration;

use async_trait::async_trait;
use coracle_cri::ContainerStatus;

use super::rules;
use super::story::Action;
use super::world::{Life, Shared};
use crate::runtime::Processes;

/// A kubelet that is killed this soon after a hook or a signal cannot know of it, and its successor may repeat it.
const DOUBT_TIME: u64 = 500;

/// One run of a container.
#[derive(Default)]
pub struct Run {
    pub id: String,
    pub name: String,
    /// The time and the code.
    pub exit: Option<(u64, i32)>,
    pub hangs: bool,
    pub awaits_post_start: bool,
    pub was_hooked: bool,
    pub was_signaled: bool,
    /// When the preStop hook ends, and when the signal came, if the kubelet must know of them.
    pub hook_end: Option<u64>,
    pub signal_time: Option<u64>,
}

impl Run {
    pub fn was_stopped(&self) -> bool {
        self.was_hooked || self.was_signaled
    }

    pub fn lose_kubelet(&mut self, now: u64) {
        self.hook_end.take_if(|end| now < *end + DOUBT_TIME);
        self.signal_time.take_if(|time| now < *time + DOUBT_TIME);
        // As upstream, the next kubelet takes the hook for done.
        self.awaits_post_start = false;
    }
}

impl Shared {
    /// Calls `work` with the time, the pod of a run, and the run's index.
    fn with_run<T>(&self, id: &str, work: impl FnOnce(u64, &mut Life, usize) -> T) -> Option<T> {
        let mut world = self.lock();
        let now = world.now();
        let (index, life) =
            world.pods.values_mut().find_map(|life| Some((life.runs.iter().position(|run| run.id == id)?, life)))?;
        life.runs[index].exit.is_none().then(|| work(now, life, index))
    }
}

async fn sleep(millis: u64) {
    tokio::time::sleep(Duration::from_millis(millis)).await;
}

#[async_trait]
impl Processes for Shared {
    async fn delay(&self, pod_uid: &str) {
        let time = self.lock().life(pod_uid).behavior.call_time;
        sleep(time).await;
    }

    fn started(&self, container: &ContainerStatus) {
        let pod = &container.labels["io.kubernetes.pod.uid"];
        let name = container.metadata.name.clone();
        let mut world = self.lock();
        let now = world.now();
        let life = world.life(pod);
        life.note(now, format!("{name} starts"));
        life.judge(now, rules::may_start(life, container));

        let code = i32::from(life.behavior.fails_first && life.runs.iter().all(|run| run.name != name));
        let end = (name == "init").then_some(now + life.behavior.init_time);
        let awaits_post_start = rules::spec_of(life, &name)["lifecycle"]["postStart"].is_object();
        life.runs.push(Run { id: container.id.clone(), name, awaits_post_start, ..Run::default() });
        if let Some(end) = end {
            world.schedule(end, pod, Action::Finish(container.id.clone(), code));
        }
    }

    fn exited(&self, id: &str, code: i32) {
        self.with_run(id, |now, life, index| {
            life.note(now, format!("{} exits with {code}", life.runs[index].name));
            life.runs[index].exit = Some((now, code));
        });
    }

    async fn stop(&self, id: &str, timeout: Duration) -> i32 {
        let is_kill = timeout.is_zero();
        let reaction = self.with_run(id, |now, life, index| {
            life.note(now, format!("{} gets a stop within {timeout:?}", life.runs[index].name));
            life.judge(now, rules::may_signal(life, &life.runs[index], is_kill));
            life.facts.was_stopped_by_eviction |= life.facts.is_evicted;
            if !is_kill {
                life.runs[index].was_signaled = true;
                life.runs[index].signal_time = Some(now);
            }
            let pod = life.pod["metadata"]["name"].as_str().expect("a name").to_owned();
            (pod, now, life.behavior.stop_time, life.behavior.stop_code)
        });
        let Some((pod, now, time, code)) = reaction.filter(|_| !is_kill) else { return 137 };

        // The process reacts even if the kubelet does not wait for it.
        self.lock().schedule(now + time, &pod, Action::Finish(id.to_owned(), code));
        tokio::time::timeout(timeout, sleep(time)).await.map_or(137, |()| code)
    }

    async fn exec(&self, id: &str, command: &[String]) -> i32 {
        let command = command[0].as_str();
        let outcome = self.with_run(id, |now, life, index| {
            let name = life.runs[index].name.clone();
            let is_first = life.runs.iter().position(|run| run.name == name) == Some(index);
            let time = life.behavior.hook_time;
            match command {
                "livenessProbe" => (0, life.runs[index].hangs),
                "readinessProbe" => (0, life.facts.is_unready),
                "postStart" => (time, is_first && life.behavior.fails_first),
                _ => {
                    life.note(now, format!("{name} runs its preStop hook"));
                    life.judge(now, rules::may_run_hook(&life.runs[index]));
                    life.runs[index].was_hooked = true;
                    life.runs[index].hook_end = Some(now + time);
                    (time, false)
                }
            }
        });
        let Some((time, has_failed)) = outcome else { return 1 };

        sleep(time).await;
        if command == "postStart" {
            self.with_run(id, |_, life, index| life.runs[index].awaits_post_start = has_failed);
        }
        has_failed.into()
    }
}
