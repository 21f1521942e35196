//! What a machine uses, and by how much that may grow.

use std::fmt::Write as _;

use anyhow::{Context as _, Result, ensure};

use crate::cluster::host::Host;

struct Resource {
    name: &'static str,
    /// Prints the amount. `$pids` are the directories in `/proc` of Coracle's processes and of pods.
    script: &'static str,
    /// `docs/reference/benchmarks.md` states these bounds.
    growth_max: u64,
}

const fn resource(name: &'static str, growth_max: u64, script: &'static str) -> Resource {
    Resource { name, script, growth_max }
}

const RESOURCES: [Resource; 11] = [
    resource("private memory, KiB", 8 << 10, "for pid in $pids; do cat $pid/smaps_rollup; done | sum Pss_Anon:"),
    resource("processes", 0, "wc -w <<<$pids"),
    // Pools keep idle threads and connections for a while.
    resource("threads", 4, "for pid in $pids; do ls $pid/task; done | wc -l"),
    resource("descriptors", 8, "for pid in $pids; do ls $pid/fd; done | wc -l"),
    resource("mounts", 0, "wc -l </proc/self/mountinfo"),
    resource("lines of rules", 0, "nft list ruleset | wc -l"),
    resource("links and routes", 0, "{ ip -brief link; ip -4 route show table all; ip netns; } | wc -l"),
    resource("fixed neighbors", 0, "{ ip neighbor show nud permanent; bridge fdb | grep dst || true; } | wc -l"),
    resource(
        "cgroups",
        0,
        "cd /run; for name in coracle-????????; do find /sys/fs/cgroup/*/$name /sys/fs/cgroup/$name -type d 2>/dev/null || true; done | wc -l",
    ),
    // Logs and the store are at another point of their rotation and compaction.
    resource("files", 8, "find data var /run -xdev | wc -l"),
    resource("disk, KiB", 16 << 10, "du -sxck data var /run | tail -n 1 | cut -f 1"),
];

/// The amounts of [`RESOURCES`] on one machine.
pub struct Usage {
    machine: String,
    amounts: Vec<u64>,
}

impl Usage {
    pub fn of(host: &Host) -> Result<Self> {
        let prelude = r#"pids=$(grep -LxE 'bash|cat|grep|sed' /proc/[0-9]*/comm | sed 's|/comm$||' || true)
            sum() { awk -v field=$1 '$1 == field { sum += $2 } END { print sum }'; }"#;
        let amount = |resource: &Resource| {
            host.sh(&format!("{prelude}\n{}", resource.script))?.parse().with_context(|| resource.name)
        };
        Ok(Self {
            machine: host.machine.name().to_owned(),
            amounts: RESOURCES.iter().map(amount).collect::<Result<_>>()?,
        })
    }
}

/// Returns each machine's name with each resource and its two amounts.
fn pairs<'a>(before: &'a [Usage], after: &'a [Usage]) -> impl Iterator<Item = (&'a str, &'a Resource, u64, u64)> {
    before.iter().zip(after).flat_map(|(before, after)| {
        let amounts = RESOURCES.iter().zip(&before.amounts).zip(&after.amounts);
        amounts.map(|((resource, old), new)| (before.machine.as_str(), resource, *old, *new))
    })
}

pub fn report(before: &[Usage], after: &[Usage]) -> String {
    let mut report =
        format!("{:<8}{:<22}{:>10}{:>10}{:>12}\n", "machine", "resource", "before", "after", "may grow by");
    for (machine, resource, before, after) in pairs(before, after) {
        let _ = writeln!(report, "{machine:<8}{:<22}{before:>10}{after:>10}{:>12}", resource.name, resource.growth_max);
    }
    report
}

pub fn ensure_returned(before: &[Usage], after: &[Usage]) -> Result<()> {
    for (machine, resource, before, after) in pairs(before, after) {
        ensure!(after <= before + resource.growth_max, "{} of {machine}: from {before} to {after}", resource.name);
    }
    Ok(())
}
