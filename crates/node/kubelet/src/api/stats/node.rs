//! The node in `/stats/summary`. Blocks.

use std::path::Path;

use coracle_cri::{FsUsage, InterfaceStats};
use coracle_host::cgroup::Ceiling;
use coracle_host::info;
use coracle_host::process::Stat;
use coracle_json::{Value, json};
use coracle_plan_pods::qos::QosClass;

use super::{Summary, file_system, memory, network, time};
use crate::cgroups::CgroupTree;
use crate::node::limits;

/// `USER_HZ` is 100 on every supported architecture.
const TICK_NANOS: u64 = 10_000_000;

impl Summary<'_> {
    /// `images` is `None` if the runtime did not report it. Source: `stats/v1alpha1` NodeStats.
    pub(super) fn node(&mut self, images: Option<&FsUsage>) -> Value {
        let ctx = self.ctx;
        let at = time(self.now);
        let meminfo = read("/proc/meminfo");
        let vmstat = read("/proc/vmstat");
        let bytes = |key: &str| field(&meminfo, key) << 10;
        let booted = field(&read("/proc/stat"), "btime").cast_signed() * 1_000_000_000;
        let mut node = json!({
            "nodeName": ctx.config.node_name,
            "startTime": time(booted),
            "systemContainers": self.system_containers(booted),
            "cpu": self.cpu("node", booted, self.now, limits::cpu_usage_nanos(&ctx.ceiling)),
            "memory": node_memory(&at, ctx.machine.memory, ctx.ceiling.memory().map(|it| it.used), &meminfo, &vmstat),
            "swap": {"time": at, "swapAvailableBytes": bytes("SwapFree:"), "swapUsageBytes": info::swap_used()},
        });
        for resource in ["cpu", "memory", "io"].into_iter().filter(|resource| self.is_full || *resource != "io") {
            add_pressure(&mut node, resource, &at, &read(&format!("/proc/pressure/{resource}")));
        }
        if !self.is_full {
            return node;
        }
        let interfaces = InterfaceStats::parse_all(&read("/proc/thread-self/net/dev"));
        let routes = read("/proc/thread-self/net/route");
        node["network"] = network(&at, default_interface(&routes).unwrap_or("eth0"), &interfaces);
        node["fs"] = file_system(&at, self.disk, None);
        if let Some(images) = images {
            let disk = info::statfs(Path::new(&images.mountpoint)).ok();
            let usage = file_system(&at, disk, Some((images.used_bytes, images.inodes_used)));
            node["runtime"] = json!({"imageFs": usage.clone(), "containerFs": usage});
        }
        if let Some(pids) = limits::pids(&ctx.ceiling) {
            node["rlimit"] = json!({"time": at, "maxpid": pids.limit, "curproc": pids.used});
        }
        node
    }

    fn system_containers(&mut self, booted: i64) -> Value {
        let config = &self.ctx.config;
        let pods = CgroupTree::of(config).class_path(QosClass::Guaranteed);
        let pods_limit = self.ctx.machine.memory.saturating_sub(config.reserved.memory);

        let mut all = vec![self.kubelet(booted)];
        all.extend(config.runtime_cgroup.as_ref().and_then(|path| self.system_cgroup("runtime", path, booted, None)));
        all.extend(self.system_cgroup("pods", &pods, booted, Some(pods_limit)));
        Value::Array(all.into_iter().collect())
    }

    /// Returns this process, which also holds the built-in runtime.
    fn kubelet(&mut self, booted: i64) -> Value {
        let stat = Stat::of("self").unwrap_or_default();
        let status = read("/proc/self/status");
        let started = booted + (stat.start_ticks * TICK_NANOS).cast_signed();
        let resident = field(&status, "VmRSS:") << 10;
        let mut value = json!({
            "name": "kubelet",
            "startTime": time(started),
            "cpu": self.cpu("kubelet", started, self.now, stat.cpu_ticks.iter().sum::<u64>() * TICK_NANOS),
            "memory": {
                "time": time(self.now),
                "usageBytes": resident,
                "workingSetBytes": resident,
                "rssBytes": field(&status, "RssAnon:") << 10,
                "pageFaults": stat.minor_faults + stat.major_faults,
                "majorPageFaults": stat.major_faults,
            },
        });

        // The kernel keeps pressure figures only for cgroups.
        let groups = read("/proc/self/cgroup");
        if let Some(path) = groups.lines().find_map(|line| line.strip_prefix("0::")).filter(|_| self.is_full) {
            self.add_swap_and_pressure(&mut value, &time(self.now), path);
            value["swap"] = json!({"time": time(self.now), "swapUsageBytes": field(&status, "VmSwap:") << 10});
        }
        value
    }

    /// Returns the figures of a cgroup, if it exists.
    fn system_cgroup(&mut self, name: &str, path: &str, booted: i64, limit: Option<u64>) -> Option<Value> {
        let stats = self.groups.as_ref()?.group(path).ok()?.stats();
        let nanos = u64::try_from(stats.cpu.total?.as_nanos()).ok()?;
        let at = time(self.now);
        let mut value = json!({
            "name": name,
            "startTime": time(booted),
            "cpu": self.cpu(name, booted, self.now, nanos),
            "memory": memory(&at, &stats.memory, limit),
        });

        if self.is_full {
            self.add_swap_and_pressure(&mut value, &at, path);
        }
        Some(value)
    }
}

