//! Raises the cluster's Kubernetes version at a start.

use coracle_api_meta::{Status, Value};
use coracle_json::json;
use coracle_well_known::names::KUBERNETES_VERSION;

use crate::config::version::VersionChoice;
use crate::registry::{Ctx, update};
use crate::storage::version::NAMESPACE;

/// Raises the cluster to the version of [`VersionChoice::Exactly`].
pub(crate) async fn raise(ctx: &Ctx) -> Result<(), Status> {
    let VersionChoice::Exactly(wanted) = ctx.registry.config.options.version else { return Ok(()) };
    if ctx.registry.storage.version() >= wanted {
        return Ok(());
    }
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}});
    let target = crate::registry::internal::target_of(&ctx.registry, &namespace)?;
    let mut change = |current: &Value| {
        let mut raised = current.clone();
        raised["metadata"]["annotations"][KUBERNETES_VERSION] = wanted.to_string().into();
        Ok(raised)
    };
    update::apply(ctx, &target, "", &crate::registry::internal::options("coracle"), &mut change).await.map(drop)
}
