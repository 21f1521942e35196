//! Applies restart policies after the host has restarted. Source: Docker's `daemon.restore`.

use coracle_host::info;
use rustix::time::{ClockId, clock_gettime};

use crate::{Container, Engine, Phase, RestartPolicy, Result, Status};

impl Engine {
    /// Starts the containers whose restart policy asks for it, the oldest first, and returns each with the result. It can be
    /// called at any time: a container that the user has stopped since the host booted stays stopped.
    pub fn restore(&self) -> Result<Vec<(Container, Result<()>)>> {
        let booted_at = info::now_nanos() - clock_gettime(ClockId::Boottime).tv_sec * 1_000_000_000;
        let boot_id = info::boot_id();
        let (mut containers, _) = self.containers()?;
        containers.retain(|Container { record, status, .. }| {
            // Earlier releases did not record the boot.
            let is_of_earlier_boot =
                if status.boot_id.is_empty() { status.started_at < booted_at } else { status.boot_id != boot_id };
            is_restored(record.config.restart, status, is_of_earlier_boot)
        });
        let start = |container: Container| {
            let result = self.start(&container, [false; 3], None).map(drop);
            (container, result)
        };
        let results = containers.into_iter().rev().map(start).collect();
        // The boot may have loaded a saved firewall. An ordinary user's tables are in no such file.
        if !coracle_host::rootless::is_active() {
            crate::network::delete_stale_tables(self)?;
        }
        Ok(results)
    }
}

fn is_restored(policy: RestartPolicy, status: &Status, is_of_earlier_boot: bool) -> bool {
    status.phase == Phase::Exited
        && match policy {
            RestartPolicy::No => false,
            RestartPolicy::Always => status.interrupted || is_of_earlier_boot,
            RestartPolicy::UnlessStopped => status.interrupted,
            RestartPolicy::OnFailure(_) => status.interrupted && status.exit_code != 0,
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_always_overrides_a_stop_and_only_after_a_reboot() {
        let policies =
            [RestartPolicy::No, RestartPolicy::Always, RestartPolicy::UnlessStopped, RestartPolicy::OnFailure(0)];
        for (phase, interrupted, exit_code, has_rebooted, expected) in [
            (Phase::Exited, true, 255, true, [false, true, true, true]),
            (Phase::Exited, true, 0, true, [false, true, true, false]),
            (Phase::Exited, false, 137, true, [false, true, false, false]),
            (Phase::Exited, false, 137, false, [false; 4]),
            (Phase::Created, false, 0, true, [false; 4]),
        ] {
            let status = Status { phase, interrupted, exit_code, ..Status::default() };
            assert_eq!(policies.map(|policy| is_restored(policy, &status, has_rebooted)), expected, "{status:?}");
        }
    }
}
