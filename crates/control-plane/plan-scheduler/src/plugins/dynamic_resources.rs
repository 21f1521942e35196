//! DynamicResources: nobody offers devices yet, so that a pod which claims some waits for them.

use super::DYNAMIC_RESOURCES;
use crate::info::PodInfo;
use crate::status::{Rejection, Verdict};

pub fn filter(pod: &PodInfo) -> Verdict {
    let claims = pod.spec().and_then(|spec| spec.resource_claims.as_deref()).unwrap_or_default();
    if claims.is_empty() {
        return Ok(());
    }
    Err(Rejection::unresolvable(DYNAMIC_RESOURCES, "cannot allocate all claims"))
}
