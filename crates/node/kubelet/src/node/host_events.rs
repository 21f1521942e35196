//! The Events about the host: what is amiss at the start, and the kills of its OOM killer.

use std::fs::File;
use std::io::{ErrorKind, Read, Seek as _, SeekFrom};
use std::os::unix::fs::OpenOptionsExt as _;

use coracle_host::fs::OFlags;

use crate::context::{Ctx, blocking};
use crate::dns::HostConfig;

/// The first kernel with the tmpfs option `noswap`.
const NOSWAP_KERNEL: (u32, u32) = (6, 4);
/// The size of the kernel's largest log record.
const RECORD_BYTES_MAX: usize = 8 << 10;
/// How many records are read at a time.
const RECORDS_MAX: usize = 4096;

pub(super) async fn run(ctx: Ctx) {
    // Not readable without root or in a container.
    let mut log = open_kernel_log().inspect_err(|error| tracing::debug!(%error, "failed to open /dev/kmsg")).ok();
    report_settings(&ctx).await;

    while let Some(log) = &mut log {
        tokio::time::sleep(ctx.config.monitor_interval).await;
        for message in oom_messages(log) {
            ctx.events.warning(&ctx.node_reference(), "SystemOOM", &message);
        }
    }
    std::future::pending().await
}

async fn report_settings(ctx: &Ctx) {
    let path = ctx.config.resolv_conf.clone();
    if let Some(excess) = blocking(move || HostConfig::read(&path)).await.excess_searches() {
        let message = format!("Resolv.conf file '{}' contains {excess}!", ctx.config.resolv_conf.display());
        ctx.events.warning(&ctx.node_reference(), "CheckLimitsForResolvConf", &message);
    }

    if ctx.machine.swap > 0 && coracle_host::info::kernel_version() < NOSWAP_KERNEL {
        let message = "The tmpfs noswap option is not supported. Memory-backed volumes (e.g. secrets, emptyDirs, etc.) \
                       might be swapped to disk and should no longer be considered secure.";
        ctx.events.warning(&ctx.node_reference(), "PossibleMemoryBackedVolumesOnDisk", message);
    }
}

/// Opens the log at its end. Reading it never blocks.
fn open_kernel_log() -> std::io::Result<File> {
    let mut log = File::options().read(true).custom_flags(OFlags::NONBLOCK.bits().cast_signed()).open("/dev/kmsg")?;
    log.seek(SeekFrom::End(0))?;
    Ok(log)
}

/// Reads the new records, one for each call of `read`, and returns the messages of their Events.
fn oom_messages(log: &mut impl Read) -> Vec<String> {
    let mut messages = Vec::new();
    let mut buffer = vec![0; RECORD_BYTES_MAX];
    for _ in 0..RECORDS_MAX {
        match log.read(&mut buffer) {
            // The kernel has overwritten records that were not yet read.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => {}
            Ok(0) | Err(_) => break,
            Ok(length) => messages.extend(oom_message(&String::from_utf8_lossy(&buffer[..length]))),
        }
    }
    messages
}

/// Describes a kill for lack of the host's memory. One at the limit of a cgroup shows in its container's status instead.
/// Source: `dump_oom_victim` of the kernel.
fn oom_message(record: &str) -> Option<String> {
    let (header, text) = record.split_once(';')?;
    // Higher priorities are those of records that a process has written.
    header.split(',').next()?.parse::<u8>().ok().filter(|priority| *priority < 8)?;

    let fields = text.lines().next()?.strip_prefix("oom-kill:constraint=")?;
    let (_, task) = fields.split_once(",task=").filter(|_| !fields.starts_with("CONSTRAINT_MEMCG"))?;
    let (name, rest) = task.rsplit_once(",pid=")?;
    Some(format!("System OOM encountered, victim process: {name}, pid: {}", rest.split(',').next()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_hosts_own_oom_kills_are_reported() {
        let record = |priority: u8, constraint: &str| {
            format!(
                "{priority},811,5,-;oom-kill:constraint={constraint},nodemask=(null),cpuset=/,mems_allowed=0,global_oom,\
                 task_memcg=/a,task=b,pid=1,pid=42,uid=0\n"
            )
        };
        let records = [record(6, "CONSTRAINT_MEMCG"), record(14, "CONSTRAINT_NONE"), record(6, "CONSTRAINT_NONE")];
        let mut log = records[0].as_bytes().chain(records[1].as_bytes()).chain(records[2].as_bytes());
        assert_eq!(oom_messages(&mut log), ["System OOM encountered, victim process: b,pid=1, pid: 42"]);
    }
}
