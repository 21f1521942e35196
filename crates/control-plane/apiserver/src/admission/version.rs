//! Protects the record of the cluster's Kubernetes version.

use coracle_api_access::Attributes;
use coracle_api_access::admission::Lookup as _;
use coracle_api_meta::{KubeVersion, Status, Value};
use coracle_well_known::names::KUBERNETES_VERSION;

use super::{Attempt, View};
use crate::storage::version::{COLLECTION, NAMESPACE, annotation, recorded_in};

/// Keeps the record through an update of the namespace, unless an administrator raises it. It runs after admission.
pub(crate) fn guard(attempt: &Attempt<'_>, new: &mut Value, old: &Value) -> Result<(), Status> {
    if attempt.name != NAMESPACE || !attempt.target.resource.is("", COLLECTION) || annotation(new) == annotation(old) {
        return Ok(());
    }
    // A manifest of the namespace need not know of the record.
    let Some(text) = annotation(new) else {
        new["metadata"]["annotations"][KUBERNETES_VERSION] = annotation(old).unwrap_or_default().into();
        return Ok(());
    };

    let everything = Attributes::resource(&attempt.ctx.user, "*", "*", "*");
    if !attempt.ctx.is_internal && !View(attempt.chain).allows(&everything) {
        return Err(attempt.forbidden(&format!("only a cluster administrator may change {KUBERNETES_VERSION}")));
    }
    match (text.parse::<KubeVersion>(), recorded_in(old)) {
        (Err(error), _) => Err(attempt.forbidden(&format!("{KUBERNETES_VERSION}: {error}"))),
        (Ok(wanted), Ok(own)) if wanted >= own => Ok(()),
        _ => Err(attempt.forbidden(&format!("{KUBERNETES_VERSION}: a cluster's Kubernetes version is never lowered"))),
    }
}
