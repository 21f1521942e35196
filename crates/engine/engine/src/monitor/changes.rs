//! What a monitor does for a container while it runs: changes of its configuration, and health checks.

use std::time::Instant;

use super::Monitor;
use crate::Result;
use crate::change::Change;

impl Monitor {
    /// Makes the change and saves it, or does neither.
    pub(super) fn change(&mut self, change: &Change) -> Result<()> {
        let Self { engine, container, run, .. } = self;
        let mut changed = container.clone();
        changed.record.config = change.apply(container.config(), run.is_some())?;
        let config = changed.record.config.clone();
        let Some(run) = run else { return engine.save_change(container, config, change) };
        // A name must be free before DNS has it. The other changes are saved only if the kernel takes them.
        let result = match change {
            Change::Rename(_) => {
                engine.save_change(container, config, change).and_then(|()| run.adapt(engine, container))
            }
            _ => run.adapt(engine, &changed).and_then(|()| engine.save_change(container, config, change)),
        };
        if result.is_err() {
            let reverted = run.adapt(engine, container);
            self.report("revert a change", reverted);
        }
        if let (Some(run), Change::Connect(_) | Change::Disconnect(_)) = (&self.run, change) {
            let written = run.publish_network(&self.engine, &mut self.container, None);
            self.report("update the files in /etc", written);
            self.engine.save_status(&self.container)?;
        }
        result
    }

    /// Begins a health check if one is due, or takes the result of one that `has_ended`.
    pub(super) fn check_health(&mut self, has_ended: bool) {
        let Self { engine, container, run: Some(run), .. } = self else { return };
        let is_due = run.checks.as_ref().and_then(|checks| checks.due()).is_some_and(|due| due <= Instant::now());
        if !is_due && !has_ended {
            return;
        }
        // A check of a container that is paused or exiting says nothing.
        let is_skipped = run.shim.exit().is_some() || run.is_paused(engine);
        let (Some(checks), Some(health)) = (&mut run.checks, &mut container.status.health) else { return };
        let before = health.status;
        if is_skipped {
            checks.skip(health);
        } else if has_ended {
            checks.finish(health);
            let after = health.status;
            let saved = engine.save_status(container);
            if after != before {
                engine.record_for(container, &format!("health_status: {}", after.name()), &[]);
            }
            self.report("save the health", saved);
        } else {
            // In case it cannot begin.
            checks.skip(health);
            let begun = checks.begin(container);
            self.report("check the health", begun);
        }
    }
}
