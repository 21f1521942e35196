//! Webhooks and policies from the `staticManifestsDir` of their plugins. They run before those of the API, which can
//! neither see nor change them, and unlike those they also judge the API's admission configuration.
//! Source: `k8s.io/apiserver/pkg/admission/plugin/manifest`.

mod files;

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coracle_api_access::admission::Plugin;
use coracle_api_meta::{FieldError, FieldPath, Gate, KubeVersion, Status, Value};
use coracle_api_policy::{MutatingPolicy, ValidatingPolicy};
use coracle_files::{WatchFlags, Watcher};
use coracle_tasks::{Task, Warning, locked, warn_failing};
use tokio_util::sync::CancellationToken;

use super::policies::Bound;
use super::webhooks::Configurations;
use super::{Attempt, Operation};
use crate::config::access::{AccessError, Admission};

pub(super) const GROUP: &str = "admissionregistration.k8s.io";
const SUFFIX: &str = ".static.k8s.io";
/// Covers the changes that inotify misses, such as that of a symbolic link's target.
const RELOAD_PERIOD: Duration = Duration::from_secs(60);
/// Changes within this time cause one reload.
const DEBOUNCE: Duration = Duration::from_millis(200);

/// The manifests of the four plugins.
pub(crate) struct Manifests {
    pub(super) mutating_policies: Source<Vec<Bound<MutatingPolicy>>>,
    pub(super) validating_policies: Source<Vec<Bound<ValidatingPolicy>>>,
    pub(super) mutating_webhooks: Source<Configurations>,
    pub(super) validating_webhooks: Source<Configurations>,
}

impl Manifests {
    /// Reads all directories, and follows them until `stop`. Fails if any file is invalid.
    pub(crate) fn start(
        config: &Admission,
        version: KubeVersion,
        stop: &CancellationToken,
    ) -> Result<Self, AccessError> {
        if !config.manifest_dirs.is_empty() && !version.has(Gate::ManifestBasedAdmissionControlConfig) {
            return Err(AccessError::new(format!(
                "staticManifestsDir requires the ManifestBasedAdmissionControlConfig feature gate, which Kubernetes \
                 {version} has off"
            )));
        }

        let directory = |plugin: Plugin, kinds: &'static [&'static str]| {
            let (_, path) = config.manifest_dirs.iter().find(|(own, _)| *own == plugin)?;
            Some(Directory { path: path.clone(), kinds, version, stop: stop.clone() })
        };
        Ok(Self {
            mutating_policies: Source::start(
                directory(
                    Plugin::MutatingAdmissionPolicy,
                    &["MutatingAdmissionPolicy", "MutatingAdmissionPolicyBinding"],
                ),
                |objects| Bound::all_of(&objects, MutatingPolicy::compile),
            )?,
            validating_policies: Source::start(
                directory(
                    Plugin::ValidatingAdmissionPolicy,
                    &["ValidatingAdmissionPolicy", "ValidatingAdmissionPolicyBinding"],
                ),
                |objects| Bound::all_of(&objects, ValidatingPolicy::compile),
            )?,
            mutating_webhooks: Source::start(
                directory(Plugin::MutatingAdmissionWebhook, &["MutatingWebhookConfiguration"]),
                Configurations::of_manifests,
            )?,
            validating_webhooks: Source::start(
                directory(Plugin::ValidatingAdmissionWebhook, &["ValidatingWebhookConfiguration"]),
                Configurations::of_manifests,
            )?,
        })
    }
}

/// Rejects a new object of the API whose name is one for manifests.
pub(super) fn check_name(attempt: &Attempt<'_>, object: &Value) -> Result<(), Status> {
    use coracle_api_meta::ObjectExt as _;

    let resource = &attempt.target.resource;
    let is_reserved =
        attempt.operation == Operation::Create && resource.group == GROUP && object.name().ends_with(SUFFIX);
    if !is_reserved || !attempt.chain.storage.version().has(Gate::ManifestBasedAdmissionControlConfig) {
        return Ok(());
    }

    let message = format!(
        "names ending with {SUFFIX:?} are reserved for static manifest-based configurations and cannot be managed via \
         the API"
    );
    let error = FieldError::invalid(&FieldPath::new("metadata").child("name"), object.name(), message);
    Err(Status::invalid(resource.gvk(), object.name(), &[error]))
}

/// What one plugin has made of the last valid content of its directory.
pub(super) struct Source<T>(Arc<Mutex<Arc<T>>>);

#[derive(Clone)]
struct Directory {
    path: PathBuf,
    /// The kinds that it may hold.
    kinds: &'static [&'static str],
    version: KubeVersion,
    stop: CancellationToken,
}

impl<T: Send + Sync + 'static> Source<T> {
    pub(super) fn get(&self) -> Arc<T> {
        Arc::clone(&locked(&self.0))
    }

    fn start(directory: Option<Directory>, build: fn(Vec<Value>) -> T) -> Result<Self, AccessError> {
        let current = Arc::new(Mutex::new(Arc::new(build(Vec::new()))));
        if let Some(directory) = directory {
            let current = Arc::clone(&current);
            directory.follow(Box::new(move |objects| {
                let built = Arc::new(build(objects));
                *locked(&current) = built;
            }))?;
        }
        Ok(Self(current))
    }
}

impl Directory {
    /// Calls `apply` now, and in a task after each valid change.
    fn follow(self, apply: Box<dyn Fn(Vec<Value>) + Send + Sync>) -> Result<(), AccessError> {
        // Without `MODIFY`, a file that is being written causes no reload. Without inotify, the period remains.
        let flags = WatchFlags::CLOSE_WRITE | WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE;
        let watcher = Watcher::new(&[(&self.path, flags)]).ok();
        let mut applied = files::read(&self.path)?;
        apply(files::parse(&applied, self.kinds, self.version)?);

        let stop = self.stop.clone();
        let follow = async move {
            let warning = Warning::new();
            loop {
                match &watcher {
                    Some(watcher) => _ = tokio::time::timeout(RELOAD_PERIOD, watcher.changed()).await,
                    None => tokio::time::sleep(RELOAD_PERIOD).await,
                }
                tokio::time::sleep(DEBOUNCE).await;

                match coracle_tasks::blocking(|| self.reload(&mut applied, &*apply)) {
                    Ok(()) => _ = warning.succeeded(),
                    Err(error) => warn_failing!(warning, %error, "the earlier admission manifests stay in force"),
                }
            }
        };
        Task::until("admission manifests", &stop, follow).spawn();
        Ok(())
    }

    fn reload(&self, applied: &mut Vec<files::File>, apply: &dyn Fn(Vec<Value>)) -> Result<(), AccessError> {
        let found = files::read(&self.path)?;
        if found != *applied {
            apply(files::parse(&found, self.kinds, self.version)?);
            *applied = found;
            tracing::info!(directory = %self.path.display(), "reloaded the admission manifests");
        }
        Ok(())
    }
}
