//! Keeps the error of a start with its data directory, where `status`, `why` and `kubectl` find it.
//!
//! A start may fail before its flags are parsed, so this reads the data directory from the words of the command.

use std::path::PathBuf;

use coracle_bootstrap::DataDir;

use crate::commands::join_control_plane;

/// Records `error` if `arguments` start a node or a control plane.
pub fn record(arguments: &[String], error: &str) {
    if let Some(root) = data_dir(arguments) {
        DataDir::new(&root).record_start_error(error.trim());
    }
}

fn data_dir(arguments: &[String]) -> Option<PathBuf> {
    let [_, command, flags @ ..] = arguments else { return None };
    let has = |name: &str| flags.iter().any(|flag| flag.split('=').next() == Some(name));
    // A named cluster is started by another process, which gets its data directory.
    let is_start = ["up", "init", "join", join_control_plane::COMMAND].contains(&command.as_str());
    if !is_start || has("--dry-run") || has("--name") {
        return None;
    }

    let given = flags.iter().enumerate().rev().find_map(|(index, flag)| match flag.strip_prefix("--data-dir")? {
        "" => flags.get(index + 1).map(String::as_str),
        rest => rest.strip_prefix('='),
    });
    Some(given.map_or_else(|| coracle_location::default_data_dir(coracle_instance::is_root()), PathBuf::from))
}
