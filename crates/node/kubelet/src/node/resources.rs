//! Node capacity and allocatable resources. Source: `pkg/kubelet/nodestatus` `MachineInfo`, `pkg/kubelet/cm`
//! `GetNodeAllocatableReservation`.

use coracle_api_meta::Quantity;
use coracle_host::cgroup::{Ceiling, Limits};
use coracle_host::info::Machine;
use coracle_plan_pods::resources::{ResourceList, cpu_shares};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;

use super::limits;
use crate::context::{Context, blocking};
use crate::{Config, Reserved, Signal};

const HUGE_PAGES_DIR: &str = "/sys/kernel/mm/hugepages";

/// What the machine has and its cgroups allow, in the units of [`Reserved`].
#[derive(Debug, Clone, Default)]
pub(crate) struct Capacity {
    cpu_millis: u64,
    memory: u64,
    ephemeral_storage: u64,
    pids: u64,
    /// Whether a cgroup limits the processes of the pods together with those of Coracle.
    shares_pids: bool,
    /// Page size and total size of each pool, in bytes.
    huge_pages: Vec<(u64, u64)>,
}

impl Capacity {
    /// Huge page pools and the disk can be resized at any time, so they are read on every call.
    pub(crate) async fn of(ctx: &Context) -> Self {
        let root_dir = ctx.config.root_dir.clone();
        let machine = ctx.machine.clone();
        let ceiling = ctx.ceiling.clone();
        blocking(move || Self::read(&root_dir, &machine, &ceiling)).await
    }

    /// Blocks.
    pub(crate) fn read(root_dir: &std::path::Path, machine: &Machine, ceiling: &Ceiling) -> Self {
        Self {
            cpu_millis: (machine.cpus as u64 * 1000).min(ceiling.cpu().map_or(u64::MAX, |quota| quota.millis)),
            memory: machine.memory,
            ephemeral_storage: coracle_host::info::statfs(root_dir).map_or(0, |stat| stat.capacity),
            pids: limits::pids(ceiling).map_or(u64::MAX, |pids| pids.limit),
            shares_pids: ceiling.pids().is_some(),
            huge_pages: read_huge_pages(HUGE_PAGES_DIR.as_ref()),
        }
    }

    /// Source: `validateNodeAllocatable`.
    pub(crate) fn validate(&self, reserved: &Reserved) -> crate::Result<()> {
        for (name, reservation, capacity, unit) in [
            ("cpu", reserved.cpu_millis, self.cpu_millis, "m"),
            ("memory", reserved.memory, self.memory, ""),
            ("ephemeral-storage", reserved.ephemeral_storage, self.ephemeral_storage, ""),
            ("pid", reserved.pids, self.pids, ""),
        ] {
            if reservation > capacity {
                return Err(crate::Error::message(format!(
                    "invalid Node Allocatable configuration. Resource {name:?} has a reservation of {reservation}{unit}, capacity of {capacity}{unit}. Expected capacity >= reservation: lower --kube-reserved or --system-reserved"
                )));
            }
        }
        Ok(())
    }

    /// Returns `status.capacity`.
    pub(crate) fn total(&self, config: &Config) -> ResourceList {
        self.list(config, self.cpu_millis, self.memory, self.ephemeral_storage)
    }

    /// Returns `status.allocatable`: capacity less reservations and eviction thresholds. Huge pages do not count as memory.
    pub(crate) fn allocatable(&self, config: &Config) -> ResourceList {
        let reserved = &config.reserved;
        let pools = self.huge_pages.iter().map(|(_, total)| *total);
        let withheld = pools.chain([reserved.memory, config.eviction.withheld(Signal::MemoryAvailable, self.memory)]);
        let threshold = config.eviction.withheld(Signal::NodeFsAvailable, self.ephemeral_storage);
        let storage = self.ephemeral_storage.saturating_sub(threshold).saturating_sub(reserved.ephemeral_storage);
        let cpu_millis = self.cpu_millis.saturating_sub(reserved.cpu_millis);
        self.list(config, cpu_millis, withheld.fold(self.memory, u64::saturating_sub), storage)
    }

    fn list(&self, config: &Config, cpu_millis: u64, memory: u64, storage: u64) -> ResourceList {
        let memory = if memory.is_multiple_of(1024) { format!("{}Ki", memory >> 10) } else { memory.to_string() };
        let fixed = [
            ("cpu", Quantity::from_millis(signed(cpu_millis)).to_string()),
            ("memory", memory),
            ("ephemeral-storage", storage.to_string()),
            ("pods", config.pods_max.to_string()),
        ];
        let pools =
            self.huge_pages.iter().map(|(page, total)| (format!("hugepages-{}", binary(*page)), binary(*total)));
        let all = fixed.into_iter().map(|(name, amount)| (name.to_owned(), amount)).chain(pools);
        all.map(|(name, amount)| (name, ApiQuantity(amount))).collect()
    }

