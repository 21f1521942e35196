//! Runs a judge: a test that generates its cases from seeds, and checks them by rules or against another program.

use std::hash::{BuildHasher as _, RandomState};
use std::ops::Range;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::dist::{builder, workspace};

/// The arguments of `cargo xtask judge`.
#[derive(clap::Args)]
pub struct Options {
    /// The judge to run. Without it, the judges are listed.
    name: Option<String>,
    /// A seed such as 17, a range without its end such as 0..20, `fresh` for one random seed, or stories such as
    /// job-17,job-18. Without it, the judge takes its usual cases.
    seeds: Option<String>,
}

/// Lists the judges, or replaces this process with the test of one.
pub fn run(options: &Options) -> Result<()> {
    let Some(name) = &options.name else {
        println!("{:<21}{:<12}{:<13}WHAT IT CHECKS", "NAME", "NEEDS ROOT", "RANGE COUNTS");
        for Judge { name, runner, input, about, .. } in JUDGES {
            println!(
                "{name:<21}{:<12}{:<13}{about}",
                if *runner == Runner::Cargo { "no" } else { "yes" },
                input.unit()
            );
        }
        return Ok(());
    };

    let judge = JUDGES.iter().find(|judge| judge.name == name);
    let judge = judge.with_context(|| format!("there is no judge {name:?}: `cargo xtask judge` lists them"))?;
    let mut command = judge.command();
    if let Some(seeds) = &options.seeds {
        let seeds = if seeds == "fresh" { (RandomState::new().hash_one(()) >> 32).to_string() } else { seeds.clone() };
        command.envs(judge.input.variables(&seeds)?);
        println!("Running `cargo xtask judge {name} {seeds}`.");
    }
    Err(command.exec()).context("start the test")
}

struct Judge {
    name: &'static str,
    about: &'static str,
    /// The source of its tests, below `crates`.
    file: &'static str,
    /// Selects its tests by their names.
    filter: &'static str,
    runner: Runner,
    input: Input,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Runner {
    /// `cargo test` in the crate.
    Cargo,
    /// `scripts/test-host`.
    Host,
    /// `scripts/test-slow`, for a test that is marked `#[ignore]`.
    Slow,
}

/// How a test takes its seeds.
#[derive(Clone, Copy)]
enum Input {
    /// A range, in `CORACLE_SEEDS`.
    Seeds,
    /// The first seed, and a number of cases in `variable`.
    Count { variable: &'static str, unit: &'static str },
    /// Like `Count`, or the names of stories.
    Stories,
    /// One seed for the whole run, in this variable.
    One(&'static str),
}

/// The gate sets this too.
const SEED: &str = "CORACLE_TEST_SEED";
const STORIES: &str = "CORACLE_STORIES";

impl Judge {
    fn command(&self) -> Command {
        let root = workspace();
        let mut command = match self.runner {
            Runner::Host => builder(root.join("scripts/test-host")),
            Runner::Slow => builder(root.join("scripts/test-slow")),
            Runner::Cargo => {
                let mut cargo = builder("cargo");
                let dir = self.file.split('/').take(2).collect::<Vec<_>>().join("/");
                let target = if self.file.contains("/tests/it/") { "--test=it" } else { "--lib" };
                cargo.current_dir(root.join("crates").join(dir)).args(["test", target]);
                cargo
            }
        };
        command.arg(self.filter);
        command
    }
}

impl Input {
    fn unit(self) -> &'static str {
        match self {
            Self::Seeds => "seeds",
            Self::Count { unit, .. } => unit,
            Self::Stories => "stories",
            Self::One(_) => "-",
        }
    }

