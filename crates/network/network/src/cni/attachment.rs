//! The record of a sandbox that was given to CNI plugins.

use std::path::PathBuf;
use std::time::Duration;

use coracle_cri::PodNetworkRequest;
use coracle_json::Value;
use serde::{Deserialize, Serialize};

use super::exec::{self, Call};
use super::list::{NetworkList, type_of};
use crate::Error;

/// How long one plugin may take for STATUS, GC, and a DEL that no pod waits for.
pub(super) const SHORT_TIMEOUT: Duration = Duration::from_secs(5);

/// What a sandbox was attached with. It is detached with the same, even if the configuration has changed since.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Attachment {
    pub(super) list: NetworkList,
    pub(super) bin_dirs: Vec<PathBuf>,
    pub(super) sandbox: PodNetworkRequest,
    pub(super) arguments: Value,
    /// `None` until every plugin has succeeded.
    pub(super) result: Option<Value>,
}

impl Attachment {
    /// Runs DEL. A complete attachment stops at the first error; an incomplete one frees whatever it can.
    pub(super) async fn delete(&self, timeout: Duration) -> Result<(), Error> {
        let call = self.call("DEL", timeout);
        let mut outcome = Ok(());
        let previous = self.result.as_ref().filter(|_| self.list.is_at_least("0.4.0"));
        for plugin in self.list.plugins.iter().rev() {
            // A plugin that is not installed has added nothing.
            if self.result.is_none() && exec::find(&self.bin_dirs, type_of(plugin)).is_err() {
                continue;
            }
            outcome = outcome.and(call.run(&self.list.input(plugin, &self.arguments, previous)).await.map(drop));
            if outcome.is_err() && self.result.is_some() {
                break;
            }
        }
        outcome
    }

    pub(super) fn call(&self, command: &'static str, timeout: Duration) -> Call<'_> {
        Call { command, bin_dirs: &self.bin_dirs, sandbox: Some(&self.sandbox), timeout }
    }
}
