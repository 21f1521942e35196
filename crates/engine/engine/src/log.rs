//! A container's log.
//!
//! The shim stores each line once: in Docker's rotated files for the driver `json-file`, and otherwise in one [`sparse`] file
//! in the CRI's format. For a [`driver`] that sends lines elsewhere, the shim also passes them to the monitor.

mod attributes;
mod driver;
mod files;
mod growth;
mod options;
mod record;
mod records;
mod sparse;
mod tail;

use std::path::PathBuf;

use coracle_runtime::standalone::{JsonLog, JsonLogFiles};

pub(crate) use self::driver::Forwarder;
pub(crate) use self::options::{DRIVERS, validate, warning};
pub use self::record::LogRecord;
pub use self::records::{LogRecords, LogSelection};
pub(crate) use self::sparse::{TRIM_INTERVAL, limit};
use crate::{Container, Result};

impl Container {
    /// Returns the file that gets the container's output.
    #[must_use]
    pub fn log_path(&self) -> PathBuf {
        if self.has_json_log() { self.json_log_files().0 } else { self.sparse_log_path() }
    }

    /// Returns whether its output is kept for `logs`.
    #[must_use]
    pub fn has_log(&self) -> bool {
        let log = &self.config().log;
        let is_only_sent = self.record.sends_log
            && DRIVERS.contains(&log.driver.as_str())
            && log.flag("cache-disabled").is_ok_and(|disabled| disabled);
        self.record.step.is_none() && log.driver != "none" && !is_only_sent
    }

    /// Returns the settings of its log, if that has Docker's format.
    pub(crate) fn json_log(&self) -> Result<Option<JsonLog>> {
        if !self.has_json_log() {
            return Ok(None);
        }
        Ok(Some(JsonLog { attributes: self.log_details()?, ..self.config().log.rotation()? }))
    }

    /// A log that release 0.6.0 or earlier has begun is continued, so that it stays readable after a rollback.
    fn has_json_log(&self) -> bool {
        self.config().log.is_json_file() && !self.sparse_log_path().exists()
    }

    fn json_log_files(&self) -> JsonLogFiles {
        JsonLogFiles(self.dir.join(format!("{}-json.log", self.id())))
    }

    fn sparse_log_path(&self) -> PathBuf {
        self.dir.join("container.log")
    }
}
