//! The list that selects upstream's tests beyond conformance, and names those that are expected to fail.

use std::collections::BTreeMap;
use std::sync::LazyLock;

/// The repository's list.
pub static FURTHER: LazyLock<List> = LazyLock::new(|| {
    toml::from_str(include_str!("../../../docs/reference/further-tests.toml")).expect("further-tests.toml is valid")
});

/// The content of `further-tests.toml`.
#[derive(serde::Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct List {
    /// Parts of the names of the tests to run.
    pub include: Vec<String>,
    /// A test with the label of any other feature does not run.
    pub features: Vec<String>,
    /// Reasons, by a part of the names of tests.
    pub left_out: BTreeMap<String, String>,
    /// Reasons, by the full name of a test.
    pub expected_failures: BTreeMap<String, String>,
}

impl List {
    /// Returns whether a full run includes a test.
    pub fn includes(&self, test: &str) -> bool {
        let mut features = test.split("[Feature:").skip(1).filter_map(|rest| rest.split(']').next());
        self.include.iter().any(|part| test.contains(part))
            && features.all(|feature| self.features.iter().any(|allowed| allowed == feature))
            && !self.left_out.keys().any(|part| test.contains(part))
    }

    /// Returns the argument of Ginkgo's `--label-filter` that leaves out the other features.
    pub fn label_filter(&self) -> String {
        format!("Feature: isSubsetOf {{ {} }}", self.features.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_the_other_tests_of_its_groups() {
        assert!(FURTHER.includes("[sig-node] a [NodeConformance] [FeatureGate:B]"));
        assert!(FURTHER.includes("[sig-node] [DRA] kubelet [Feature:DynamicResourceAllocation] a"));
        let alpha = "[sig-node] [DRA] [Feature:DynamicResourceAllocation] a [Feature:OffByDefault]";
        for test in [alpha, "[sig-node] a [Conformance]", "[sig-apps] a [Feature:B]", "[sig-storage] a"] {
            assert!(!FURTHER.includes(test), "{test}");
        }
    }

    #[test]
    fn each_exception_has_a_reason_and_each_expected_failure_runs() {
        assert!(FURTHER.left_out.values().chain(FURTHER.expected_failures.values()).all(|reason| !reason.is_empty()));
        assert!(FURTHER.expected_failures.keys().all(|test| FURTHER.includes(test)));
    }
}
