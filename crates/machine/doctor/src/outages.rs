//! Each check must have a test that expects a complaint from it.

use crate::{Check, Severity};

/// These have the expected output of checks on broken hosts.
const TESTS: [&str; 10] = [
    include_str!("cgroups.rs"),
    include_str!("clock.rs"),
    include_str!("data_dir.rs"),
    include_str!("features.rs"),
    include_str!("gpus.rs"),
    include_str!("kernel.rs"),
    include_str!("ports.rs"),
    include_str!("sysctls.rs"),
    include_str!("../../../coracle/tests/host/examples/late-network.sh"),
    include_str!("../../../coracle/tests/host/laptop/outages.sh"),
];

#[test]
fn a_test_sees_each_check_complain() {
    for check in Check::ALL {
        let lines = [Severity::Note, Severity::Warning, Severity::Error].map(|it| check.finding(it, "").to_string());
        let is_expected = |line: &String| TESTS.iter().any(|test| test.contains(line.trim_end()));
        assert!(lines.iter().any(is_expected), "{} has no outage", check.name());
    }
}
