//! `--apply`: applies the manifests of a directory, or one file, at the start, and each file again when it changes.
//!
//! Objects are written by server-side apply, and never deleted. An object that the cluster cannot take yet is retried, and
//! an invalid one waits for its file to change. Neither holds up the others.

mod duplicates;
mod files;
mod hooks;
mod plan;
mod status;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_backoff::Backoff;
use coracle_bootstrap::DataDir;
use coracle_client::{Client, Patch, PatchParams};
use coracle_kubectl::Discovery;
use coracle_problems::{Code, Source};
use coracle_tasks::{blocking, warn_limited};

use crate::duplicates::Definitions;
use crate::files::Stamps;
use crate::plan::Problem;
pub use crate::status::Status;

const MANAGER: &str = "coracle-apply";
/// Polled, because inotify misses changes in directories that a virtual machine shares with its host.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
const RETRIES: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(15));
/// How long a pass waits for the kinds of its own CRDs to be served.
const DEFINITION_WAIT_MAX: Duration = Duration::from_secs(20);
const DISCOVERY_INTERVAL: Duration = Duration::from_millis(50);

/// An object that is not applied yet.
struct Pending {
    file: PathBuf,
    object: Value,
    problem: Option<Problem>,
}

/// Follows one directory or file.
pub struct Applier {
    root: PathBuf,
    data_dir: DataDir,
    client: Client,
    /// The files at the last scan, and as they were when they were read.
    seen: Option<Stamps>,
    read: Stamps,
    unreadable: BTreeMap<PathBuf, String>,
    pending: Vec<Pending>,
    definitions: Definitions,
    /// Whether any object so far could make a pod provide what another waits for.
    has_operator: bool,
    reported: Option<Status>,
    problems: Source,
}

/// Fails unless `root` is a file or a directory that can be listed, and is within the limits.
pub fn check(root: &Path) -> Result<()> {
    files::scan(root).map(drop).context("--apply")
}

impl Applier {
    /// Returns an applier that has read nothing yet. It keeps its [`Status`] in `data_dir`.
    #[must_use]
    pub fn new(root: &Path, data_dir: &DataDir, client: &Client) -> Self {
        Self {
            root: root.to_owned(),
            data_dir: data_dir.clone(),
            client: client.with_user_agent(MANAGER),
            seen: None,
            read: Stamps::new(),
            unreadable: BTreeMap::new(),
            pending: Vec::new(),
            definitions: Definitions::default(),
            has_operator: false,
            reported: None,
            problems: Source::default(),
        }
    }

    /// Tries each object once, for at most `limit`.
    pub async fn start(&mut self, limit: Duration) {
        blocking(|| self.read_changes());
        // What is left stays pending.
        let _ = tokio::time::timeout(limit, self.apply_pending()).await;
        self.report();
    }

    /// Applies changes and retries. Never returns.
    pub async fn follow(&mut self) {
        let mut delays = RETRIES.delays();
        let mut retry_at = Instant::now();
        loop {
            tokio::time::sleep(SCAN_INTERVAL).await;
            let has_changes = blocking(|| self.read_changes());
            if has_changes {
                delays.reset();
            }
            if has_changes || Instant::now() >= retry_at {
                self.apply_pending().await;
                retry_at = Instant::now() + delays.failed();
            }
            self.report();
        }
    }

    /// Returns whether a file was read.
    fn read_changes(&mut self) -> bool {
        let now = match files::scan(&self.root) {
            Ok(now) => now,
            Err(error) => {
                // A single file that comes back unchanged must be read again, which clears this error.
                self.read.remove(&self.root);
                self.unreadable.insert(self.root.clone(), format!("{error:#}"));
                return false;
            }
        };
        let changed = plan::settled_changes(&self.read, self.seen.as_ref(), &now);
        let stays = |file: &PathBuf| now.contains_key(file) && !changed.contains_key(file);
        self.read.retain(|file, _| stays(file));
        self.unreadable.retain(|file, _| stays(file));
        self.pending.retain(|pending| stays(&pending.file));
        self.definitions.retain(stays);

        for (file, stamp) in &changed {
            self.read.insert(file.clone(), *stamp);
            match files::read(file) {
                Ok(objects) => objects.into_iter().for_each(|object| self.enqueue(file, object)),
                Err(error) => drop(self.unreadable.insert(file.clone(), format!("{error:#}"))),
            }
        }
        self.seen = Some(now);
        !changed.is_empty()
    }

