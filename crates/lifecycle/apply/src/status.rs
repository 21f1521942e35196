//! What is not applied, as the running cluster records it for other commands.

use std::io::ErrorKind;

use anyhow::{Context as _, Result};
use coracle_bootstrap::DataDir;
use serde::{Deserialize, Serialize};

use crate::plan::Problem;

/// Of each sort.
const MESSAGES_MAX: usize = 50;
const MESSAGE_CHARACTERS_MAX: usize = 1000;

/// The content of `apply-status.json`, which each start replaces or removes.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The files and objects that are invalid.
    pub failed: Vec<String>,
    /// The objects that are being retried.
    pub waiting: Vec<String>,
    /// Whether the manifests may start a pod that provides what those lack, such as a CRD or a webhook.
    #[serde(default)]
    pub has_operator: bool,
}

impl Status {
    /// Reads the status. It is empty for a cluster without `--apply`.
    pub fn load(data_dir: &DataDir) -> Result<Self> {
        let path = data_dir.apply_status();
        let action = || format!("read {}", path.display());
        match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            bytes => coracle_json::from_slice(&bytes.with_context(action)?).with_context(action),
        }
    }

    /// Returns one line for each problem.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        let failed = self.failed.iter().map(|message| format!("not applied: {message}"));
        failed.chain(self.waiting.iter().map(|message| format!("not applied yet: {message}"))).collect()
    }

    pub(crate) fn add(&mut self, problem: Problem, subject: &str) {
        let (list, message) = match problem {
            Problem::Failed(message) => (&mut self.failed, message),
            Problem::Waiting(message) => (&mut self.waiting, message),
        };
        if list.len() < MESSAGES_MAX {
            list.push(subject.chars().chain(message.chars()).take(MESSAGE_CHARACTERS_MAX).collect());
        }
    }

    pub(crate) fn save(&self, data_dir: &DataDir) -> Result<()> {
        Ok(coracle_bootstrap::write_private(&data_dir.apply_status(), &coracle_json::to_vec(self)?)?)
    }
}
