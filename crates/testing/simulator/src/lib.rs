//! A deterministic simulator of the control plane.
//!
//! [`run`] drives the real planners of the scheduler and of all controllers against a model of the API server. One seed
//! decides the scene, what users do, the order of all writes, and the faults: late and lost watch events, conflicts, a
//! crash between any two writes, clock jumps, writes that admission refuses, and foreign finalizers. Controllers restart
//! with cold caches, before discovery, and on a machine whose clock is off, as those of the nodes are.
//!
//! The last two faults outlast the others, and all work that does not depend on them must get done. Then they end too,
//! and everything must converge.
//!
//! Controllers reconcile at random moments, so their event handlers and timers are not under test. Neither is the
//! cryptography of certificates and tokens.

mod api;
mod cache;
mod checks;
mod controllers;
mod faults;
pub mod generate;
mod planners;
mod rules;
mod scenes;
mod scheduler;
mod users;

use coracle_plan_core::rng::Rng;
use jiff::{SignedDuration, Timestamp};

use api::Api;
use controllers::Controllers;
use scenes::{SCENES, Scene};
use scheduler::Scheduler;

/// A broken invariant, after the log of all writes and faults up to it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Violation(String);

/// Seeds take turns at this many scenes. Its multiples play that of rollouts.
pub const SCENE_COUNT: usize = SCENES.len() + 1;
const FAULTY_STEPS: usize = 400;
/// Rounds without faults, in each of which every component catches up and acts once.
const ROUNDS_MAX: usize = 200;

/// A deliberate bug, which shows that the checks can fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sabotage {
    /// The scheduler forgets a binding before its cache shows it.
    ForgetBindings,
    /// The controllers take what they have not discovered yet for absent.
    UnknownIsAbsent,
    /// A plan ends at its first failure.
    StopAtFailure,
    /// The controllers leave an object alone once it has a deletion timestamp.
    IgnoreDeleting,
}

/// Returns the names with which the log attributes writes to controllers.
pub fn controller_names() -> impl Iterator<Item = &'static str> {
    planners::CONTROLLERS.iter().map(|(name, ..)| *name)
}

/// Runs one seed and returns the log of all writes and faults.
///
/// # Errors
/// The broken invariant, after the log up to it.
pub fn run(seed: u64, sabotage: Option<Sabotage>) -> Result<String, Violation> {
    let mut api = Api::default();
    let scene = (seed as usize % SCENE_COUNT).checked_sub(1).map(|position| SCENES[position]);
    match simulate(&mut api, scene, &mut Rng::new(seed), sabotage) {
        Ok(()) => Ok(api.trace),
        Err(violation) => Err(Violation(format!("{}seed {seed}: {violation}", api.trace))),
    }
}

/// Without a `scene`, plays that of rollouts.
fn simulate(api: &mut Api, scene: Option<Scene>, rng: &mut Rng, sabotage: Option<Sabotage>) -> Result<(), String> {
    api.now = Timestamp::UNIX_EPOCH + SignedDuration::from_hours(500_000);
    users::start_nodes(api);
    match scene {
        Some(scene) => users::apply_all(api, scene, rng),
        None => users::set_up(api),
    }
    let mut controllers = Controllers::start(rng, sabotage);
    let mut scheduler = Scheduler::start(api, rng, sabotage);
    if scene.is_none() {
        converge(api, &mut controllers, &mut scheduler, false)?;
    }

    for _ in 0..FAULTY_STEPS {
        api.pass(SignedDuration::from_millis(50));
        match rng.below(100) {
            0 => {
                api.note("the controllers crash");
                controllers = Controllers::start(rng, sabotage);
            }
            1 => {
                api.note("the scheduler crashes");
                scheduler = Scheduler::start(api, rng, sabotage);
            }
            2 => {
                let jump = SignedDuration::from_secs(rng.below(1800) as i64 - 600);
                api.note(&format!("the clock jumps by {jump}"));
                api.now += jump;
            }
            3..=9 => match scene {
                Some(scene) => users::play(api, scene, rng),
                None => users::act(api, rng),
            },
            10 => faults::change_admission(api, rng),
            11..=13 => faults::toggle_finalizer(api, rng),
            14..=21 => users::run_kubelets(api, Some(rng)),
            22..=41 => controllers.deliver(api, rng),
            42..=49 => scheduler.deliver(api, rng),
            50..=63 => scheduler.step(api, rng)?,
            _ => controllers.step(api, rng)?,
        }
        if scene.is_none() {
            checks::always(api)?;
        }
    }

    api.note("only refusals and finalizers go on");
    converge(api, &mut controllers, &mut scheduler, true)?;

    api.note("the faults end");
    faults::end(api);
    users::start_nodes(api);
    if scene.is_none() {
        users::finish(api);
    }
    converge(api, &mut controllers, &mut scheduler, false)
}

fn converge(
    api: &mut Api,
    controllers: &mut Controllers,
    scheduler: &mut Scheduler,
    has_faults: bool,
) -> Result<(), String> {
    let mut unmet = String::new();
    for round in 0..ROUNDS_MAX {
        let revision = api.revision();
        api.pass(SignedDuration::from_secs(11 + round as i64));
        controllers.settle(api)?;
        scheduler.settle(api)?;
        users::run_kubelets(api, None);
        match rules::check(api, has_faults) {
            Ok(()) if api.revision() == revision => return Ok(()),
            Ok(()) => "the controllers keep writing".clone_into(&mut unmet),
            Err(reason) => unmet = reason,
        }
    }
    Err(format!("no convergence: {unmet}"))
}
