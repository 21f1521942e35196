//! Reports the outcome of backups: in files for `coracle status`, as metrics, and as Events.

use std::path::PathBuf;
use std::sync::{LazyLock, OnceLock};

use coracle_bootstrap::DataDir;
use coracle_client::{Client, EventRecorder};
use coracle_monitor::text::Text;
use coracle_problems::{Code, Problem, Source};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;
use serde::{Deserialize, Serialize};

/// The data directory of the control plane in this process.
static MEASURED: OnceLock<DataDir> = OnceLock::new();
static PROBLEMS: LazyLock<Source> = LazyLock::new(Source::default);

/// The outcome of a control plane's backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Status {
    /// The newest automatic backup that was written and verified.
    pub last: Option<LastBackup>,
    /// Why the latest automatic attempt failed, if it did.
    pub error: Option<String>,
    /// The place of the original's backups, while a restored cluster does not write to it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) spared_place: Option<String>,
    pub(crate) automatic: Attempts,
    /// Those of `coracle backup FILE`.
    pub(crate) manual: Attempts,
}

/// An automatic backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LastBackup {
    /// Its path or S3 URL.
    pub location: String,
    /// When it was taken, by the machine's clock.
    pub created: Timestamp,
    /// Its size.
    pub bytes: u64,
    /// Differs whenever the content of a new backup would.
    pub fingerprint: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Attempts {
    last_success: Option<Timestamp>,
    is_failing: bool,
    failures: u64,
}

impl Attempts {
    pub fn record(&mut self, is_success: bool) {
        self.is_failing = !is_success;
        self.failures = self.failures.saturating_add(u64::from(!is_success));
        self.last_success = is_success.then(Timestamp::now).or(self.last_success);
    }

    /// Returns the message of an Event about a failure, with the age of what is left.
    pub fn describe(&self, failure: &str) -> String {
        match self.last_success {
            Some(time) => format!("The last complete backup is of {time:.0}: {failure}"),
            None => format!("No complete backup is recorded: {failure}"),
        }
    }
}

impl Status {
    /// Reads the state in a data directory. It is only a report, so a missing or damaged one is empty.
    #[must_use]
    pub fn read(data_dir: &DataDir) -> Self {
        let text = std::fs::read(path(data_dir)).unwrap_or_default();
        coracle_json::from_slice(&text).unwrap_or_default()
    }

    /// Returns the failures of the latest automatic and of the latest manual backup, and why no automatic one is attempted.
    #[must_use]
    pub fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::from_iter(self.automatic_problem());
        if self.manual.is_failing {
            let cause = self.manual.describe("the latest `coracle backup` failed or is incomplete");
            problems.push(Code::BackupFailing.because(cause).about("manual").with_remedy("take that backup again"));
        }
        problems
    }

    fn automatic_problem(&self) -> Option<Problem> {
        if let Some(place) = &self.spared_place {
            let cause =
                format!("automatic backups are off, because {place} has the backups of this cluster's original");
            let remedy =
                format!("choose another backup-to, or start once with --backup-to={place} if the original is gone");
            return Some(Code::BackupFailing.because(cause).with_remedy(remedy));
        }

        let error = self.error.as_ref()?;
        Some(Code::BackupFailing.because(format!("the latest automatic backup failed: {error}")))
    }

    /// Changes the state, which the control plane and the command share, and returns it.
    pub(crate) fn update(data_dir: &DataDir, change: impl FnOnce(&mut Self)) -> Self {
        let _lock = std::fs::File::open(data_dir.backups()).and_then(|dir| dir.lock().map(|()| dir));
        let before = Self::read(data_dir);
        let mut status = before.clone();
        change(&mut status);
        PROBLEMS.set(status.problems());

        if status != before {
            let text = coracle_json::to_vec(&status).expect("plain data");
            if let Err(error) = coracle_bootstrap::write_private(&path(data_dir), &text) {
                tracing::warn!(%error, "failed to record the state of the backups");
            }
        }
        status
    }
}

fn path(data_dir: &DataDir) -> PathBuf {
    data_dir.backups().join("status.json")
}

/// Adds the backups of a data directory to the metrics of this process.
pub(crate) fn measure(data_dir: &DataDir) {
    if MEASURED.set(data_dir.clone()).is_ok() {
        coracle_monitor::metrics::register_global(write_metrics);
    }
}

fn write_metrics(out: &mut Text) {
    let Some(data_dir) = MEASURED.get() else { return };
    let status = coracle_tasks::blocking(|| Status::read(data_dir));
    let mut family = |name: &str, kind: &str, help: &str, value: fn(&Attempts) -> u64| {
        out.family(name, kind, help);
        out.sample(name, r#"trigger="automatic""#, value(&status.automatic));
        out.sample(name, r#"trigger="manual""#, value(&status.manual));
    };

    let help = "When a complete backup was last written or found to be current, or 0.";
    family("coracle_backup_last_success_timestamp_seconds", "gauge", help, |attempts| {
        attempts.last_success.map_or(0, |time| time.as_second().unsigned_abs())
    });
    let help = "Whether the latest backup failed or is incomplete.";
    family("coracle_backup_failing", "gauge", help, |attempts| attempts.is_failing.into());
    let help = "Backups that failed or are incomplete.";
    family("coracle_backup_failures_total", "counter", help, |attempts| attempts.failures);
}

/// Records Events on the Node of a control plane.
pub(crate) struct Events {
    pub recorder: EventRecorder,
    node: ObjectReference,
}

impl Events {
    pub fn new(client: &Client, node_name: &str) -> Self {
        // As the kubelet does, so that `kubectl describe node` finds them.
        let name = Some(node_name.to_owned());
        let node = ObjectReference { kind: Some("Node".to_owned()), uid: name.clone(), name, ..Default::default() };
        Self { recorder: EventRecorder::new(client, "backup", node_name), node }
    }

    pub fn warn(&self, reason: &str, message: &str) {
        self.recorder.warning(&self.node, reason, message);
    }
}
