//! Tells the pods that a restore has removed from the API from those that were deleted by force.
//!
//! Both vanish without a grace period. So a restore records on each Node when it ran, and which pods it has left there.

use coracle_well_known::names::RESTORED_PODS;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use serde::Deserialize;

/// The record of the latest restore.
#[derive(Deserialize)]
pub(super) struct Restored {
    time: Timestamp,
    /// The beginnings of the UIDs.
    pods: Vec<String>,
}

impl Restored {
    pub fn of(node: &Node) -> Option<Self> {
        coracle_json::from_str(node.metadata.annotations.as_ref()?.get(RESTORED_PODS)?).ok()
    }

    /// Returns whether a pod existed before the restore, and not after it.
    pub fn has_dropped(&self, uid: &str, created: Timestamp) -> bool {
        created <= self.time && !self.pods.iter().any(|start| uid.starts_with(start))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_earlier_pod_that_is_not_listed_was_dropped() {
        let record: Restored =
            coracle_json::from_str(r#"{"time":"2027-01-01T00:00:00Z","pods":["0123abcd"]}"#).expect("a record");

        assert!(record.has_dropped("4567abcd-0", Timestamp::UNIX_EPOCH));
        assert!(!record.has_dropped("0123abcd-0", Timestamp::UNIX_EPOCH));
        assert!(!record.has_dropped("4567abcd-0", Timestamp::MAX));
    }
}
