//! Tests that the kernel enforces cgroup limits. They run on this host and, through `the_suite_passes_on_cgroup_v2`, in
//! a guest with cgroup v2 only.

use std::io::Write as _;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use coracle_guest::{File, Guest, Options};
use coracle_host::cgroup::stats::Stats;
use coracle_host::cgroup::{Cgroup, Cgroups, DeviceRule, Limits};

/// A shell that is moved into a cgroup before its script starts.
struct Shell(Child);

impl Shell {
    fn start(group: &Cgroup<'_>, script: &str) -> Self {
        let mut command = Command::new("sh");
        command.args(["-c", &format!("read go; {script}")]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        group.add(i32::try_from(child.id()).unwrap()).unwrap();
        child.stdin.take().unwrap().write_all(b"go\n").unwrap();
        Self(child)
    }

    fn output(self) -> Output {
        self.0.wait_with_output().unwrap()
    }
}

/// Runs `test` with a cgroup that is removed afterwards, even on panic.
fn with_group(name: &str, test: impl FnOnce(&Cgroups, &Cgroup<'_>)) {
    struct RemoveOnDrop<'a>(Cgroup<'a>);
    impl Drop for RemoveOnDrop<'_> {
        fn drop(&mut self) {
            self.0.remove().unwrap();
        }
    }
    let all = Cgroups::discover().unwrap();
    let parent = RemoveOnDrop(all.group(&format!("/coracle-{name}-{}", std::process::id())).unwrap());
    let group = all.group(&format!("/coracle-{name}-{}/inner", std::process::id())).unwrap();
    group.create().unwrap();
    test(&all, &group);
    drop(parent);
}

#[test]
fn enforces_the_pid_limit() {
    with_group("pids", |_, group| {
        group.set(&Limits { pids: 2, ..Limits::default() }).unwrap();
        let output = Shell::start(group, "sleep 5 & sleep 5 & sleep 5 & wait").output();
        assert!(!output.status.success(), "{output:?}");
    });
}

#[test]
fn enforces_the_memory_limit() {
    with_group("memory", |all, group| {
        group.set_container_defaults().unwrap();
        group.set(&Limits { memory: 16 << 20, ..Limits::default() }).unwrap();
        let output = Shell::start(group, "tail /dev/zero; echo tail ended with $?").output();
        assert!(group.oom_kills() > 0, "{output:?}");
        // v2 kills the whole cgroup, v1 a single process.
        let text = String::from_utf8_lossy(&output.stdout);
        assert_eq!(text.contains("tail ended with 137"), !all.is_v2(), "{output:?}");
        // Raise the limit, then lower it.
        for bytes in [64 << 20, 32 << 20] {
            group.set(&Limits { memory: bytes, ..Limits::default() }).unwrap();
            assert_eq!(group.limits().memory, bytes);
        }
    });
}

#[test]
fn allows_only_listed_devices() {
    with_group("devices", |_, group| {
        group.set_devices(&DeviceRule::defaults()).unwrap();
        let script = "for device in null kmsg; do if true </dev/$device; then echo $device; fi; done";
        let output = Shell::start(group, script).output();
        assert_eq!(String::from_utf8_lossy(&output.stdout), "null\n", "{output:?}");
    });
}

#[test]
fn frozen_processes_wait_and_can_be_killed() {
    with_group("freezer", |_, group| {
        let shell = Shell::start(group, "exec sleep 1000");
        group.freeze(true).unwrap();
        group.kill().unwrap();
        assert!(!shell.output().status.success());
    });
}

