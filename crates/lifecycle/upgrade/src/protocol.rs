//! What the command and a node send each other.
//!
//! An empty request asks for a [`Report`]. Any other is one line with a signed [`Request`], followed by its payload.
//! A response is a `Result` in JSON.

use serde::{Deserialize, Serialize};

/// The payload of one request, which the kubelet limits to 3 MiB.
pub(crate) const CHUNK_BYTES: u64 = 2 << 20;

/// One build of Coracle.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binary {
    /// Its release, such as `0.8.0`.
    pub version: String,
    /// The digest of the file, in hexadecimal.
    pub sha256: String,
    /// The size of the file.
    pub bytes: u64,
}

impl std::fmt::Display for Binary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({:.12})", printable(&self.version), printable(&self.sha256))
    }
}

/// Who replaces a node's binary.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Role {
    /// `coracle upgrade` does.
    #[default]
    Managed,
    /// It is a node of `up --nodes`, and runs the binary of its machine's first node.
    Local,
    /// Its owner does. The text has the reason and the step to take.
    Manual(String),
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Phase {
    #[default]
    Running,
    /// The process has not finished its start, or is about to stop.
    Restarting,
    /// The binary runs under a guard and is not installed.
    OnTrial,
}

/// The state of a node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Report {
    /// Identifies the process. A signature is valid for one process of one node.
    pub nonce: String,
    pub phase: Phase,
    pub role: Role,
    pub architecture: String,
    pub running: Binary,
    /// What a rollback would run.
    pub previous: Option<Binary>,
    /// The number of the last upgrade that the node has completed, even if it has rolled that back.
    pub generation: u64,
    /// The number of the last upgrade that the node has tried.
    pub tried_generation: u64,
    /// Always set. Without it, the command of release 0.8.0 would skip [`Request::Preflight`].
    pub has_preflight: bool,
    /// The Kubernetes versions that the running binary serves.
    pub kubernetes_versions: Vec<String>,
    /// The digest and the length of a partial transfer.
    pub received: Option<(String, u64)>,
    /// How much the data directory can take before pods are evicted.
    pub data_room_bytes: u64,
    /// How much the installed binary's file system can take, if it is another one.
    pub install_room_bytes: Option<u64>,
    /// Why the last trial failed.
    pub failure: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Request {
    /// The payload is the part of a binary that begins at `offset`.
    Receive { binary: Binary, offset: u64 },
    /// Makes the checks that come before a trial, and stops nothing.
    Preflight(Attempt),
    /// Deletes what was received.
    Discard,
    /// Starts a trial.
    Try(Attempt),
    /// Fails unless all checks pass that passed before the trial.
    Check,
    /// Has the guard install the binary.
    Confirm,
}

/// The parameters of a trial.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Attempt {
    pub binary: Binary,
    pub generation: u64,
    /// The binary is the node's previous one, and was not sent.
    pub is_rollback: bool,
    pub checks_workloads: bool,
    /// How long the guard waits for the confirmation.
    pub seconds_max: u64,
}

impl Attempt {
    /// Returns whether the node must be able to start a pod. Otherwise it must only be no worse than before.
    pub fn needs_pod(&self) -> bool {
        self.checks_workloads && !self.is_rollback
    }
}

/// Makes a text that a node has chosen fit for a terminal.
pub(crate) fn printable(text: &str) -> String {
    const CHARS_MAX: usize = 1000;
    text.chars().take(CHARS_MAX).map(|character| if character.is_control() { ' ' } else { character }).collect()
}