    /// Returns the limits of the cgroup that holds all pods. Source: `enforceNodeAllocatableCgroups`.
    pub(crate) fn pod_cgroup_limits(&self, reserved: &Reserved) -> Limits {
        // Without a reservation, a limit from an earlier start is lifted.
        let limit = |capacity: u64, reservation: u64| match reservation {
            0 => -1,
            _ => signed(capacity.saturating_sub(reservation)).max(1),
        };
        // Several pods that leak processes must leave room too.
        let spare_pids = if self.shares_pids { self.pids.saturating_sub(limits::pids_for_pods(self.pids)) } else { 0 };
        // One OOM kill must not take down every pod.
        let oom_group = (reserved.memory > 0).then(|| ("memory.oom.group".to_owned(), "0".to_owned()));
        Limits {
            cpu_shares: cpu_shares(signed(self.cpu_millis.saturating_sub(reserved.cpu_millis))),
            memory: limit(self.memory, reserved.memory),
            pids: limit(self.pids, reserved.pids.max(spare_pids)),
            unified: oom_group.into_iter().collect(),
            ..Limits::default()
        }
    }
}

fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// Formats bytes as a canonical binary quantity, such as `2Mi`.
fn binary(bytes: u64) -> String {
    let units = [(40, "Ti"), (30, "Gi"), (20, "Mi"), (10, "Ki")];
    let unit = units.into_iter().find(|(shift, _)| bytes != 0 && bytes.trailing_zeros() >= *shift);
    unit.map_or_else(|| bytes.to_string(), |(shift, suffix)| format!("{}{suffix}", bytes >> shift))
}

/// Returns the sizes of the machine's huge pages in bytes.
pub(crate) fn huge_page_sizes() -> Vec<u64> {
    read_huge_pages(HUGE_PAGES_DIR.as_ref()).into_iter().map(|(size, _)| size).collect()
}

fn read_huge_pages(dir: &std::path::Path) -> Vec<(u64, u64)> {
    let pools = std::fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|entry| {
        let name = entry.file_name();
        let kibibytes: u64 = name.to_str()?.strip_prefix("hugepages-")?.strip_suffix("kB")?.parse().ok()?;
        let pages: u64 = std::fs::read_to_string(entry.path().join("nr_hugepages")).ok()?.trim().parse().ok()?;
        Some((kibibytes << 10, pages.saturating_mul(kibibytes << 10)))
    });
    pools.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine() -> Capacity {
        Capacity { cpu_millis: 4000, memory: 8 << 30, ephemeral_storage: 10_240, pids: 1000, ..Capacity::default() }
    }

    fn text(list: &ResourceList) -> String {
        list.iter().map(|(name, amount)| format!("{name}={}", amount.0)).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn allocatable_excludes_reservations_and_huge_pages() {
        let sysfs = tempfile::tempdir().expect("directory");
        for (pool, pages) in [("hugepages-2048kB", "512\n"), ("hugepages-1048576kB", "0\n")] {
            std::fs::create_dir(sysfs.path().join(pool)).expect("directory");
            std::fs::write(sysfs.path().join(pool).join("nr_hugepages"), pages).expect("write");
        }
        let capacity = Capacity { huge_pages: read_huge_pages(sysfs.path()), ..machine() };
        let reserved = Reserved { cpu_millis: 500, memory: 1 << 30, ephemeral_storage: 216, pids: 0 };
        let config = Config { reserved, ..Config::default() };
        assert_eq!(
            text(&capacity.total(&config)),
            "cpu=4 ephemeral-storage=10240 hugepages-1Gi=0 hugepages-2Mi=1Gi memory=8388608Ki pods=110"
        );
        assert_eq!(
            text(&capacity.allocatable(&config)),
            "cpu=3500m ephemeral-storage=9000 hugepages-1Gi=0 hugepages-2Mi=1Gi memory=6189056Ki pods=110"
        );
    }

    #[test]
    fn reservations_limit_the_pod_cgroup() {
        let limits = |reserved| {
            let limits = machine().pod_cgroup_limits(&reserved);
            (limits.cpu_shares, limits.memory, limits.pids)
        };
        assert_eq!(limits(Reserved::default()), (4096, -1, -1));
        let reserved = Reserved { cpu_millis: 1000, memory: 1 << 30, ephemeral_storage: 0, pids: 100 };
        assert_eq!(limits(reserved), (3072, 7 << 30, 900));
    }

    #[test]
    fn all_pods_together_stay_below_a_limit_that_they_share_with_coracle() {
        let capacity = Capacity { shares_pids: true, ..machine() };
        let limits = [0, 500].map(|pids| capacity.pod_cgroup_limits(&Reserved { pids, ..Reserved::default() }).pids);
        assert_eq!(limits, [744, 500]);
    }

    #[test]
    fn rejects_reservations_above_capacity() {
        let error = machine().validate(&Reserved { cpu_millis: 4001, ..Reserved::default() }).expect_err("too much");
        assert!(error.to_string().contains(r#""cpu" has a reservation of 4001m, capacity of 4000m"#), "{error}");
    }
}
