//! Keeps why and how a pod has ended on disk, until the API server has its final status.
//!
//! The API server may be unreachable, or refuse the status, while the pod's containers are removed and the kubelet
//! restarts. The runtime does not know either that a container which exited with 0 was evicted.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::PathBuf;

use coracle_plan_pods::Ended;
use coracle_tasks::warn_limited;
use k8s_openapi::api::core::v1::PodStatus;
use serde::{Deserialize, Serialize};

use crate::context::{Context, blocking};
use crate::error::IoContext as _;
use crate::{Error, Result};

/// In the kubelet's root. It has one file for each pod, named by its UID.
const DIR: &str = "results.v1";

/// What is saved of a pod's end.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Saved {
    /// Why the kubelet ends the pod. It is saved before the first container is stopped.
    #[serde(with = "cause")]
    pub(crate) cause: Option<Ended>,
    /// The final status.
    pub(crate) status: Option<PodStatus>,
}

impl Saved {
    /// Returns how many of the two parts it has. Neither changes once it is known.
    pub(crate) fn parts(&self) -> usize {
        usize::from(self.cause.is_some()) + usize::from(self.status.is_some())
    }
}

/// Replaces a pod's file. It is not synced, as the runtime's record of an exit is not. Returns whether that succeeded.
pub(crate) async fn save(ctx: &Context, uid: &str, saved: Saved) -> bool {
    let dir = dir(ctx);
    let file = dir.join(uid);
    let write = move || -> Result<()> {
        let text = coracle_json::to_vec(&saved).map_err(|error| Error::message(error.to_string()))?;
        std::fs::create_dir_all(&dir).context(|| format!("create {}", dir.display()))?;
        Ok(coracle_host::fs::replace(&file, &text, false)?)
    };
    blocking(write)
        .await
        .inspect_err(|error| warn_limited!(%error, object = uid, "failed to save the result of a pod"))
        .is_ok()
}

pub(crate) async fn remove(ctx: &Context, uid: &str) {
    let file = dir(ctx).join(uid);
    if let Err(error) = blocking(move || std::fs::remove_file(file)).await
        && error.kind() != ErrorKind::NotFound
    {
        warn_limited!(%error, object = uid, "failed to remove the result of a pod");
    }
}

/// Returns what is saved of the pods with these UIDs, which are all that the node has, and removes the other files.
pub(crate) async fn load(ctx: &Context, uids: BTreeSet<String>) -> BTreeMap<String, Saved> {
    let dir = dir(ctx);
    blocking(move || {
        let mut all = BTreeMap::new();
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            let uid = entry.file_name().to_string_lossy().into_owned();
            if !uids.contains(&uid) {
                // The next start tries again.
                let _ = std::fs::remove_file(entry.path());
                continue;
            }

            // A power failure may have damaged it.
            let saved = std::fs::read(entry.path()).ok().and_then(|text| coracle_json::from_slice(&text).ok());
            all.extend(saved.map(|saved| (uid, saved)));
        }
        all
    })
    .await
}

fn dir(ctx: &Context) -> PathBuf {
    ctx.config.root_dir.join(DIR)
}

/// The stored form of [`Ended`].
mod cause {
    use coracle_plan_pods::Ended;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Cause {
        reason: String,
        message: String,
        grace_seconds: Option<i64>,
        disrupted: bool,
    }

    pub(super) fn serialize<S: Serializer>(cause: &Option<Ended>, serializer: S) -> Result<S::Ok, S::Error> {
        let convert =
            |Ended { reason, message, grace_seconds, disrupted }| Cause { reason, message, grace_seconds, disrupted };
        cause.clone().map(convert).serialize(serializer)
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(deserializer: D) -> Result<Option<Ended>, D::Error> {
        let convert =
            |Cause { reason, message, grace_seconds, disrupted }| Ended { reason, message, grace_seconds, disrupted };
        Ok(Option::deserialize(deserializer)?.map(convert))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_round_trips() {
        let text = r#"{"cause":{"reason":"Evicted","message":"m","graceSeconds":2,"disrupted":true},"status":{"phase":"Failed"}}"#;
        let saved: Saved = coracle_json::from_str(text).expect("a result");
        assert_eq!(coracle_json::to_string(&saved).expect("JSON"), text);
    }
}
