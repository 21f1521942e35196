//! Resource usage and OOM kills of a cgroup.

use super::{Cgroup, read};

/// Resource usage of a cgroup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Cumulative CPU time in nanoseconds.
    pub cpu: u64,
    /// Current memory usage in bytes.
    pub memory: u64,
    /// Memory usage excluding inactive file pages, which the kernel reclaims first.
    pub memory_working_set: u64,
    /// Bytes of anonymous memory.
    pub memory_rss: u64,
    /// The number of processes and threads.
    pub pids: u64,
}

impl Cgroup<'_> {
    /// Reads the usage. Counters that the kernel does not provide are zero.
    #[must_use]
    pub fn usage(&self) -> Usage {
        if self.all.skips("memory") {
            let stats = self.stats();
            return Usage {
                cpu: stats.cpu.total.and_then(|time| u64::try_from(time.as_nanos()).ok()).unwrap_or(0),
                memory: stats.memory.usage.unwrap_or(0),
                memory_working_set: stats.memory.working_set().unwrap_or(0),
                memory_rss: stats.memory.rss.unwrap_or(0),
                pids: stats.threads.unwrap_or(0),
            };
        }
        let v2 = self.all.is_v2();
        let text = |controller: &str, file: &str| {
            self.dir_of(controller).and_then(|dir| read(&dir.join(file)).ok()).unwrap_or_default()
        };
        let number = |controller: &str, file: &str| text(controller, file).trim().parse::<u64>().unwrap_or(0);
        let stat = text("memory", "memory.stat");
        let cpu =
            if v2 { field(&text("cpu", "cpu.stat"), "usage_usec") * 1000 } else { number("cpuacct", "cpuacct.usage") };
        let memory = number("memory", if v2 { "memory.current" } else { "memory.usage_in_bytes" });
        let inactive = field(&stat, if v2 { "inactive_file" } else { "total_inactive_file" });
        let rss = field(&stat, if v2 { "anon" } else { "total_rss" });
        Usage {
            cpu,
            memory,
            memory_working_set: memory.saturating_sub(inactive),
            memory_rss: rss,
            pids: number("pids", "pids.current"),
        }
    }

    /// Returns how many processes of the cgroup were OOM-killed.
    #[must_use]
    pub fn oom_kills(&self) -> u64 {
        let file = if self.all.is_v2() { "memory.events" } else { "memory.oom_control" };
        let dir = self.dir_of("memory");
        dir.and_then(|dir| read(&dir.join(file)).ok()).map_or(0, |text| field(&text, "oom_kill"))
    }
}

/// Returns the value of `key` from lines of the form `key number`.
pub(super) fn field(text: &str, key: &str) -> u64 {
    let mut lines = text.lines().filter_map(|line| line.split_once(' '));
    lines.find(|(name, _)| *name == key).and_then(|(_, number)| number.trim().parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_found_by_their_whole_name() {
        assert_eq!(field("oom_kill_disable 0\nunder_oom 0\noom_kill 3\n", "oom_kill"), 3);
        assert_eq!(field("", "oom_kill"), 0);
    }
}
