//! Block IO limits of a cgroup.

use serde::{Deserialize, Serialize};

use super::{Cgroup, write};
use crate::Result;

/// What an [`IoLimit`] limits, per second.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum IoLimitKind {
    /// Bytes read.
    ReadBytes,
    /// Bytes written.
    WriteBytes,
    /// Read operations.
    Reads,
    /// Write operations.
    Writes,
}

/// A rate limit on one block device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IoLimit {
    /// What is counted.
    pub kind: IoLimitKind,
    /// The major and minor number of a whole disk.
    pub device: (u32, u32),
    /// The maximum per second, in bytes or operations.
    pub rate: u64,
}

impl Cgroup<'_> {
    /// Applies a rate limit. Fails if the kernel cannot throttle block IO.
    pub fn limit_io(&self, limit: IoLimit) -> Result<()> {
        let IoLimit { kind, device: (major, minor), rate } = limit;
        let (v1_name, v2_key) = match kind {
            IoLimitKind::ReadBytes => ("read_bps", "rbps"),
            IoLimitKind::WriteBytes => ("write_bps", "wbps"),
            IoLimitKind::Reads => ("read_iops", "riops"),
            IoLimitKind::Writes => ("write_iops", "wiops"),
        };
        if self.all.is_v2() {
            return write(&self.existing_file("io", "io.max")?, &format!("{major}:{minor} {v2_key}={rate}"));
        }
        let file = self.existing_file("blkio", &format!("blkio.throttle.{v1_name}_device"))?;
        write(&file, &format!("{major}:{minor} {rate}"))
    }

    /// Sets the relative weight, from 10 to 1000. Fails if no IO scheduler of the kernel has weights.
    pub fn set_io_weight(&self, weight: u16) -> Result<()> {
        if !self.all.is_v2() {
            return write(&self.existing_file("blkio", "blkio.bfq.weight")?, &weight.to_string());
        }
        match self.existing_file("io", "io.bfq.weight") {
            Ok(file) => write(&file, &weight.to_string()),
            // Source: runc `ConvertBlkIOToIOWeightValue`.
            Err(_) => {
                let scaled = 1 + u32::from(weight.saturating_sub(10)) * 9999 / 990;
                write(&self.existing_file("io", "io.weight")?, &scaled.to_string())
            }
        }
    }
}
