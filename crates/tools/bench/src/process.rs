//! CPU time and memory of other processes.

use std::time::Duration;

use anyhow::{Context as _, Result};
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;

/// Returns the total user and system CPU seconds of the processes, including exited threads. Uses their CPU clocks,
/// because the 10 ms resolution of `/proc` is a tenth of the total of some measurements.
pub fn cpu_seconds(pids: &[u32]) -> Result<Option<f64>> {
    if pids.is_empty() {
        return Ok(None);
    }
    let mut total = Duration::ZERO;
    for pid in pids {
        total += cpu_time(*pid).with_context(|| format!("process {pid}: cannot read its CPU time"))?;
    }
    Ok(Some(total.as_secs_f64()))
}

fn cpu_time(pid: u32) -> Result<Duration> {
    /// The highest possible PID; a higher one would not fit into a clock ID. Source: `PID_MAX_LIMIT` of Linux.
    const PID_MAX: u32 = 1 << 22;
    // PID 0 would refer to the calling process.
    anyhow::ensure!((1..=PID_MAX).contains(&pid), "no such process");
    Ok(clock_getcpuclockid(Pid::from_raw(pid.cast_signed()))?.now()?.into())
}

/// Returns the total resident memory of the processes, in bytes.
pub fn resident_bytes(pids: &[u32]) -> Option<u64> {
    pids.iter()
        .map(|pid| {
            let text = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
            let line = text.lines().find(|line| line.starts_with("VmRSS:"))?;
            line.split_whitespace().nth(1)?.parse::<u64>().ok().map(|kib| kib * 1024)
        })
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_cpu_and_memory_of_own_process() {
        let own = [std::process::id()];
        assert!(cpu_seconds(&own).expect("a clock").is_some_and(|seconds| seconds > 0.0));
        assert!(resident_bytes(&own).is_some_and(|bytes| bytes > 0));
        assert!([0, 1 << 22, u32::MAX].iter().all(|pid| cpu_seconds(&[*pid]).is_err()));
    }
}
