//! Protects the record of the cluster's Kubernetes version.

use coracle_api_access::Attributes;
use coracle_api_access::admission::Lookup as _;
use coracle_api_meta::{KubeVersion, ObjectExt as _, Status, Value};
use coracle_well_known::names::{AGENT, KUBERNETES_VERSION};

use super::{Attempt, Operation, View};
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

/// Releases before 0.5.0 do not read the record, and would serve another version. A joining control plane is refused at
/// its first write: it registers its Node as the administrator, whereas a worker does so as that node.
pub(super) fn check_joining_control_plane(attempt: &Attempt<'_>, node: &Value) -> Result<(), Status> {
    let is_registration = attempt.operation == Operation::Create && attempt.is("", "nodes");
    if !is_registration || attempt.ctx.user.username.starts_with("system:node:") {
        return Ok(());
    }

    let release = node.str_at(&["metadata", "annotations", AGENT]);
    let version = attempt.chain.storage.version();
    let predates_record = ["0.2.", "0.3.", "0.4."].iter().any(|prefix| release.starts_with(prefix));
    if predates_record && version != KubeVersion::UNRECORDED {
        let message =
            format!("Coracle {release} does not serve the cluster's Kubernetes {version}: join with a newer one");
        return Err(attempt.forbidden(&message));
    }
    Ok(())
}
