//! Keeps an upgrade from stopping a node while the cluster has a new or a dangerous problem.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use coracle_bootstrap::DataDir;
use coracle_status::{Baseline, Depth, Status};
use coracle_upgrade::Step;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Health<'a> {
    pub data_dir: &'a DataDir,
    pub excluded_nodes: &'a [String],
    pub is_rollback: bool,
    /// Set by the first check.
    pub baseline: OnceLock<Baseline>,
}

impl Health<'_> {
    /// Fails with the problems, unless the nodes of `steps` may be stopped within `time_max`.
    pub async fn wait(&self, steps: &[&Step], time_max: Duration) -> Result<()> {
        // A trial that is under way has stopped its node already, and may be the problem itself.
        if steps.iter().any(|step| step.is_on_trial)
            || steps.iter().all(|step| self.is_rollback && !step.is_control_plane)
        {
            return Ok(());
        }

        let started = Instant::now();
        loop {
            let problems = self.problems(&Status::read(self.data_dir, self.excluded_nodes, Depth::Verdict).await?);
            if problems.is_empty() {
                return Ok(());
            }
            ensure!(started.elapsed() < time_max, "the cluster is not healthy:\n  {}", problems.join("\n  "));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// A rollback may be the remedy for a problem, so it only protects etcd's quorum.
    fn problems(&self, status: &Status) -> Vec<String> {
        if !self.is_rollback {
            return self.baseline.get_or_init(|| Baseline::of(status)).obstacles(status);
        }
        let silent = status.etcd_members.iter().filter(|member| member.votes && member.version.is_none());
        let unexpected = silent.filter(|member| !self.excluded_nodes.contains(&member.name));
        unexpected.map(|member| format!("etcd member {}: {}", member.name, member.errors.join("; "))).collect()
    }
}
