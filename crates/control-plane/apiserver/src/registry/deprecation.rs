//! Reports requests for deprecated resources: to the client, in the audit log and in a metric.
//! Source: `APILifecycleDeprecated` and `APILifecycleRemoved` of the kinds.

use super::Ctx;
use crate::storage::resources::Resource;

/// Alpha and beta versions are removed this many releases after their deprecation.
const RELEASES_UNTIL_REMOVAL: u32 = 3;

pub(super) fn report(ctx: &Ctx, resource: &Resource) {
    let Some((warning, removal)) = deprecation(resource) else { return };
    ctx.warn(warning);
    ctx.annotate("k8s.io/deprecated", "true");
    if !removal.is_empty() {
        ctx.annotate("k8s.io/removed-release", &removal);
    }
    ctx.registry.metrics.record_deprecated_api(&ctx.info, &removal);
}

/// Returns the warning, and the release that removes the resource, which is empty if none does.
fn deprecation(resource: &Resource) -> Option<(String, String)> {
    let stays = |warning: &str| Some((warning.to_owned(), String::new()));
    if let Some(custom) = &resource.custom {
        return stays(custom.deprecated.as_deref()?);
    }

    let Resource { group, version, kind, .. } = resource;
    let (minor, advice) = match (group.as_str(), version.as_str(), kind.as_str()) {
        ("", _, "Endpoints") => {
            return stays("v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice");
        }
        ("", _, "ComponentStatus") => return stays("v1 ComponentStatus is deprecated in v1.19+"),
        (_, "v1beta2", "DeviceTaintRule") | (_, _, "ResourcePoolStatusRequest") => return None,
        ("storage.k8s.io", "v1beta1", _) => (34, "; use storage.k8s.io/v1 VolumeAttributesClass"),
        ("networking.k8s.io", "v1beta1", _) => (34, ""),
        ("admissionregistration.k8s.io", "v1alpha1", _)
        | ("coordination.k8s.io", "v1alpha2", _)
        | ("resource.k8s.io", "v1beta1", _) => (35, ""),
        ("coordination.k8s.io", "v1beta1", _) | ("resource.k8s.io", "v1beta2" | "v1alpha3", _) => (36, ""),
        ("certificates.k8s.io" | "storagemigration.k8s.io", "v1beta1", _) => (37, ""),
        _ => return None,
    };
    if minor > resource.kubernetes.minor() {
        return None;
    }
    let removal = format!("1.{}", minor + RELEASES_UNTIL_REMOVAL);
    Some((
        format!("{group}/{version} {kind} is deprecated in v1.{minor}+, unavailable in v{removal}+{advice}"),
        removal,
    ))
}
