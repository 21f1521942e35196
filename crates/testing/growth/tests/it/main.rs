//! Grows pairs of lists, maps, texts and counts in each namespaced kind, and takes the objects through admission and
//! the planners. Ten times the input may cost fifteen times as much, unless the excess is charged to the budget.
//!
//! `cargo test -p coracle-growth -- --ignored --nocapture` tries all pairs. These variables change a run:
//!
//! | Variable | Meaning |
//! | --- | --- |
//! | `GROWTH_SEED`, `GROWTH_PAIRS` | The seed of the sample, and its valid pairs for each kind |
//! | `GROWTH_KIND` | Only this kind |
//! | `GROWTH_SIZE` | The items of a list in the small object |
//! | `GROWTH_WRITTEN=true` | Of all pairs, only those of parts that `seeds.yaml` has |

#![allow(clippy::print_stdout, clippy::print_stderr)]

mod footprint;
mod limits;
mod products;
mod restores;

use coracle_growth::generate::{self, Part, Seed};
use coracle_growth::measure::{Costs, SCALE};
use coracle_growth::{planners, process};
use coracle_plan_core::rng::Rng;

/// How many pairs the sample may draw for each valid one that it needs.
const DRAWS_PER_PAIR_MAX: usize = 40;

/// Pairs whose product was once unbounded.
const KNOWN_PAIRS: [(&str, &str, &str); 16] = [
    ("Pod", "spec.containers.0.env.0.value", "spec.containers.0.args"),
    ("Pod", "spec.initContainers", "spec.initContainers.0.resources.limits"),
    ("Pod", "spec.topologySpreadConstraints", "spec.tolerations"),
    ("Pod", "spec.containers.0.resources.limits", "spec.tolerations"),
    ("ResourceQuota", "spec.hard", "spec.scopes"),
    ("HorizontalPodAutoscaler", "spec.metrics", "metadata.annotations"),
    ("ReplicaSet", "spec.replicas", "spec.template.spec.containers.0.env"),
    ("StatefulSet", "spec.replicas", "spec.volumeClaimTemplates"),
    ("Job", "spec.parallelism", "spec.template.spec.containers.0.env"),
    ("Service", "spec.ports", "spec.externalIPs"),
    ("Endpoints", "subsets.0.addresses", "subsets.0.ports"),
    ("NetworkPolicy", "spec.ingress", "spec.ingress.0.from.0.ipBlock.except"),
    ("Ingress", "spec.rules", "spec.tls"),
    ("Ingress", "spec.rules", "metadata.annotations.coracle.local/share-with"),
    ("Ingress", "spec.rules.0.http.paths", "metadata.annotations.nginx.ingress.kubernetes.io/rewrite-target"),
    ("HTTPRoute", "spec.parentRefs", "spec.hostnames.0"),
];

