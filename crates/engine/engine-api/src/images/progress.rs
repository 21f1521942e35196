//! The progress messages of pulls and pushes.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use coracle_image::{Progress, Pulled, Reference, Transfer};
use coracle_json::{Value, json};
use coracle_tasks::locked;

use crate::http::Output;

/// The least time between two counts of one layer's bytes.
const COUNT_INTERVAL: Duration = Duration::from_millis(100);

/// The words for a layer that exists, is being transferred, and is done.
pub(crate) type Words = [&'static str; 3];
pub(crate) const PULL: Words = ["Already exists", "Downloading", "Pull complete"];
pub(super) const PUSH: Words = ["Layer already exists", "Pushing", "Pushed"];

/// Sends the state of each layer, after `first`. Until then the request can fail with a status code.
pub(crate) fn layers(output: Output, [exists, transferring, done]: Words, first: Option<Value>) -> Progress {
    let shared = Mutex::new((first, BTreeMap::new()));
    Progress::new(move |layer, state| {
        let (first, counted_at) = &mut *locked(&shared);
        first.take().inspect(|message| output.try_message(message));
        let (status, detail) = match state {
            Transfer::Bytes { .. }
                if counted_at.get(layer).is_some_and(|at: &Instant| at.elapsed() < COUNT_INTERVAL) =>
            {
                return;
            }
            Transfer::Bytes { done, total } => {
                counted_at.insert(layer.clone(), Instant::now());
                (transferring, json!({"current": done, "total": total}))
            }
            Transfer::Exists => (exists, json!({})),
            Transfer::Extracting => ("Extracting", json!({})),
            Transfer::Done => (done, json!({})),
        };
        output.try_message(&json!({"status": status, "progressDetail": detail, "id": format!("{:.12}", layer.hex())}));
    })
}

pub(crate) fn pulling(name: &Reference) -> Value {
    json!({"status": format!("Pulling from {}", name.repository), "id": name.target()})
}

pub(crate) fn pulled(name: &Reference, pulled: &Pulled) -> [Value; 2] {
    let status = if pulled.up_to_date { "Image is up to date" } else { "Downloaded newer image" };
    [format!("Digest: {}", pulled.digest), format!("Status: {status} for {}", name.familiar())]
        .map(|status| json!({"status": status}))
}
