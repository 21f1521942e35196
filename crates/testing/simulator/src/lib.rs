//! A deterministic simulator of the control plane.
//!
//! [`run`] drives the real planners of the scheduler, Deployments, ReplicaSets, StatefulSets, PodDisruptionBudgets, quotas
//! and the garbage collector against a model of the API server. One seed decides what users do, the order of all writes,
//! and the faults: late and lost watch events, conflicts, a crash between any two writes, and clock jumps. Controllers
//! restart with cold caches, before discovery, and on a machine whose clock is off, as those of the nodes are. They
//! reconcile at random moments, so their event handlers are not under test.

mod api;
mod cache;
mod checks;
mod controllers;
pub mod generate;
mod scheduler;
mod users;

use coracle_plan_core::rng::Rng;
use jiff::{SignedDuration, Timestamp};

use api::Api;
use controllers::Controllers;
use scheduler::Scheduler;

/// A broken invariant, after the log of all writes and faults up to it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Violation(String);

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
}

/// Runs one seed and returns the log of all writes and faults.
///
/// # Errors
/// The broken invariant, after the log up to it.
pub fn run(seed: u64, sabotage: Option<Sabotage>) -> Result<String, Violation> {
    let mut api = Api::default();
    match simulate(&mut api, &mut Rng::new(seed), sabotage) {
        Ok(()) => Ok(api.trace),
        Err(violation) => Err(Violation(format!("{}seed {seed}: {violation}", api.trace))),
    }
}

fn simulate(api: &mut Api, rng: &mut Rng, sabotage: Option<Sabotage>) -> Result<(), String> {
    api.now = Timestamp::UNIX_EPOCH + SignedDuration::from_hours(500_000);
    users::set_up(api);
    let mut controllers = Controllers::start(rng, sabotage);
    let mut scheduler = Scheduler::start(api, rng, sabotage);
    converge(api, &mut controllers, &mut scheduler)?;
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
            3..=9 => users::act(api, rng),
            10..=21 => users::run_kubelets(api, || rng.below(3) == 0),
            22..=41 => controllers.deliver(api, rng),
            42..=49 => scheduler.deliver(api, rng),
            50..=63 => scheduler.step(api, rng)?,
            _ => controllers.step(api, rng)?,
        }
        checks::always(api)?;
    }
    api.note("the faults end");
    users::finish(api);
    converge(api, &mut controllers, &mut scheduler)
}

fn converge(api: &mut Api, controllers: &mut Controllers, scheduler: &mut Scheduler) -> Result<(), String> {
    let mut unmet = String::new();
    for round in 0..ROUNDS_MAX {
        let revision = api.revision();
        api.pass(SignedDuration::from_secs(11 + round as i64));
        controllers.settle(api)?;
        scheduler.settle(api)?;
        users::run_kubelets(api, || true);
        match checks::converged(api) {
            Ok(()) if api.revision() == revision => return Ok(()),
            Ok(()) => "the controllers keep writing".clone_into(&mut unmet),
            Err(reason) => unmet = reason,
        }
    }
    Err(format!("no convergence: {unmet}"))
}
