//! Usage as the sum over processes, where no controller counts it.
//!
//! Pages that processes share count once for each, and the page cache not at all. The CPU time of a process is lost
//! when one outside of the group reaps it.

use std::time::Duration;

use coracle_files::proc::Stat;

use super::stats::{Stats, TICK_MILLIS};

/// Adds up the processes that still exist.
pub(super) fn measure(pids: &[i32]) -> Stats {
    let status = |pid: &i32| std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    sum(pids.iter().map(|pid| (Stat::of(pid).unwrap_or_default(), status(pid))))
}

/// Takes the files `stat` and `status` of each process. Source: proc_pid_status(5).
fn sum(processes: impl Iterator<Item = (Stat, String)>) -> Stats {
    let mut user = 0;
    let mut system = 0;
    let mut resident = 0;
    let mut anonymous = 0;
    let mut threads = 0;
    for (stat, status) in processes {
        let number = |key: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(key));
            line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0_u64)
        };
        user += stat.cpu_ticks[0] + stat.children_cpu_ticks[0];
        system += stat.cpu_ticks[1] + stat.children_cpu_ticks[1];
        resident += number("VmRSS:") << 10;
        anonymous += number("RssAnon:") << 10;
        threads += number("Threads:");
    }
    let time = |ticks: u64| Some(Duration::from_millis(ticks * TICK_MILLIS));
    let mut stats = Stats { threads: Some(threads), ..Stats::default() };
    (stats.cpu.total, stats.cpu.user, stats.cpu.system) = (time(user + system), time(user), time(system));
    (stats.memory.usage, stats.memory.rss) = (Some(resident), Some(anonymous));
    stats
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adds_up_processes_and_their_reaped_children() {
        let process = || {
            let stat = Stat { cpu_ticks: [100, 20], children_cpu_ticks: [3, 4], ..Stat::default() };
            (stat, "Name:\ta\nVmRSS:\t  2048 kB\nRssAnon:\t 1024 kB\nThreads:\t2\n".to_owned())
        };
        let stats = sum([process(), process(), Default::default()].into_iter());
        assert_eq!(stats.cpu.total, Some(Duration::from_millis(2540)));
        assert_eq!((stats.memory.working_set(), stats.memory.rss), (Some(4 << 20), Some(2 << 20)));
        assert_eq!(stats.threads, Some(4));
    }
}