fn setting<T: std::str::FromStr>(name: &str, default: T) -> T {
    std::env::var(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is invalid")))
}

fn chosen_seeds() -> Vec<Seed> {
    let kind = setting("GROWTH_KIND", String::new());
    generate::seeds().into_iter().filter(|seed| kind.is_empty() || seed.gvk.kind == kind).collect()
}

/// Collects the problems of a run.
#[derive(Default)]
struct Judge {
    compares_time: bool,
    tried: usize,
    problems: Vec<String>,
}

impl Judge {
    /// Grows the parts together. Returns whether the large object is valid and has no problem.
    fn check(&mut self, seed: &Seed, parts: &[&Part]) -> bool {
        let size = setting("GROWTH_SIZE", 25);
        let small = process(seed, parts, size);
        let large = process(seed, parts, size * SCALE as usize);
        let mut problems = small.problems(&large, self.compares_time);
        if self.compares_time && !problems.is_empty() {
            // Other processes can disturb one measurement.
            problems = small.problems(&process(seed, parts, size * SCALE as usize), true);
        }

        self.tried += 1;
        if !problems.is_empty() {
            let names = Vec::from_iter(parts.iter().map(|part| part.name())).join(" with ");
            let line = format!("{} {names}: {}", seed.gvk.kind, problems.join("; "));
            println!("{line}");
            self.problems.push(line);
        }
        problems.is_empty() && large.rejection.is_none()
    }

    fn finish(self) {
        assert!(self.tried > 0, "nothing was tried");
        assert!(self.problems.is_empty(), "{} of {} grow too fast, as printed above", self.problems.len(), self.tried);
    }
}

#[test]
fn the_seeds_are_valid_and_reach_every_planner() {
    let mut rejected = Vec::new();
    let mut reached = Vec::new();
    for seed in generate::seeds() {
        let costs = process(&seed, &[], 1);
        rejected.extend(costs.rejection.map(|why| (seed.gvk.kind, why)));
        reached.extend(costs.reached);
    }

    assert_eq!(rejected, []);
    planners::assert_all_reached(&reached);
}

#[test]
fn known_pairs_are_linear_or_charged() {
    let seeds = generate::seeds();
    for (kind, one, other) in KNOWN_PAIRS {
        let seed = seeds.iter().find(|seed| seed.gvk.kind == kind).expect("a seed");
        let parts = seed.parts();
        let pair = [one, other].map(|name| parts.iter().find(|part| part.name() == name).expect(name));
        assert!(Judge::default().check(seed, &pair), "{kind} {one} with {other} is invalid or grows too fast");
    }
}

#[test]
fn a_sample_of_pairs_is_linear_or_charged() {
    let mut judge = Judge::default();
    for seed in chosen_seeds() {
        let mut rng = Rng::new(setting("GROWTH_SEED", 1));
        let parts = seed.parts();
        // Most parts are names, which validation keeps short. So one of each pair is a list.
        let lists = Vec::from_iter(parts.iter().filter(|part| part.has_items && (part.is_written || !seed.is_written)));

        // A rejected object is judged too, but reaches no planner and so does not count.
        let wanted = setting("GROWTH_PAIRS", 2);
        let pairs = std::iter::repeat_with(|| [lists[rng.below(lists.len())], &parts[rng.below(parts.len())]]);
        let passed =
            pairs.take(wanted * DRAWS_PER_PAIR_MAX).filter(|pair| judge.check(&seed, pair)).take(wanted).count();
        assert_eq!(passed, wanted, "the other pairs of {} are invalid or grow too fast", seed.gvk.kind);
    }
    judge.finish();
}

#[test]
#[ignore = "it takes long, and compares processor time"]
fn all_pairs_are_linear_or_charged() {
    let mut judge = Judge { compares_time: true, ..Judge::default() };
    let only_written = setting("GROWTH_WRITTEN", false);
    for seed in chosen_seeds() {
        // A text or a number that is invalid alone is so in every pair. A list may need another to grow with it.
        let mut parts = seed.parts();
        parts.retain(|part| part.is_written || !only_written);
        parts.retain(|part| judge.check(&seed, &[part]) || (part.has_items && part.is_written));

        for (position, one) in parts.iter().enumerate() {
            for other in &parts[..position] {
                judge.check(&seed, &[one, other]);
            }
        }
        println!("done: {}, {} parts, {} tried so far", seed.gvk.kind, parts.len(), judge.tried);
    }
    judge.finish();
}

#[test]
fn a_product_is_a_problem_unless_the_budget_pays_for_it() {
    let problems = |work: fn(usize) -> Vec<u8>| {
        let [small, large] = [100, 1000].map(|size| {
            let mut costs = Costs::default();
            costs.stage("it", || work(size));
            costs
        });
        small.problems(&large, false)
    };
    assert!(problems(|size| vec![0; size * 1000]).is_empty());
    assert_eq!(problems(|size| vec![0; size * size]), ["it takes 10000, then 1000000 bytes"]);
    assert!(
        problems(|size| {
            coracle_budget::produce(size * size);
            vec![0; size * size]
        })
        .is_empty()
    );
}
