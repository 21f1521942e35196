//! A seeded simulation of the kubelet's pod workers, with their planner and their reporter, on simulated time.
//!
//! A seed gives one pod and its life ([`story`]). The pods of consecutive seeds share a node, whose kubelet is killed and
//! whose API server goes away meanwhile. [`rules`] judges what the runtime and the API server have seen.
//! `cargo xtask judge kubelet 17` replays one seed, and a range searches for more. The order of tasks that wake in the same
//! millisecond is not seeded, so a failure prints its whole story.

mod api;
mod processes;
mod rules;
mod story;
mod world;

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_client::Client;
use coracle_kubelet::internals::PodsOnly;
use coracle_kubelet::{Config, Deps, LogDirs};
use coracle_tasks::Clock;

use crate::runtime::{FakeRuntime, State};
use story::{Action, NodeAction};
use world::{Shared, World};

const PODS_PER_NODE: u64 = 20;
const IMAGE: &str = "images.test/app:1";

/// A deliberate bug, which shows that the rules can fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sabotage {
    /// A restarted kubelet does not know the results that it has not reported.
    ForgetResults,
    /// A restarted kubelet does not know which containers have had their hook and their signal.
    ForgetStops,
    /// The kubelet's writes have no precondition.
    WriteBlindly,
}

/// Returns the stories of the pods that break a rule.
fn run(seeds: Range<u64>, sabotage: Option<Sabotage>) -> impl Iterator<Item = String> {
    let nodes = seeds.start / PODS_PER_NODE..seeds.end.div_ceil(PODS_PER_NODE);
    nodes.flat_map(move |node| {
        let own = (node * PODS_PER_NODE).max(seeds.start)..((node + 1) * PODS_PER_NODE).min(seeds.end);
        run_node(node, own, sabotage)
    })
}

fn run_node(node: u64, seeds: Range<u64>, sabotage: Option<Sabotage>) -> Vec<String> {
    // The many small files cost less in memory.
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("directory");
    let world = Shared::new(World::new(node, seeds, dir.path(), sabotage));
    let mut state = State::default();
    state.images.insert(IMAGE.to_owned());

    // Dropping a Tokio runtime ends the kubelet's tasks wherever they are, as SIGKILL does.
    while !world.lock().timeline.is_empty() {
        let tokio = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
        state = tokio.expect("a runtime").block_on(run_until_kill(&world, state, dir.path()));
    }
    world.lock().pods.values().filter_map(world::Life::failure).collect()
}

/// Follows the timeline until it ends or kills the kubelet. Returns what the container runtime has then.
async fn run_until_kill(world: &Shared, state: State, dir: &Path) -> State {
    let clock = Clock::simulated(world.lock().paused_at);
    world.lock().clock = clock.clone();
    let runtime = Arc::new(FakeRuntime::with_processes(clock.clone(), state, Arc::new(world.clone())));

    let mut kubelet = None;
    while let Some((pod, action)) = world.next().await {
        match action {
            Action::Node(NodeAction::Start) if kubelet.is_none() => {
                let client = Client::new(Arc::new(world.clone()), "test");
                let deps = Deps { client, runtime: runtime.clone(), images: runtime.clone() };
                kubelet = Some(PodsOnly::start(config(dir, &clock), deps).await.expect("kubelet"));
                world.act_on_node(NodeAction::Start, &runtime);
            }
            Action::Node(action) => {
                world.act_on_node(action, &runtime);
                if action == NodeAction::Kill {
                    break;
                }
            }
            action => world.act_on_pod(&pod, action, &runtime, kubelet.as_ref()),
        }
    }

    world.lock().paused_at = clock.now();
    std::mem::take(&mut *runtime.state())
}

fn config(dir: &Path, clock: &Clock) -> Config {
    Config {
        node_name: "node".to_owned(),
        node_ips: vec![[192, 0, 2, 2].into()],
        root_dir: dir.to_owned(),
        logs: LogDirs {
            pods: dir.join("logs"),
            containers: dir.join("links"),
            former_pods: None,
            owner: "test".into(),
        },
        resolv_conf: "/dev/null".into(),
        restart_delay_max: Duration::from_secs(10),
        clock: clock.clone(),
        ..Config::default()
    }
}

fn check(default: Range<u64>) {
    let parse = |text: &str| text.parse().expect("CORACLE_SEEDS is FIRST..END");
    let given = std::env::var("CORACLE_SEEDS").unwrap_or_default();
    let seeds = given.split_once("..").map_or(default, |(first, end)| parse(first)..parse(end));
    if let Some(story) = run(seeds, None).next() {
        panic!("{story}");
    }
}

#[test]
fn pods_keep_running_and_keep_their_results() {
    check(0..2000);
}

#[test]
#[ignore = "it takes minutes"]
fn fresh_seeds_keep_the_rules() {
    let seed: u64 = std::env::var("CORACLE_TEST_SEED").map_or(1, |seed| seed.parse().expect("a number"));
    let first = seed % (1 << 32) * 20_000;
    check(first..first + 20_000);
}

#[test]
fn planted_bugs_are_found() {
    for (sabotage, rule) in [
        (Sabotage::ForgetResults, "a result is final"),
        (Sabotage::ForgetStops, "a container is stopped once"),
        (Sabotage::WriteBlindly, "a pod that is being deleted never becomes Ready"),
    ] {
        let is_found = run(0..2000, Some(sabotage)).any(|story| story.contains(&format!("BROKEN: {rule}")));
        assert!(is_found, "no seed finds {sabotage:?}");
    }
}
