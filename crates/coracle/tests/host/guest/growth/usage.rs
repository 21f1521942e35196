//! Measures what a guest has in use.

use crate::guest::GuestCluster;

/// Each quantity, the script that prints it, and how much of it one namespace may add.
const QUANTITIES: [(&str, &str, i64); 7] = [
    ("OOM kills", "awk '/^oom_kill/ {print $2}' /proc/vmstat", 0),
    ("MiB of processes", "mib AnonPages", 512),
    ("MiB of the kernel", "mib 'SUnreclaim|VmallocUsed|Percpu|PageTables'", 96),
    ("MiB of tmpfs", "mib Shmem", 128),
    ("threads", "awk -F '[ /]' '{print $5}' /proc/loadavg", 500),
    ("tasks", "wget -qO- http://127.0.0.1:10249/metrics | awk '/^go_goroutines/ {print $2}'", 5000),
    ("descriptors", "cut -f 1 /proc/sys/fs/file-nr", 2000),
];
const MIB: &str = r#"mib() { awk "/^($1):/"' {sum += $2} END {print int(sum / 1024)}' /proc/meminfo; }"#;

/// In the order of [`QUANTITIES`].
pub struct Usage([i64; 7]);

impl Usage {
    pub fn measure(cluster: &GuestCluster) -> Self {
        Self(QUANTITIES.map(|(name, script, _)| cluster.ok(&format!("{MIB}\n{script}")).parse().expect(name)))
    }

    /// Prints what was added since `idle`, and fails if that is too much.
    pub fn check(&self, shape: &str, idle: &Self) {
        for (index, (name, _, added_max)) in QUANTITIES.into_iter().enumerate() {
            let added = self.0[index] - idle.0[index];
            println!("{shape}: {added:+} {name}");
            assert!(added <= added_max, "{shape} adds {added} {name}, and may add {added_max}");
        }
    }
}
