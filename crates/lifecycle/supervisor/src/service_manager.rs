//! Finds out whether this process is a service of systemd, or only runs in the script of another service.

/// Returns whether a service manager has started this process and waits for its readiness.
///
/// `NOTIFY_SOCKET` alone does not say so, because each child of a service inherits it. Source: systemd.exec(5).
#[must_use]
pub fn is_service() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
        && is_main_process(main_pid(), std::process::id(), coracle_upgrade::guard::parent_if_guard)
}

fn main_pid() -> Option<u32> {
    std::env::var("SYSTEMD_EXEC_PID").ok()?.parse().ok()
}

/// During an upgrade, the main process is the `guard`, and the node is its child.
fn is_main_process(main_pid: Option<u32>, own_pid: u32, guard: impl FnOnce() -> Option<u32>) -> bool {
    // Other service managers, and systemd before 248, do not name the process.
    main_pid.is_none_or(|main_pid| main_pid == own_pid || guard() == Some(main_pid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_main_process_and_the_child_of_its_guard_are_the_service() {
        for (main_pid, guard, expected) in [
            (None, None, true),
            (Some(7), None, true),
            (Some(6), None, false),
            (Some(6), Some(6), true),
            (Some(5), Some(6), false),
        ] {
            assert_eq!(is_main_process(main_pid, 7, || guard), expected, "{main_pid:?} {guard:?}");
        }
    }
}
