//! Runs seeds. `cargo xtask judge simulator 17` replays one, and a range searches for more.

use coracle_simulator::{SCENE_COUNT, Sabotage, controller_names, run};

#[test]
fn invariants_hold_and_everything_converges() {
    let start: u64 = std::env::var("CORACLE_TEST_SEED").map_or(0, |seed| seed.parse().expect("a number"));
    let range = std::env::var("CORACLE_SEEDS").unwrap_or_else(|_| format!("{start}..{}", start + 200));
    let (first, end) = range.split_once("..").expect("CORACLE_SEEDS is FIRST..END");
    for seed in first.parse().expect("a number")..end.parse().expect("a number") {
        if let Err(report) = run(seed, None) {
            panic!("{report}\nreplay it with `cargo xtask judge simulator {seed}`");
        }
    }
}

#[test]
fn a_seed_replays() {
    assert_eq!(run(7, None), run(7, None));
    assert_ne!(run(7, None), run(8, None));
}

#[test]
fn a_planted_bug_is_found() {
    let report = (0..)
        .step_by(SCENE_COUNT)
        .take(50)
        .find_map(|seed| run(seed, Some(Sabotage::ForgetBindings)).err())
        .expect("a seed fails")
        .to_string();
    let last = report.lines().last().unwrap_or_default();
    assert!(last.contains("bound again") || last.contains("overcommitted"), "{report}");
}

#[test]
fn taking_the_unknown_for_absent_is_found() {
    let report = (0..)
        .step_by(SCENE_COUNT)
        .take(50)
        .find_map(|seed| run(seed, Some(Sabotage::UnknownIsAbsent)).err())
        .expect("a seed fails");
    assert!(report.to_string().ends_with("the quota has lost its usage"), "{report}");
}

#[test]
fn work_that_stops_for_a_refusal_or_a_finalizer_is_found() {
    for sabotage in [Sabotage::StopAtFailure, Sabotage::IgnoreDeleting] {
        let mut reports = (0..200).filter_map(|seed| run(seed, Some(sabotage)).err()).map(|report| report.to_string());
        assert!(
            reports.any(|report| report.contains("no convergence") && !report.contains("the faults end")),
            "{sabotage:?}"
        );
    }
}

#[test]
fn every_controller_gets_to_write() {
    let mut idle: Vec<&str> = controller_names().collect();
    for seed in 0..200 {
        let log = run(seed, None).unwrap_or_default();
        idle.retain(|name| !log.contains(&format!(" {name}: ")));
        if idle.is_empty() {
            return;
        }
    }
    panic!("these never write: {idle:?}");
}
