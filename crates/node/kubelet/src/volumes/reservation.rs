//! Counts the files of a volume for its namespace, from before they are built.

use std::sync::{Arc, Mutex};

use coracle_api_types::Object as _;
use coracle_plan_pods::content::{Contents, Part};
use coracle_tasks::locked;
use k8s_openapi::api::core::v1::Pod;

use crate::Result;

/// Room for the next content of a volume. When it is dropped, only what the volume keeps stays counted.
pub(super) struct Reservation {
    contents: Arc<Mutex<Contents>>,
    namespace: String,
    uid: String,
    part: Part,
    kept_bytes: usize,
    built_bytes: usize,
}

impl Reservation {
    pub(super) fn new(contents: &Arc<Mutex<Contents>>, pod: &Pod, volume: &str) -> Self {
        let part = Part::Volume(volume.to_owned());
        let kept_bytes = locked(contents).get(pod.namespace(), pod.uid(), &part);
        Self {
            contents: contents.clone(),
            namespace: pod.namespace().to_owned(),
            uid: pod.uid().to_owned(),
            part,
            kept_bytes,
            built_bytes: 0,
        }
    }

    /// Adds a file that is about to be built. The new content replaces the old, so a refresh needs no more room.
    pub(super) fn grow(&mut self, bytes: usize) -> Result<()> {
        self.built_bytes += bytes;
        self.set(self.built_bytes.max(self.kept_bytes))
    }

    /// Sets what the volume keeps in memory once it is written.
    pub(super) fn keep(&mut self, bytes: usize) -> Result<()> {
        self.set(bytes)?;
        self.kept_bytes = bytes;
        Ok(())
    }

    fn set(&self, bytes: usize) -> Result<()> {
        Ok(locked(&self.contents).set(&self.namespace, &self.uid, &self.part, bytes)?)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        // Only growth can fail.
        let _ = self.set(self.kept_bytes);
    }
}