    fn enqueue(&mut self, file: &Path, object: Value) {
        if hooks::phase(&object).is_none() {
            let file = file.display();
            tracing::info!(
                "{file}: skipped {} {}: `helm install` does not run this hook",
                object.kind(),
                object.name()
            );
            return;
        }

        if let Some(other) = self.definitions.add(file, &object) {
            tracing::warn!(
                "{}: {} {} is also defined in {}; the file that changed last wins, so remove one definition",
                file.display(),
                object.kind(),
                object.name(),
                other.display()
            );
        }

        self.has_operator |= plan::may_start_operator(object.kind());
        self.pending.push(Pending { file: file.to_owned(), object, problem: None });
    }

    async fn apply_pending(&mut self) {
        self.pending.sort_by_key(|pending| (plan::rank(pending.object.kind()), hooks::phase(&pending.object)));
        let mut kinds = Kinds::default();
        let mut index = 0;
        while let Some(pending) = self.pending.get_mut(index) {
            if !matches!(pending.problem, Some(Problem::Failed(_))) {
                pending.problem = kinds.apply(&self.client, &pending.object).await.err();
            }
            match pending.problem {
                Some(_) => index += 1,
                None => drop(self.pending.remove(index)),
            }
        }
    }

    fn report(&mut self) {
        let mut status = Status { has_operator: self.has_operator, ..Status::default() };
        self.unreadable.values().for_each(|message| status.add(Problem::Failed(message.clone()), ""));
        for Pending { file, object, problem } in &self.pending {
            let problem = problem.clone().unwrap_or_else(|| Problem::Waiting("not tried yet".to_owned()));
            status.add(problem, &format!("{}: {} {}: ", file.display(), object.kind(), object.name()));
        }
        self.problems.set(status.problems().into_iter().map(|cause| Code::ManifestNotApplied.because(cause)));
        if self.reported.as_ref() == Some(&status) {
            return;
        }

        if let Err(error) = status.save(&self.data_dir) {
            warn_limited!("failed to record the result of --apply, {:?}: {error:#}", status.problems());
            return;
        }
        let known = self.reported.take().unwrap_or_default().problems();
        status.problems().iter().filter(|it| !known.contains(it)).for_each(|problem| tracing::warn!("{problem}"));
        self.reported = Some(status);
    }
}

/// What one pass knows of the cluster's kinds.
#[derive(Default)]
struct Kinds {
    discovery: Option<Discovery>,
    /// Until when each kind whose CRD was applied is waited for.
    defined: BTreeMap<String, Instant>,
}

impl Kinds {
    async fn apply(&mut self, client: &Client, object: &Value) -> Result<(), Problem> {
        let gvk = object.gvk().filter(|_| !object.name().is_empty());
        let gvk = gvk.ok_or_else(|| Problem::Failed("it needs apiVersion, kind and metadata.name".to_owned()))?;
        let namespace = Some(object.namespace()).filter(|name| !name.is_empty()).unwrap_or("default");
        plan::check_secret(object)?;

        let api = loop {
            if let Some(discovery) = &self.discovery {
                if let Some(resource) = discovery.find_kind(&gvk) {
                    break resource.api(client, namespace);
                }
                if self.defined.get(object.kind()).is_none_or(|deadline| Instant::now() > *deadline) {
                    return Err(Problem::of_unknown_kind(&gvk));
                }
                tokio::time::sleep(DISCOVERY_INTERVAL).await;
            }
            let loaded = Discovery::load(client).await;
            self.discovery = Some(loaded.map_err(|error| Problem::Waiting(format!("{error:#}")))?);
        };

        let mut params = PatchParams::apply(MANAGER);
        "Strict".clone_into(&mut params.write.field_validation);
        if let Err(error) = api.patch(object.name(), "", &Patch::Apply(object.clone()), &params).await {
            let code_of = |error: &coracle_client::Error| error.status().map(|status| status.code);
            let mut code = code_of(&error);
            // An apply fails with 500 both for an unknown field and for a webhook that is down. A create tells them apart.
            if code == Some(500) {
                params.write.dry_run = true;
                code =
                    api.create(object.to_string().into_bytes(), &params.write).await.err().as_ref().and_then(code_of);
            }
            return Err(Problem::of_response(code, error.to_string()));
        }
        if object.kind() == plan::CRD {
            let kind = object.str_at(&["spec", "names", "kind"]);
            self.defined.insert(kind.to_owned(), Instant::now() + DEFINITION_WAIT_MAX);
        }
        Ok(())
    }
}
