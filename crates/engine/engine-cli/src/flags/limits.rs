//! The flags for resource limits.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use coracle_engine::{IoLimitKind, IoRate, Resources};
use coracle_format::parse_size;

#[derive(Debug, Default, Args)]
pub(crate) struct LimitFlags {
    /// Memory limit, such as 512m.
    #[arg(long, short, value_name = "SIZE", value_parser = parse_size)]
    memory: Option<u64>,
    /// Limit of memory plus swap; -1 for unlimited swap [default: no swap with --memory].
    #[arg(long, value_name = "SIZE", value_parser = swap_limit, allow_negative_numbers = true)]
    memory_swap: Option<i64>,
    /// Memory that the container keeps when the host runs short.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    memory_reservation: Option<u64>,
    /// CPU limit as a number of CPUs, such as 1.5.
    #[arg(long, value_name = "NUMBER", value_parser = nano_cpus)]
    cpus: Option<u64>,
    /// Period of --cpu-quota [default: 100000].
    #[arg(long, value_name = "MICROSECONDS")]
    cpu_period: Option<u64>,
    /// CPU time that the container may use in each period.
    #[arg(long, value_name = "MICROSECONDS", allow_negative_numbers = true)]
    cpu_quota: Option<i64>,
    /// CPU weight relative to other containers [default: 1024].
    #[arg(long, short, value_name = "NUMBER")]
    cpu_shares: Option<u64>,
    /// CPUs that the container may run on, such as 0-3 or 0,2.
    #[arg(long, value_name = "LIST")]
    cpuset_cpus: Option<String>,
    /// NUMA nodes that the container may allocate from.
    #[arg(long, value_name = "LIST")]
    cpuset_mems: Option<String>,
    /// Maximum number of processes and threads; -1 for no limit.
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    pids_limit: Option<i64>,
    /// Block IO weight, from 10 to 1000.
    #[arg(long, value_name = "NUMBER")]
    blkio_weight: Option<u16>,
}

/// The limits that `update` cannot change.
#[derive(Debug, Args)]
pub(super) struct FixedLimitFlags {
    /// Limits the bytes per second read from a disk.
    #[arg(long, value_name = "DEVICE:RATE", value_parser = device_rate)]
    device_read_bps: Vec<(PathBuf, u64)>,
    /// Limits the bytes per second written to a disk.
    #[arg(long, value_name = "DEVICE:RATE", value_parser = device_rate)]
    device_write_bps: Vec<(PathBuf, u64)>,
    /// Limits the reads per second from a disk.
    #[arg(long, value_name = "DEVICE:RATE", value_parser = device_rate)]
    device_read_iops: Vec<(PathBuf, u64)>,
    /// Limits the writes per second to a disk.
    #[arg(long, value_name = "DEVICE:RATE", value_parser = device_rate)]
    device_write_iops: Vec<(PathBuf, u64)>,
    /// Preference of the host's OOM killer for the container, from -1000 to 1000.
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    oom_score_adj: Option<i32>,
}

impl LimitFlags {
    pub fn into_resources(self) -> Resources {
        Resources {
            memory: self.memory.unwrap_or(0),
            memory_swap: self.memory_swap.unwrap_or(0),
            memory_reservation: self.memory_reservation.unwrap_or(0),
            nano_cpus: self.cpus.unwrap_or(0),
            cpu_period: self.cpu_period.unwrap_or(0),
            cpu_quota: self.cpu_quota.unwrap_or(0),
            cpu_shares: self.cpu_shares.unwrap_or(0),
            cpuset_cpus: self.cpuset_cpus.unwrap_or_default(),
            cpuset_mems: self.cpuset_mems.unwrap_or_default(),
            pids: self.pids_limit.unwrap_or(0),
            io_weight: self.blkio_weight.unwrap_or(0),
            ..Resources::default()
        }
    }
}

impl FixedLimitFlags {
    pub fn add_to(self, resources: Resources) -> Resources {
        let by_kind = [
            (IoLimitKind::ReadBytes, self.device_read_bps),
            (IoLimitKind::WriteBytes, self.device_write_bps),
            (IoLimitKind::Reads, self.device_read_iops),
            (IoLimitKind::Writes, self.device_write_iops),
        ];
        let io_rates = by_kind
            .into_iter()
            .flat_map(|(kind, rates)| rates.into_iter().map(move |(device, rate)| IoRate { kind, device, rate }));
        Resources { io_rates: io_rates.collect(), oom_score_adj: self.oom_score_adj.unwrap_or(0), ..resources }
    }
}

fn swap_limit(text: &str) -> Result<i64> {
    Ok(if text == "-1" { -1 } else { parse_size(text)?.try_into()? })
}

fn nano_cpus(text: &str) -> Result<u64> {
    let cpus: f64 = text.parse()?;
    ensure!(cpus.is_finite() && cpus >= 0.0, "it must be a positive number");
    Ok((cpus * 1e9).round() as u64)
}

fn device_rate(text: &str) -> Result<(PathBuf, u64)> {
    let (device, rate) = text.rsplit_once(':').context("use DEVICE:RATE, such as /dev/sda:10mb")?;
    Ok((super::values::absolute_path(device)?.into(), parse_size(rate)?))
}
