//! DynamicResources: device allocation is not implemented, so a pod with resource claims stays pending.

use super::DYNAMIC_RESOURCES;
use crate::info::PodInfo;
use crate::status::{FilterResult, Rejection};

pub fn filter(pod: &PodInfo) -> FilterResult {
    let claims = pod.spec().and_then(|spec| spec.resource_claims.as_deref()).unwrap_or_default();
    if claims.is_empty() {
        return Ok(());
    }
    Err(Rejection::unresolvable(DYNAMIC_RESOURCES, "cannot allocate all claims"))
}
