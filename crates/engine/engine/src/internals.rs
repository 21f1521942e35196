//! What the fuzz target uses: the readers of a log and of its options, without a container.

use crate::{LogConfig, LogRecord};

/// Parses a line of a log in either format.
pub fn log_record(line: &[u8]) -> Option<LogRecord> {
    let mut record = LogRecord::default();
    record.parse(line).map(|()| record)
}

/// Returns whether a new container may have this driver and these options. It connects to no receiver.
pub fn is_valid_log_config(config: &LogConfig) -> bool {
    crate::log::validate(config).is_ok()
}
