//! Usage as the sum over processes, where no controller counts it.
//!
//! Pages that processes share count once for each, and the page cache not at all. The CPU time of a process is lost
//! when one outside of the group reaps it.

use std::time::Duration;

use super::stats::{Stats, TICK_MILLIS};

/// Adds up the processes that still exist.
pub(super) fn measure(pids: &[i32]) -> Stats {
    let read = |pid: &i32, file: &str| std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    sum(pids.iter().map(|pid| (read(pid, "stat"), read(pid, "status"))))
}

/// Takes the files `stat` and `status` of each process. Source: proc_pid_stat(5), proc_pid_status(5).
fn sum(processes: impl Iterator<Item = (String, String)>) -> Stats {
    let mut user = 0;
    let mut system = 0;
    let mut resident = 0;
    let mut anonymous = 0;
    let mut threads = 0;
    for (stat, status) in processes {
        let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
        let ticks = |position: usize| fields.get(position - 3).and_then(|text| text.parse().ok()).unwrap_or(0_u64);
        let number = |key: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(key));
            line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0_u64)
        };
        user += ticks(14) + ticks(16);
        system += ticks(15) + ticks(17);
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
            let stat = "7 (a) b) S 1 7 7 0 -1 0 9 9 0 0 100 20 3 4 20 0 2 0 55";
            (stat.to_owned(), "Name:\ta\nVmRSS:\t  2048 kB\nRssAnon:\t 1024 kB\nThreads:\t2\n".to_owned())
        };
        let stats = sum([process(), process(), Default::default()].into_iter());
        assert_eq!(stats.cpu.total, Some(Duration::from_millis(2540)));
        assert_eq!((stats.memory.working_set(), stats.memory.rss), (Some(4 << 20), Some(2 << 20)));
        assert_eq!(stats.threads, Some(4));
    }
}
