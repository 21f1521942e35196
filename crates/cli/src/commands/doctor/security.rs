//! `coracle doctor --security`.

use std::process::ExitCode;

use anyhow::{Context as _, Result};
use coracle_bootstrap::DataDir;
use coracle_cis::{BENCHMARK_VERSION, Request, Verdict};

use crate::settings::Settings;

/// Prints each item and a summary. Fails only if an item could not be checked: few clusters want to meet them all.
pub async fn run(data_dir: &DataDir) -> Result<ExitCode> {
    let settings = coracle_bootstrap::load_settings(data_dir)?;
    let pid = data_dir.lock_holder();
    let pid =
        pid.with_context(|| format!("the cluster in {} is not running: start it first", data_dir.root().display()))?;
    let in_effect = Settings::in_effect(&crate::config::record_of(pid, data_dir)?, data_dir)?;
    let items = coracle_cis::examine(Request { data_dir, pid, settings: in_effect.for_benchmark(pid) }).await?;
    for item in &items {
        say!("{item}");
    }
    let count = |verdict: Verdict| items.iter().filter(|item| item.verdict == verdict).count();
    let counts = Verdict::ALL.map(|verdict| format!("{} {}", count(verdict), verdict.name()));
    say!("\nCIS Kubernetes Benchmark {BENCHMARK_VERSION}: {}.", counts.join(", "));
    if settings.server.is_some() {
        say!("These are the items about a node. Run the command on a control plane for the others.");
    } else {
        say!("The items of section 4 are about this machine: run the command on each worker too.");
    }
    Ok(if count(Verdict::Unknown) == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
