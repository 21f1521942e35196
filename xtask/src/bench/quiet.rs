//! Keeps figures from a busy machine out of the manual.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

/// The share of all cores that other work may take.
const BUSY_SHARE_MAX: f64 = 0.05;
const SAMPLE: Duration = Duration::from_secs(2);
const PATIENCE: Duration = Duration::from_secs(300);
/// In the flags of `/proc/PID/stat`.
const KERNEL_THREAD: u64 = 0x0020_0000;

/// The processes that ran before a benchmark, with their CPU time then.
pub struct Others {
    ticks: BTreeMap<u32, f64>,
    machine_ticks: f64,
}

/// Waits until the machine is idle.
pub fn wait() -> Result<Others> {
    let began = Instant::now();
    loop {
        let (busy_before, before) = machine_ticks()?;
        std::thread::sleep(SAMPLE);
        let (busy, all) = machine_ticks()?;
        let share = (busy - busy_before) / (all - before);
        if share <= BUSY_SHARE_MAX {
            return Ok(Others { ticks: process_ticks()?, machine_ticks: all });
        }
        if began.elapsed() > PATIENCE {
            bail!("the machine is {:.0} % busy: stop other work", share * 100.0);
        }
    }
}

impl Others {
    /// Fails if these processes, or children of theirs that have ended, have worked meanwhile.
    pub fn ensure_stayed_idle(&self) -> Result<()> {
        let now = process_ticks()?;
        let used: f64 = self.ticks.iter().filter_map(|(pid, before)| Some((now.get(pid)? - before).max(0.0))).sum();
        let share = used / (machine_ticks()?.1 - self.machine_ticks);
        ensure!(share <= BUSY_SHARE_MAX, "other programs took {:.0} % of the machine during the run", share * 100.0);
        Ok(())
    }
}

/// Returns the ticks in which the cores were busy or stolen, and all ticks.
fn machine_ticks() -> Result<(f64, f64)> {
    let stat = fs::read_to_string("/proc/stat")?;
    let ticks: Vec<f64> = stat.split_whitespace().skip(1).take(8).map(str::parse).collect::<Result<_, _>>()?;
    let all: f64 = ticks.iter().sum();
    Ok((all - ticks.get(3..5).context("/proc/stat is too short")?.iter().sum::<f64>(), all))
}

fn process_ticks() -> Result<BTreeMap<u32, f64>> {
    let pids = fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let ticks = |pid: u32| Some((pid, ticks_of(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)?));
    Ok(pids.filter(|pid| *pid != std::process::id()).filter_map(ticks).collect())
}

/// Returns the CPU time of a process and of its children that have ended. Kernel threads work for the benchmark, and init
/// or a user's systemd adopts the benchmark's daemons.
fn ticks_of(stat: &str) -> Option<f64> {
    let (process, fields) = stat.rsplit_once(") ")?;
    let fields: Vec<&str> = fields.split(' ').collect();
    let is_program = fields.get(6)?.parse::<u64>().ok()? & KERNEL_THREAD == 0;
    let adopts = process.starts_with("1 (") || process.ends_with(" (systemd");
    let times = if adopts { 11..13 } else { 11..15 };
    fields.get(times).filter(|_| is_program)?.iter().map(|ticks| ticks.parse::<f64>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_programs_with_their_children_and_no_kernel_thread() {
        let stat = |flags: u64| format!("7 (a) b) S 1 7 7 0 -1 {flags} 500 600 0 0 1 20 300 4000 20 0 1 0 9");
        assert_eq!(ticks_of(&stat(0x40_0100)), Some(4321.0));
        assert_eq!(ticks_of(&stat(0x20_8040)), None);
    }

    #[test]
    fn does_not_count_adopted_processes() {
        let stat = |process: &str| format!("{process} S 1 7 7 0 -1 0 500 600 0 0 1 20 300 4000 20 0 1 0 9");
        let ticks = ["1 (init)", "900 (systemd)", "11 (sh)"].map(|process| ticks_of(&stat(process)));
        assert_eq!(ticks, [Some(21.0), Some(21.0), Some(4321.0)]);
    }
}