    fn variables(self, seeds: &str) -> Result<Vec<(&'static str, String)>> {
        if matches!(self, Self::Stories) && seeds.starts_with(char::is_alphabetic) {
            return Ok(vec![(STORIES, seeds.to_owned())]);
        }

        let Range { start, end } = parse_range(seeds).with_context(|| {
            format!("{seeds:?} is neither a seed such as 17, nor a range with at least one seed such as 0..20")
        })?;
        let counted = |variable| vec![(SEED, start.to_string()), (variable, (end - start).to_string())];
        Ok(match self {
            Self::Seeds => vec![("CORACLE_SEEDS", format!("{start}..{end}"))],
            Self::Count { variable, .. } => counted(variable),
            Self::Stories => counted(STORIES),
            Self::One(variable) => {
                ensure!(end - start == 1, "this judge takes one seed, not a range");
                vec![(variable, start.to_string())]
            }
        })
    }
}

fn parse_range(text: &str) -> Option<Range<u64>> {
    let range = match text.split_once("..") {
        Some((start, end)) => start.parse().ok()?..end.parse().ok()?,
        None => text.parse().ok()?..text.parse::<u64>().ok()?.checked_add(1)?,
    };
    (!range.is_empty()).then_some(range)
}

#[rustfmt::skip]
const JUDGES: &[Judge] = &[
    Judge {
        name: "api", about: "Writes have the same results as with kube-apiserver 1.34, also under admission policies",
        file: "coracle/tests/host/upstream/mod.rs", filter: "fresh_writes_have",
        runner: Runner::Slow, input: Input::Count { variable: "CORACLE_ORACLE_REQUESTS", unit: "requests" },
    },
    Judge {
        name: "builds", about: "Sequences of edits and builds give the same images as with dockerd",
        file: "coracle/tests/host/docker_api/mod.rs", filter: "builds_the_images",
        runner: Runner::Host, input: Input::Seeds,
    },
    Judge {
        name: "cgroups", about: "Pods get upstream's cgroups and CPU shares, on an emulated Debian 13 worker",
        file: "coracle/tests/host/guest/cgroups/mod.rs", filter: "pods_get_the_cgroups",
        runner: Runner::Slow, input: Input::One(SEED),
    },
    Judge {
        name: "controllers", about: "The controllers and the scheduler act as upstream's do",
        file: "coracle/tests/host/upstream/mod.rs", filter: "controllers_end_fresh",
        runner: Runner::Slow, input: Input::Stories,
    },
    Judge {
        name: "data-loss", about: "Destructive commands in a random order lose no data",
        file: "coracle/tests/host/data_loss/mod.rs", filter: "data_loss::",
        runner: Runner::Host, input: Input::Seeds,
    },
    Judge {
        name: "data-loss-slow", about: "The same for upgrades, for accidents, and for all commands together",
        file: "coracle/tests/host/data_loss/mod.rs", filter: "data_loss::",
        runner: Runner::Slow, input: Input::Seeds,
    },
    Judge {
        name: "decoders", about: "Mutated input makes no decoder panic or hang",
        file: "testing/hostile/tests/it/main.rs", filter: "decoders_survive",
        runner: Runner::Cargo, input: Input::Count { variable: "HOSTILE_INPUTS", unit: "seeds" },
    },
    Judge {
        name: "dns", about: "Names resolve as with CoreDNS",
        file: "coracle/tests/host/upstream/mod.rs", filter: "fresh_names_resolve",
        runner: Runner::Slow, input: Input::Stories,
    },
    Judge {
        name: "etcd-faults", about: "Several API servers keep their guarantees while they and etcd fail",
        file: "control-plane/apiserver/tests/host/ha/faults.rs", filter: "under_many_faults",
        runner: Runner::Slow, input: Input::One("CORACLE_FAULT_SEED"),
    },
    Judge {
        name: "growth", about: "The cost of an object grows linearly, for a sample of pairs of its fields",
        file: "testing/growth/tests/it/main.rs", filter: "a_sample_of_pairs",
        runner: Runner::Cargo, input: Input::One("GROWTH_SEED"),
    },
    Judge {
        name: "kubelet", about: "Pods keep running and keep their results while a simulated kubelet is killed",
        file: "node/kubelet/tests/it/simulation.rs", filter: "pods_keep_running",
        runner: Runner::Cargo, input: Input::Seeds,
    },
    Judge {
        name: "laptops", about: "Generated host networks stay as closed as under dockerd",
        file: "coracle/tests/host/networks/sites.rs", filter: "generated_laptops",
        runner: Runner::Slow, input: Input::Seeds,
    },
    Judge {
        name: "pods", about: "Pods behave as under upstream's kubelet",
        file: "coracle/tests/host/upstream/mod.rs", filter: "pods_end_fresh",
        runner: Runner::Slow, input: Input::Stories,
    },
    Judge {
        name: "real-sites", about: "Generated host networks carry real traffic, in network namespaces",
        file: "coracle/tests/host/networks/sites.rs", filter: "a_few_generated_sites",
        runner: Runner::Host, input: Input::Seeds,
    },
    Judge {
        name: "restore-plans", about: "The planner of restores deletes no data",
        file: "lifecycle/plan-restore/src/tests.rs", filter: "obeys_the_rules",
        runner: Runner::Cargo, input: Input::Seeds,
    },
    Judge {
        name: "restores", about: "Every form of restore brings a generated installation back",
        file: "coracle/tests/host/backup/round_trip.rs", filter: "every_form_of_restore",
        runner: Runner::Slow, input: Input::Seeds,
    },
    Judge {
        name: "rollbacks", about: "A restore takes back an application's upgrade and its uninstallation",
        file: "coracle/tests/host/backup/round_trip.rs", filter: "an_upgrade_and_an_uninstallation",
        runner: Runner::Host, input: Input::Seeds,
    },
    Judge {
        name: "scheduler", about: "Pods are placed as by kube-scheduler",
        file: "coracle/tests/host/scheduler/upstream.rs", filter: "kube_scheduler_on_more",
        runner: Runner::Slow, input: Input::One(SEED),
    },
    Judge {
        name: "scheduler-reference", about: "The scheduler's incremental decisions match a plain recount",
        file: "control-plane/plan-scheduler/tests/it/reference.rs", filter: "the_reference_on_more",
        runner: Runner::Slow, input: Input::One(SEED),
    },
    Judge {
        name: "services", about: "Services answer as with kube-proxy",
        file: "coracle/tests/host/upstream/mod.rs", filter: "services_answer_fresh",
        runner: Runner::Slow, input: Input::Stories,
    },
    Judge {
        name: "simulator", about: "The planners of the control plane keep their invariants and converge",
        file: "testing/simulator/tests/it/main.rs", filter: "invariants_hold",
        runner: Runner::Cargo, input: Input::Seeds,
    },
    Judge {
        name: "sites", about: "The planner of host networks keeps its rules",
        file: "testing/sites/tests/it/main.rs", filter: "the_planner_keeps",
        runner: Runner::Cargo, input: Input::Seeds,
    },
    Judge {
        name: "status", about: "After a random fault, `coracle status` agrees with a canary workload",
        file: "coracle/tests/host/health/mod.rs", filter: "after_a_few_faults",
        runner: Runner::Host, input: Input::Seeds,
    },
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_judge_has_a_test_that_its_runner_finds() {
        for Judge { name, file, filter, runner, .. } in JUDGES {
            let source = std::fs::read_to_string(workspace().join("crates").join(file)).expect(file);
            let module = file.trim_end_matches(".rs").trim_end_matches("/mod").replace('/', "::");
            let is_selected = |test: &str| {
                let (attributes, rest) = test.split_once("fn ").expect("a function");
                let function = rest.split_once('(').expect("its parameters").0;
                format!("{module}::{function}").contains(filter)
                    && attributes.contains("#[ignore") == (*runner == Runner::Slow)
            };
            assert!(source.split("#[test]").skip(1).any(is_selected), "{name}: {file} has no test {filter}");
            assert!(*runner == Runner::Slow || file.contains("/tests/host/") == (*runner == Runner::Host), "{name}");
        }
    }

    #[test]
    fn seeds_become_the_variables_of_the_test() {
        for (input, seeds, expected) in [
            (Input::Seeds, "17", Some("CORACLE_SEEDS=17..18")),
            (Input::Seeds, "0..20", Some("CORACLE_SEEDS=0..20")),
            (Input::Seeds, "5..5", None),
            (Input::Seeds, "job-17", None),
            (Input::Stories, "job-17,job-18", Some("CORACLE_STORIES=job-17,job-18")),
            (Input::Stories, "100..600", Some("CORACLE_TEST_SEED=100 CORACLE_STORIES=500")),
            (Input::One(SEED), "3", Some("CORACLE_TEST_SEED=3")),
            (Input::One(SEED), "3..5", None),
        ] {
            let variables = input.variables(seeds).ok();
            let words = variables.map(|all| Vec::from_iter(all.iter().map(|(name, value)| format!("{name}={value}"))));
            assert_eq!(words.map(|words| words.join(" ")).as_deref(), expected, "{seeds}");
        }
    }
}