/// Memory protection and throttling, as set by `MemoryQoS`, exist only on v2.
#[test]
#[ignore = "runs in the guest"]
fn subprocess_unified_files_are_written_verbatim() {
    with_group("unified", |all, group| {
        let values = [("memory.min", "4194304"), ("memory.low", "8388608"), ("memory.high", "12582912")];
        let unified = values.map(|(file, value)| (file.to_owned(), value.to_owned())).to_vec();
        group.set(&Limits { unified, ..Limits::default() }).unwrap();
        assert!(all.is_v2());
        let dir = group.procs_files()[0].with_file_name("");
        for (file, value) in values {
            assert_eq!(std::fs::read_to_string(dir.join(file)).unwrap().trim(), value, "{file}");
        }
        let escape = Limits { unified: vec![("../memory.max".into(), "1".into())], ..Limits::default() };
        group.set(&escape).unwrap();
        assert_eq!(std::fs::read_to_string(dir.join("../memory.max")).unwrap().trim(), "max");
    });
}

/// Reruns this crate's tests in a guest with cgroup v2 only and full capabilities.
#[test]
fn the_suite_passes_on_cgroup_v2() {
    const LIMIT: Duration = Duration::from_secs(600);
    let suite = File { source: std::env::current_exe().unwrap(), target: "/bin/suite".to_owned() };
    let guest = Guest::start(&Options { files: vec![suite], ..Options::default() }).unwrap();
    let text = guest.ok("RUST_BACKTRACE=0 /bin/suite --include-ignored --skip the_suite_passes", LIMIT).unwrap();
    assert!(text.contains("subprocess_unified_files_are_written_verbatim ... ok"), "{text}");
    let left = guest.ok("find /sys/fs/cgroup -name 'coracle-*'", LIMIT).unwrap();
    assert_eq!(left, "");
}

#[test]
fn cgroups_track_limit_and_kill_processes() {
    let all = Cgroups::discover().unwrap();
    let name = format!("/coracle-test-{}", std::process::id());
    let parent = all.group(&name).unwrap();
    let group = all.group(&format!("{name}/inner")).unwrap();
    group.create().unwrap();
    let limits = Limits { memory: 64 << 20, cpu_quota: 50_000, cpu_period: 100_000, pids: 10, ..Limits::default() };
    group.set(&limits).unwrap();
    let mut child = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
    let pid = i32::try_from(child.id()).unwrap();
    group.add(pid).unwrap();
    assert_eq!(parent.pids(), vec![pid]);
    assert_eq!(group.limits().memory, 64 << 20);
    assert_eq!(group.limits().cpu_quota, 50_000);
    assert_eq!(group.usage().pids, 1);
    parent.kill().unwrap();
    child.wait().unwrap();
    parent.remove().unwrap();
    assert!(!parent.exists());
}

#[test]
fn reads_the_counters_of_a_real_cgroup() {
    let cgroups = Cgroups::discover().unwrap();
    let cgroup = cgroups.group(&format!("/coracle-stats-{}", std::process::id())).unwrap();
    cgroup.create().unwrap();
    cgroup.set(&Limits { cpu_quota: 50_000, cpu_period: 100_000, ..Default::default() }).unwrap();
    let join: String = cgroup.procs_files().iter().map(|file| format!("echo $$ > {}; ", file.display())).collect();
    let status =
        std::process::Command::new("sh").args(["-c", &format!("{join} cat /proc/self/maps > /dev/null")]).status();
    let stats = cgroup.stats();
    cgroup.remove().unwrap();
    assert!(status.unwrap().success());
    let Stats { cpu, memory, threads, .. } = stats;
    assert!(cpu.total > Some(Duration::ZERO) && cpu.user.is_some() && cpu.throttled_periods.is_some(), "{cpu:?}");
    assert!([memory.usage, memory.rss, memory.cache, memory.oom_kills].iter().all(Option::is_some), "{memory:?}");
    assert!(memory.page_faults.is_some() && threads.is_some(), "{memory:?}");
}

#[test]
fn root_cgroup_has_cpu_and_memory_usage() {
    let stats = Cgroups::discover().unwrap().root_stats();
    assert!(stats.cpu.total > Some(Duration::ZERO) && stats.memory.working_set() > Some(0), "{stats:?}");
}
