//! Compares a worker on Debian 13 with upstream's kubelet and containerd, which run beside it with the driver systemd.
//!
//! The same pods must have the same cgroups on both, after each step, and busy pods must get the CPU that they request.
//! `differences.txt` has the exceptions. `cargo xtask judge cgroups SEED` replays the pods of a run.

mod nodes;
mod pods;
mod record;

use std::hash::{BuildHasher as _, RandomState};

use anyhow::{Context as _, Result, ensure};
use coracle_json::{Value, json};
use coracle_plan_core::rng::Rng;

use self::nodes::{Nodes, SIDES};
use super::TIMEOUT;
use crate::upstream::views::Differences;

const ROUNDS: usize = 3;
/// The pods that keep the CPU busy, and their requests in millicores.
const BUSY: [(&str, u32); 5] = [("large", 700), ("small1", 50), ("small2", 50), ("small3", 50), ("small4", 50)];
/// In percent of the pods' CPU time.
const SHARE_ERROR_MAX: f64 = 4.0;

#[test]
#[ignore = "slow: emulates a whole machine"]
fn pods_get_the_cgroups_and_the_cpu_that_upstream_gives_them() -> Result<()> {
    let seed = match std::env::var("CORACLE_TEST_SEED") {
        Ok(text) => text.parse()?,
        Err(_) => RandomState::new().hash_one(()) >> 32,
    };
    println!("replay it with `cargo xtask judge cgroups {seed}`");

    let mut judge = Judge { nodes: Nodes::start()?, list: Differences::parse(include_str!("differences.txt"), "v2") };
    judge.run(&mut Rng::new(seed)).inspect_err(|_| judge.nodes.print_state())
}

struct Judge {
    nodes: Nodes,
    list: Differences,
}

impl Judge {
    fn run(&mut self, rng: &mut Rng) -> Result<()> {
        self.busy_pods_share_the_cpu()?;
        self.start(&pods::examples())?;
        // This resize does not fit. The next pod makes upstream's kubelet weight the QoS classes at once.
        self.nodes.resize("small", &json!({"requests": {"cpu": "750m"}}))?;
        self.start(&[("besteffort".to_owned(), pods::best_effort())])?;
        self.nodes.delete_pods()?;
        for round in 0..ROUNDS {
            self.pods_start_resize_and_outlive_the_kubelet(rng, round)?;
        }
        self.compare("all pods are deleted")?;

        let outdated = self.list.outdated();
        ensure!(outdated.is_empty(), "no longer a difference: {outdated:#?}");
        Ok(())
    }

    fn busy_pods_share_the_cpu(&mut self) -> Result<()> {
        self.start(&BUSY.map(|(name, millicores)| (name.to_owned(), pods::busy(millicores))))?;
        self.compare("busy pods have started")?;

        for side in SIDES {
            self.check_shares(side)?;
        }
        self.nodes.delete_pods()
    }

    fn check_shares(&self, side: &str) -> Result<()> {
        let containers = BUSY.iter().map(|(name, _)| self.nodes.cgroup_of(side, &format!("{name}/main")));
        let containers = containers.collect::<Result<Vec<_>>>()?.join(" ");
        let output = self.nodes.run(&format!("set -- {containers}\n{}", include_str!("busy.sh")))?;
        let used = output.lines().map(str::parse).collect::<Result<Vec<f64>, _>>().with_context(|| output.clone())?;
        ensure!(used.len() == BUSY.len(), "{output}");

        let requested: u32 = BUSY.iter().map(|(_, millicores)| millicores).sum();
        for ((name, millicores), time) in BUSY.iter().zip(&used) {
            let share = 100.0 * time / used.iter().sum::<f64>();
            let right = 100.0 * f64::from(*millicores) / f64::from(requested);
            println!("{side}: {name} requests {right:.1} % of the pods' CPU, and gets {share:.1} %");
            ensure!((share - right).abs() <= SHARE_ERROR_MAX, "{side}: {name} does not get its share");
        }
        Ok(())
    }

    fn pods_start_resize_and_outlive_the_kubelet(&mut self, rng: &mut Rng, round: usize) -> Result<()> {
        let pods = pods::generate(rng, round);
        self.start(&pods)?;

        for (name, spec) in &pods {
            if let Some(resources) = pods::resized(rng, spec) {
                self.nodes.resize(name, &resources)?;
            }
        }
        self.compare("the pods are resized")?;

        // A reload makes systemd write the settings of its cgroups again.
        self.nodes.restart_kubelets()?;
        self.nodes.run("systemctl daemon-reload")?;
        self.compare("the kubelets have restarted, and systemd has reloaded")?;
        self.nodes.delete_pods()
    }

    fn start(&mut self, pods: &[(String, Value)]) -> Result<()> {
        for (name, spec) in pods {
            println!("create {name} {spec}");
            self.nodes.create(name, spec);
        }
        self.compare("the pods run")
    }

    /// Waits until both sides are alike. Upstream's kubelet updates the cgroups of QoS classes only once a minute.
    fn compare(&mut self, step: &str) -> Result<()> {
        self.nodes.wait_until_at_rest()?;
        coracle_testkit::try_wait_for(&format!("equal cgroups after: {step}"), TIMEOUT / 3, || {
            let found = self.differences()?;
            ensure!(found.is_empty(), "upstream (-) and Coracle (+) differ:\n{}", found.join("\n"));
            Ok(())
        })?;
        println!("alike: {step}");
        Ok(())
    }

    fn differences(&mut self) -> Result<Vec<String>> {
        let [theirs, ours] = SIDES.map(|side| self.nodes.record(side));
        Ok(self.list.unlisted(&theirs?, &ours?))
    }
}
