//! The cluster's Kubernetes version. It is an annotation of the namespace `kube-system`, so all API servers follow it at
//! once, and a backup has it.

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{KubeVersion, Value};
use coracle_json::json;
use coracle_store::{Key, Store};
use coracle_well_known::names::KUBERNETES_VERSION;

use crate::config::StartError;
use crate::config::version::VersionChoice;
use crate::storage;

pub(crate) const NAMESPACE: &str = "kube-system";
pub(crate) const COLLECTION: &str = "namespaces";

pub(crate) fn annotation(namespace: &Value) -> Option<&str> {
    namespace.at(&["metadata", "annotations", KUBERNETES_VERSION])?.as_str()
}

/// Returns the text if this release does not know the version.
pub(crate) fn recorded_in(namespace: &Value) -> Result<KubeVersion, String> {
    annotation(namespace).map_or(Ok(KubeVersion::UNRECORDED), |text| text.parse().map_err(|_| text.to_owned()))
}

fn recorded(store: &dyn Store) -> Option<Result<KubeVersion, String>> {
    Some(recorded_in(&storage::parse(&store.local_get(&Key::new(COLLECTION, NAMESPACE))?.value).ok()?))
}

/// Returns the version to serve. If a newer server has gone beyond this release, that is the closest one.
pub(crate) fn current(store: &dyn Store, choice: VersionChoice) -> KubeVersion {
    recorded(store).map_or(choice.initial(), |version| version.unwrap_or(KubeVersion::NEWEST))
}

/// Returns the version that the cluster will have once a server with this choice has started.
pub(crate) fn after_start(store: &dyn Store, choice: VersionChoice) -> KubeVersion {
    if let VersionChoice::Exactly(wanted) = choice { wanted } else { current(store, choice) }
}

/// Adds the record to a namespace that the server creates.
pub(crate) fn record_initial(namespace: &mut Value, choice: VersionChoice) {
    if namespace.name() == NAMESPACE && choice.initial() != KubeVersion::UNRECORDED {
        namespace["metadata"]["annotations"] = json!({(KUBERNETES_VERSION): choice.initial().to_string()});
    }
}

/// Fails if the server must not serve this cluster.
pub(crate) fn check_start(store: &dyn Store, choice: VersionChoice) -> Result<(), StartError> {
    match (recorded(store), choice) {
        (Some(Err(text)), _) => Err(StartError::Version(format!(
            "the cluster has Kubernetes {text}, and {}",
            coracle_api_meta::version::UnknownVersion
        ))),
        (Some(Ok(own)), VersionChoice::Exactly(wanted)) if wanted < own => {
            Err(StartError::Version(format!("the cluster has Kubernetes {own}, which cannot be lowered to {wanted}")))
        }
        (Some(Ok(own)), VersionChoice::ForNewCluster(wanted)) if wanted != own => {
            tracing::warn!(
                "--kubernetes-version {wanted} applies only to a new cluster, and this one keeps {own}; \
                 it can only be raised, by `coracle upgrade --kubernetes-version`"
            );
            Ok(())
        }
        _ => Ok(()),
    }
}
