//! Measures the stages of an object, and compares two sizes of it.

use std::collections::BTreeMap;
use std::hint::black_box;

use coracle_budget::{Cost, Fault};
use nix::time::{ClockId, clock_gettime};

/// The large object is this many times the small one.
pub const SCALE: u64 = 10;
/// It may cost this many times as much.
const RATIO_MAX: u64 = 15;
/// Below the real limit, so that a stage that its budget ends takes little time.
const BUDGET: Cost = Cost { bytes: 8 << 20, ..Cost::OBJECT_MAX };

/// A quantity that is measured.
struct Unit {
    name: &'static str,
    /// A difference that means nothing, such as that of a few error messages.
    noise: u64,
    /// How much of it a step, or 64 bytes, of the budget pay for.
    per_charge: u64,
}

const UNITS: [Unit; 3] = [
    Unit { name: "bytes", noise: 256 << 10, per_charge: 2048 },
    Unit { name: "allocations", noise: 4000, per_charge: 16 },
    Unit { name: "nanoseconds", noise: 3_000_000, per_charge: 20_000 },
];

struct Measured {
    /// In the order of [`UNITS`].
    used: [u64; 3],
    charged: u64,
    fault: Option<Fault>,
}

/// The cost of each stage that an object has reached.
#[derive(Default)]
pub struct Costs {
    stages: BTreeMap<&'static str, Measured>,
    /// Why the API server would not store the object.
    pub rejection: Option<String>,
    /// The planners that have acted on the object.
    pub reached: Vec<&'static str>,
}

impl Costs {
    /// Runs a stage. Returns `None` if it panics or is over budget.
    pub fn stage<T>(&mut self, name: &'static str, work: impl FnOnce() -> T) -> Option<T> {
        let mut result = None;
        let before = coracle_budget::charged();
        let started = thread_nanoseconds();
        let memory = allocation_counter::measure(|| result = Some(black_box(coracle_budget::run(BUDGET, work))));

        let used = [memory.bytes_total, memory.count_total, thread_nanoseconds() - started];
        let Cost { bytes, steps } = coracle_budget::charged().minus(before);
        let result = result.expect("the stage has run");
        self.stages.insert(name, Measured { used, charged: steps + bytes / 64, fault: result.as_ref().err().cloned() });
        result.ok()
    }

    /// Runs a stage that is a planner. It counts as reached if its result shows that it `has_acted` on the object.
    pub fn planner<T>(&mut self, name: &'static str, work: impl FnOnce() -> T, has_acted: fn(&T) -> bool) -> Option<T> {
        let result = self.stage(name, work)?;
        self.reached.extend(has_acted(&result).then_some(name));
        Some(result)
    }

    /// Returns what a stage has charged, in steps.
    pub fn charged(&self, stage: &str) -> u64 {
        self.stages.get(stage).expect(stage).charged
    }

    /// Returns how many times as much CPU time each stage takes in `large`.
    pub fn time_ratios(&self, large: &Self) -> Vec<(&'static str, f64)> {
        let both = self.stages.iter().filter_map(|(name, small)| Some((*name, small, large.stages.get(name)?)));
        both.map(|(name, small, large)| (name, large.used[2] as f64 / small.used[2] as f64)).collect()
    }

    /// Describes the stages that panic, or that grow too fast from `self` to `large` without the budget paying for it.
    /// Time finds loops that neither allocate nor charge, but only the other units are the same in each run.
    pub fn problems(&self, large: &Self, compares_time: bool) -> Vec<String> {
        let mut problems = Vec::new();
        for (stage, large) in &large.stages {
            if let Some(Fault::Panic(message)) = &large.fault {
                problems.push(format!("{stage} panics: {message}"));
            }
            let Some(small) = self.stages.get(stage) else { continue };

            // Charges that are linear themselves excuse nothing.
            let excess = large.charged.saturating_sub(SCALE * small.charged);
            for (index, unit) in UNITS.iter().enumerate().take(if compares_time { 3 } else { 2 }) {
                if large.used[index] > RATIO_MAX * small.used[index] + unit.noise + excess * unit.per_charge {
                    problems
                        .push(format!("{stage} takes {}, then {} {}", small.used[index], large.used[index], unit.name));
                }
            }
        }
        problems
    }
}

fn thread_nanoseconds() -> u64 {
    // rustix would read the vDSO, which Valgrind unmaps.
    let time = clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).expect("the clock of a thread");
    time.tv_sec() as u64 * 1_000_000_000 + time.tv_nsec() as u64
}
