//! Reads a KubeSchedulerConfiguration for `coracle scheduler --config` and `coracle up --scheduler-config`.

use std::path::Path;

use anyhow::{Context as _, Result, anyhow};
use coracle_scheduler::Config as SchedulerSettings;

use super::tables::SCHEDULER_FILE;

/// Returns the profiles and extenders of the file, or the defaults.
pub fn load(flag: &str, path: Option<&Path>) -> Result<SchedulerSettings> {
    let Some(path) = path else { return Ok(SchedulerSettings::default()) };
    let parse =
        || Ok::<_, anyhow::Error>(SchedulerSettings::parse(&SCHEDULER_FILE.read(path).map_err(|e| anyhow!(e))?)?);
    parse().with_context(|| format!("{flag} {}", path.display()))
}

/// Like [`load`], for a scheduler that shares its process. Warns about the fields that configure a process.
pub fn load_embedded(path: Option<&Path>) -> Result<SchedulerSettings> {
    let settings = load("--scheduler-config", path)?;
    if let Some(path) = path {
        let rest = SCHEDULER_FILE
            .read(path)
            .and_then(|root| SCHEDULER_FILE.flags(&root, path))
            .map_err(|error| anyhow!("--scheduler-config {}: {error}", path.display()))?;
        let unused = rest.flags.iter().map(|flag| format!("{} has no effect outside `coracle scheduler`", flag.origin));
        unused.chain(rest.warnings).for_each(|warning| tracing::warn!("{warning}"));
    }
    Ok(settings)
}
