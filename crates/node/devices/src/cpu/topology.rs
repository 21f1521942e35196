//! Which CPUs share a core, socket and NUMA node, and how to choose among them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::CpuSet;

/// The cores of a machine, grouped by socket and NUMA node. A core is the set of its hardware threads.
#[derive(Debug, Clone, Default)]
pub(crate) struct Topology {
    domains: Vec<Vec<BTreeSet<u32>>>,
}

impl Topology {
    /// Reads the online CPUs that the root cgroup may use. `sys` is `/sys`.
    pub(crate) fn read(sys: &Path) -> Result<Self, String> {
        let text = |path: &str| std::fs::read_to_string(sys.join(path)).ok();
        let list = |path: &str| text(path)?.parse::<CpuSet>().ok().map(|set| set.0).filter(|set| !set.is_empty());
        let mut cpus = list("devices/system/cpu/online").ok_or("cannot read /sys/devices/system/cpu/online")?;
        if let Some(allowed) = list("fs/cgroup/cpuset.cpus.effective").or_else(|| list("fs/cgroup/cpuset/cpuset.cpus"))
        {
            cpus = &cpus & &allowed;
        }
        let nodes = list("devices/system/node/online").unwrap_or_default().into_iter();
        let nodes: Vec<_> = nodes.filter_map(|node| list(&format!("devices/system/node/node{node}/cpulist"))).collect();
        let mut domains: BTreeMap<_, BTreeSet<BTreeSet<u32>>> = BTreeMap::new();
        for cpu in &cpus {
            let file = |name: &str| format!("devices/system/cpu/cpu{cpu}/topology/{name}");
            let threads = list(&file("thread_siblings_list")).map_or_else(|| [*cpu].into(), |all| &all & &cpus);
            let domain = (nodes.iter().position(|node| node.contains(cpu)), text(&file("physical_package_id")));
            domains.entry(domain).or_default().insert(threads);
        }
        Ok(Self { domains: domains.into_values().map(Vec::from_iter).collect() })
    }

    pub fn cpus(&self) -> BTreeSet<u32> {
        self.cores().flatten().copied().collect()
    }

    pub fn threads_per_core(&self) -> usize {
        self.cores().map(BTreeSet::len).max().unwrap_or(1)
    }

    /// Returns the CPUs of `free` whose whole core is free and has all its threads.
    pub fn whole_cores(&self, free: &BTreeSet<u32>) -> BTreeSet<u32> {
        let threads = self.threads_per_core();
        self.cores().filter(|core| core.len() == threads && core.is_subset(free)).flatten().copied().collect()
    }

    /// Chooses `count` of the `free` CPUs: from the fullest domain that suffices, whole cores first, and single
    /// threads from cores that are partly taken already. Source: kubelet `takeByTopologyNUMAPacked`.
    pub fn take(&self, free: &BTreeSet<u32>, count: usize) -> Option<BTreeSet<u32>> {
        let mut taken = BTreeSet::new();
        while taken.len() < count {
            let left = free - &taken;
            let needed = count - taken.len();
            let free_in = |cores: &[BTreeSet<u32>]| cores.iter().flatten().filter(|cpu| left.contains(cpu)).count();
            let sizes = self.domains.iter().map(|cores| (cores, free_in(cores))).filter(|(_, size)| *size > 0);
            let sufficient = sizes.clone().filter(|(_, size)| *size >= needed).min_by_key(|(_, size)| *size);
            let (cores, _) = sufficient.or_else(|| sizes.min_by_key(|(_, size)| Reverse(*size)))?;
            for core in cores.iter().filter(|core| core.is_subset(&left)) {
                if taken.len() + core.len() <= count {
                    taken.extend(core);
                }
            }
            let mut rest: Vec<BTreeSet<u32>> = cores.iter().map(|core| &(core & &left) - &taken).collect();
            rest.sort_by_key(BTreeSet::len);
            let missing = count - taken.len();
            taken.extend(rest.into_iter().flatten().take(missing));
        }
        Some(taken)
    }

    fn cores(&self) -> impl Iterator<Item = &BTreeSet<u32>> {
        self.domains.iter().flatten()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Two sockets with two cores each. CPU n shares its core with n + 4.
    pub fn machine() -> Topology {
        let sys = tempfile::tempdir().expect("directory");
        let cpus = sys.path().join("devices/system/cpu");
        for cpu in 0..8 {
            let dir = cpus.join(format!("cpu{cpu}/topology"));
            let core = cpu % 4;
            std::fs::create_dir_all(&dir).expect("directory");
            std::fs::write(dir.join("thread_siblings_list"), format!("{core},{}\n", core + 4)).expect("write");
            std::fs::write(dir.join("physical_package_id"), format!("{}\n", core / 2)).expect("write");
        }
        std::fs::write(cpus.join("online"), "0-7\n").expect("write");
        Topology::read(sys.path()).expect("topology")
    }

    #[test]
    fn packs_cores_and_sockets() {
        let machine = machine();
        for (free, count, expected) in [
            ("0-7", 2, Some("0,4")),
            ("1-7", 1, Some("4")),
            ("1-7", 2, Some("1,5")),
            ("1-7", 4, Some("2-3,6-7")),
            ("1-7", 5, Some("2-4,6-7")),
            ("1-7", 8, None),
        ] {
            let taken = machine.take(&free.parse::<CpuSet>().expect("list").0, count);
            assert_eq!(taken.map(|cpus| CpuSet(cpus).to_string()).as_deref(), expected, "{count} of {free}");
        }
    }
}
