//! The cluster's Kubernetes version. It is an annotation of the namespace `kube-system`, so all API servers follow it at
//! once, and a backup has it.

use coracle_api_access::Attributes;
use coracle_api_access::admission::Lookup as _;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{KubeVersion, Status, Value};
use coracle_json::json;
use coracle_store::{Key, Store};
use coracle_well_known::names::KUBERNETES_VERSION;

use crate::admission::View;
use crate::config::StartError;
use crate::http::Ctx;
use crate::registry::admit::Attempt;
use crate::registry::{storage, update};

const NAMESPACE: &str = "kube-system";
pub(crate) const COLLECTION: &str = "namespaces";

/// How a server's flags choose the Kubernetes version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum VersionChoice {
    /// A cluster keeps its version, and a new one has the default.
    #[default]
    Keep,
    /// A cluster keeps its version, and a new one has this.
    ForNewCluster(KubeVersion),
    /// The cluster is raised to this version. The server does not start if it has a higher one.
    Exactly(KubeVersion),
}

impl VersionChoice {
    fn initial(self) -> KubeVersion {
        match self {
            Self::Keep => KubeVersion::DEFAULT,
            Self::ForNewCluster(version) | Self::Exactly(version) => version,
        }
    }
}

fn annotation(namespace: &Value) -> Option<&str> {
    namespace.at(&["metadata", "annotations", KUBERNETES_VERSION])?.as_str()
}

/// Returns the text if this release does not know the version.
fn recorded_in(namespace: &Value) -> Result<KubeVersion, String> {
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

/// Raises the cluster to the version of [`VersionChoice::Exactly`].
pub(crate) async fn raise(ctx: &Ctx) -> Result<(), Status> {
    let VersionChoice::Exactly(wanted) = ctx.server.config.options.version else { return Ok(()) };
    if ctx.server.version() >= wanted {
        return Ok(());
    }
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}});
    let target = crate::bootstrap::target_of(&ctx.server, &namespace)?;
    let mut change = |current: &Value| {
        let mut raised = current.clone();
        raised["metadata"]["annotations"][KUBERNETES_VERSION] = wanted.to_string().into();
        Ok(raised)
    };
    update::apply(ctx, &target, "", &crate::bootstrap::options("coracle"), &mut change).await.map(drop)
}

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
    if !attempt.ctx.is_internal && !View(attempt.ctx).allows(&everything) {
        return Err(attempt.forbidden(&format!("only a cluster administrator may change {KUBERNETES_VERSION}")));
    }
    match (text.parse::<KubeVersion>(), recorded_in(old)) {
        (Err(error), _) => Err(attempt.forbidden(&format!("{KUBERNETES_VERSION}: {error}"))),
        (Ok(wanted), Ok(own)) if wanted >= own => Ok(()),
        _ => Err(attempt.forbidden(&format!("{KUBERNETES_VERSION}: a cluster's Kubernetes version is never lowered"))),
    }
}
