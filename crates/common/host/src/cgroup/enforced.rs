//! Tests that the kernel enforces cgroup limits. They run on this host and, through `the_suite_passes_on_cgroup_v2`, in
//! a guest with cgroup v2 only.

use std::io::Write as _;
use std::process::{Child, Command, Output, Stdio};

use super::{Cgroup, Cgroups, DeviceRule, Limits};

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
fn unified_files_are_written_verbatim() {
    with_group("unified", |all, group| {
        let values = [("memory.min", "4194304"), ("memory.low", "8388608"), ("memory.high", "12582912")];
        let unified = values.map(|(file, value)| (file.to_owned(), value.to_owned())).to_vec();
        group.set(&Limits { unified, ..Limits::default() }).unwrap();
        if !all.is_v2() {
            return;
        }
        let dir = group.dir_of("memory").unwrap();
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
    use coracle_guest::{File, Guest, Options};
    const IN_GUEST: &str = "CORACLE_IN_GUEST";
    const LIMIT: std::time::Duration = std::time::Duration::from_secs(180);
    if std::env::var_os(IN_GUEST).is_some() {
        return assert!(Cgroups::discover().unwrap().is_v2());
    }
    let suite = File { source: std::env::current_exe().unwrap(), target: "/bin/suite".to_owned() };
    let guest = Guest::start(&Options { files: vec![suite], ..Options::default() }).unwrap();
    // The test of deep directories takes over a minute under emulation, and does not depend on cgroups.
    let text = guest.ok(&format!("{IN_GUEST}=1 RUST_BACKTRACE=0 /bin/suite --skip any_depth"), LIMIT).unwrap();
    assert!(text.contains("the_suite_passes_on_cgroup_v2 ... ok"), "{text}");
    let left = guest.ok("find /sys/fs/cgroup -name 'coracle-*'", LIMIT).unwrap();
    assert_eq!(left, "");
}