/// Returns the node's working set in bytes. Under a limit of memory, it is the working set of the limited cgroup.
pub(crate) fn node_working_set(ceiling: &Ceiling) -> u64 {
    ceiling.memory().map_or_else(|| working_set(&read("/proc/meminfo")), |allowed| allowed.used)
}

/// `limited` is the working set of a cgroup that limits the node. The machine's other figures do not describe such a node.
fn node_memory(at: &str, capacity: u64, limited: Option<u64>, meminfo: &str, vmstat: &str) -> Value {
    let used = limited.unwrap_or_else(|| working_set(meminfo));
    let mut memory = json!({"time": at, "availableBytes": capacity.saturating_sub(used), "workingSetBytes": used});
    if limited.is_none() {
        memory["usageBytes"] = json!(used + (field(meminfo, "Inactive(file):") << 10));
        memory["rssBytes"] = json!(field(meminfo, "AnonPages:") << 10);
        memory["pageFaults"] = json!(field(vmstat, "pgfault"));
        memory["majorPageFaults"] = json!(field(vmstat, "pgmajfault"));
    }
    memory
}

/// Anonymous memory and the page cache without its inactive part, which is what cAdvisor reads from the root cgroup.
fn working_set(meminfo: &str) -> u64 {
    let lists = ["Active(anon):", "Inactive(anon):", "Active(file):", "Unevictable:"];
    lists.into_iter().map(|list| field(meminfo, list) << 10).sum()
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// Returns the number that follows `key` at the start of a line, or 0.
fn field(text: &str, key: &str) -> u64 {
    let mut lines = text.lines().map(str::split_whitespace);
    lines.find_map(|mut words| words.next().filter(|word| *word == key).and(words.next())?.parse().ok()).unwrap_or(0)
}

/// Returns the interface of the IPv4 default route.
fn default_interface(routes: &str) -> Option<&str> {
    let mut lines = routes.lines().map(str::split_whitespace);
    lines.find_map(|mut words| words.next().filter(|_| words.next() == Some("00000000")))
}

/// Adds the content of a pressure file to the figures of a node, pod or container.
pub(super) fn add_pressure(figures: &mut Value, resource: &str, at: &str, text: &str) {
    let Some(psi) = pressure(text) else { return };
    figures[resource]["psi"] = psi;
    if resource == "io" {
        figures[resource]["time"] = json!(at);
    }
}

/// Converts lines such as `some avg10=0.00 avg60=0.00 avg300=0.00 total=0`. Source: the kernel's `accounting/psi`.
fn pressure(text: &str) -> Option<Value> {
    let mut psi = coracle_json::Map::new();
    for line in text.lines() {
        let (kind, rest) = line.split_once(' ')?;
        let pairs = rest.split(' ').filter_map(|pair| {
            let (key, number) = pair.split_once('=')?;
            Some((key.to_owned(), coracle_json::from_slice::<Value>(number.as_bytes()).ok()?))
        });
        psi.insert(kind.to_owned(), pairs.collect::<coracle_json::Map>().into());
    }
    (!psi.is_empty()).then(|| psi.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_files_of_the_kernel() {
        assert_eq!(field("pgfault_x 1\npgfault 2\n", "pgfault"), 2);
        assert_eq!(default_interface("Iface\tDestination\nbr0\t0002A8C0\nwlan0\t00000000\n"), Some("wlan0"));
        assert_eq!(pressure("some avg10=1.50 total=7\n"), Some(json!({"some": {"avg10": 1.5, "total": 7}})));
        assert_eq!(pressure(""), None);
    }

    #[test]
    fn the_working_set_includes_the_active_page_cache() {
        let meminfo = "Active(anon): 1 kB\nInactive(anon): 2 kB\nActive(file): 4 kB\nInactive(file): 8 kB\n";
        assert_eq!(working_set(meminfo), 7 << 10);
    }

    #[test]
    fn a_node_in_a_limited_cgroup_reports_no_memory_of_the_machine() {
        let memory = |limited| node_memory("now", 700, limited, "AnonPages: 4 kB\n", "");
        assert_eq!(memory(Some(100)), json!({"time": "now", "availableBytes": 600, "workingSetBytes": 100}));
        assert_eq!(memory(None)["rssBytes"].as_u64(), Some(4096));
    }
}
