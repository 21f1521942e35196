//! The [`PodTimes`] of a controller's objects.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use coracle_api_meta::ObjectKey;
use coracle_driver::Request;
use coracle_plan_controllers::pod_times::{PodTimes, Since};
use k8s_openapi::api::core::v1::Pod;

/// Holds an entry only for objects that wait from a time in their pods' status.
#[derive(Default)]
pub(crate) struct PodTimesByOwner(Mutex<HashMap<ObjectKey, PodTimes>>);

impl PodTimesByOwner {
    /// Returns the pods with corrected times. `None` forgets the owner.
    pub fn correct(
        &self,
        request: &Request<ObjectKey>,
        since: Option<Since>,
        mut pods: Vec<Arc<Pod>>,
    ) -> Vec<Arc<Pod>> {
        let mut owners = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(since) = since {
            owners.entry(request.key.clone()).or_default().correct(&mut pods, since, request.now, request.steady);
        } else {
            owners.remove(&request.key);
        }
        pods
    }

    /// Like [`Self::correct`], for an owner with this `minReadySeconds`.
    pub fn correct_ready(
        &self,
        request: &Request<ObjectKey>,
        seconds: Option<i32>,
        pods: Vec<Arc<Pod>>,
    ) -> Vec<Arc<Pod>> {
        self.correct(request, (seconds > Some(0)).then_some(Since::Ready), pods)
    }

    /// Forgets an owner that was deleted.
    pub fn forget(&self, key: &ObjectKey) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(key);
    }
}
