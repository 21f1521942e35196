//! Runs seeds. `cargo xtask judge sites 17` replays one, and a range searches for more.

use coracle_sites::{Sabotage, Story, judge, seeds};

#[test]
fn the_planner_keeps_the_rules() {
    for seed in seeds(3000) {
        if let Err(violation) = judge(seed, None) {
            panic!("{violation}\nreplay it with `cargo xtask judge sites {seed}`");
        }
    }
}

#[test]
fn a_seed_replays() {
    assert_eq!(Story::generate(7), Story::generate(7));
    assert_ne!(Story::generate(7), Story::generate(8));
}

#[test]
fn planted_bugs_are_found() {
    for (sabotage, rule) in [
        (Sabotage::ReadOwnLinks, "changes although the host does not"),
        (Sabotage::IgnoreNameServers, "no longer reaches"),
        (Sabotage::ForgetChoices, "has left"),
        (Sabotage::IgnoreNoarp, "the cluster warns"),
    ] {
        let mut violations = (0..200).filter_map(|seed| judge(seed, Some(sabotage)).err());
        assert!(violations.any(|violation| violation.rule.contains(rule)), "{sabotage:?}");
    }
}
