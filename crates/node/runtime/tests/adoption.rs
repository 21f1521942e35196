//! The runtime ends and comes back; its containers do not notice.

mod support;

use std::time::Duration;

use coracle_cri::{ContainerState, ExecRequest, NamespaceMode, RuntimeEvent, RuntimeService, SandboxState};
use support::Bench;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_runs_is_adopted_and_no_exit_is_lost() {
    let mut bench = Bench::new().await;
    let pod = bench.pod("adopt").await;
    let stays = bench.start(&pod, "stays", "exec sleep 1000").await;
    let ends = bench.start(&pod, "ends", "until [ -e /tmp/go ]; do sleep 0.01; done; exit 9").await;
    let before = bench.status(&stays).await;
    let go = format!("/proc/{}/root/tmp/go", bench.status(&ends).await.pid.unwrap());
    bench.restart().await;
    assert_eq!(bench.status(&stays).await, before);
    std::fs::write(go, "").unwrap();
    assert_eq!(bench.wait_exited(&ends).await.exit_code, 9);
    bench.restart().await;
    assert_eq!(bench.status(&ends).await.exit_code, 9);
    let result = bench.runtime.exec_sync(&stays, &["hostname".to_owned()], None).await.unwrap();
    assert_eq!(result.stdout, b"adopt\n");
    bench.runtime.stop_container(&stays, Duration::ZERO).await.unwrap();
    bench.restart().await;
    assert_eq!(bench.status(&stays).await.exit_code, 137);
    bench.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_shim_ends_its_pod() {
    let mut bench = Bench::new().await;
    let pod = bench.pod("lost").await;
    let id = bench.start(&pod, "main", "exec sleep 1000").await;
    let cgroups = coracle_host::cgroup::Cgroups::discover().unwrap();
    let shims = cgroups.group(&format!("{}/shims", bench.cgroup)).unwrap();
    shims.kill().unwrap();
    let status = bench.wait_exited(&id).await;
    assert_eq!((status.state, status.exit_code), (ContainerState::Exited, 255));
    let pid = status.pid;
    assert_eq!(pid, None);
    bench.wait_for("the pod to end", || cgroups.group(&bench.cgroup).unwrap().pids().is_empty()).await;
    bench.restart().await;
    let status = bench.runtime.pod_sandbox_status(&pod.id).await.unwrap();
    assert_eq!(status.state, SandboxState::NotReady);
    assert_eq!(bench.status(&id).await.exit_code, 255);
    bench.end().await;
}

/// The first process of its pid namespace has nobody else who would end it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_shim_leaves_no_process_behind() {
    let bench = Bench::new().await;
    let mut config = bench.pod_config("shared");
    config.linux.security_context.namespaces.pid = NamespaceMode::Pod;
    bench.pod_of(config).await;
    assert_eq!(named(&bench, "pause").len(), 1);
    coracle_host::process::kill(named(&bench, "coracle-shim")[0], libc::SIGKILL).unwrap();
    bench.wait_for("the last process to end", || named(&bench, "pause").is_empty()).await;
    bench.end().await;
}

/// As the kernel lets nothing start in its pid namespace any more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_whose_shared_processes_lost_their_first_ends() {
    let bench = Bench::new().await;
    let mut config = bench.pod_config("shared");
    config.linux.security_context.namespaces.pid = NamespaceMode::Pod;
    let pod = bench.pod_of(config).await;
    let mut config = bench.config("main", "exec sleep 1000");
    config.linux.security_context.namespaces.pid = NamespaceMode::Pod;
    let id = bench.start_of(&pod, &config).await;
    let mut events = bench.runtime.events();
    coracle_host::process::kill(named(&bench, "pause")[0], libc::SIGKILL).unwrap();
    assert_eq!(bench.wait_exited(&id).await.exit_code, 137);
    let stopped = async { while !matches!(events.recv().await.unwrap(), RuntimeEvent::SandboxStopped { .. }) {} };
    tokio::time::timeout(support::WAIT_MAX, stopped).await.expect("the sandbox stops");
    assert_eq!(bench.runtime.pod_sandbox_status(&pod.id).await.unwrap().state, SandboxState::NotReady);
    bench.end().await;
}

/// Processes of that name beside the containers.
fn named(bench: &Bench, wanted: &str) -> Vec<i32> {
    let cgroups = coracle_host::cgroup::Cgroups::discover().unwrap();
    let pids = cgroups.group(&format!("{}/shims", bench.cgroup)).unwrap().pids();
    let name = |pid: &i32| std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    pids.into_iter().filter(|pid| name(pid).trim() == wanted).collect()
}

/// Killed before the pod was ready, or before its record was written: whoever comes next ends its shim and removes the rest.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_half_made_is_cleared_away() {
    let mut bench = Bench::new().await;
    let (half, unknown) = (bench.pod("half").await, bench.pod("unknown").await);
    let folder = |id: &str| bench.dir.path().join("runtime/sandboxes").join(id);
    let record = folder(&half.id).join("record.json");
    let text = std::fs::read_to_string(&record).unwrap();
    std::fs::write(&record, text.replace("\"Ready\"", "\"Creating\"")).unwrap();
    std::fs::remove_dir_all(folder(&unknown.id)).unwrap();
    let prefix = bench.cgroup.trim_start_matches('/').to_owned();
    let netns = || {
        let names = std::fs::read_dir("/run/netns").into_iter().flatten().flatten();
        names.filter(|entry| entry.file_name().to_string_lossy().starts_with(&format!("{prefix}-"))).count()
    };
    assert_eq!(netns(), 2);
    bench.restart().await;
    assert_eq!(netns(), 0);
    assert_eq!(std::fs::read_dir(bench.dir.path().join("run")).unwrap().count(), 0);
    let cgroups = coracle_host::cgroup::Cgroups::discover().unwrap();
    bench.wait_for("the shims to end", || cgroups.group(&bench.cgroup).unwrap().pids().is_empty()).await;
    bench.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broken_connection_is_made_again() {
    let bench = Bench::new().await;
    let pod = bench.pod("broken").await;
    let id = bench.start(&pod, "main", "until [ -e /tmp/go ]; do sleep 0.01; done; exit 5").await;
    let go = format!("/proc/{}/root/tmp/go", bench.status(&id).await.pid.unwrap());
    assert!(break_connections(&bench.cgroup) > 0);
    std::fs::write(go, "").unwrap();
    assert_eq!(bench.wait_exited(&id).await.exit_code, 5);
    assert_eq!(bench.runtime.pod_sandbox_status(&pod.id).await.unwrap().state, SandboxState::Ready);
    bench.end().await;
}

/// Whoever wanted their output has gone with the runtime; one that ignores the hangup is killed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_end_with_the_runtime_that_ran_them() {
    let bench = Bench::new().await;
    let pod = bench.pod("commands").await;
    let id = bench.start(&pod, "main", "exec sleep 1000").await;
    let cgroups = coracle_host::cgroup::Cgroups::discover().unwrap();
    let asleep = || {
        let pids = cgroups.group(&bench.cgroup).unwrap().pids();
        let lines = pids.iter().filter_map(|pid| std::fs::read_to_string(format!("/proc/{pid}/cmdline")).ok());
        lines.filter_map(|line| Some(line.strip_prefix("sleep\0")?.trim_matches('\0').to_owned())).collect::<Vec<_>>()
    };
    let mut sessions = Vec::new();
    for (script, tty) in [("exec sleep 2001", false), ("exec sleep 2002", true), ("trap '' HUP; exec sleep 2003", true)]
    {
        let command = ["sh", "-c", script].map(str::to_owned).to_vec();
        let request = ExecRequest { command, tty, stdin: true, stdout: true, stderr: false };
        sessions.push(bench.runtime.exec(&id, &request).await.unwrap());
    }
    bench.wait_for("the commands to run", || asleep().len() == 4).await;
    assert!(break_connections(&bench.cgroup) > 0);
    bench.wait_for("the commands to end", || asleep() == ["1000"]).await;
    drop(sessions);
    assert_eq!(bench.status(&id).await.state, ContainerState::Running);
    bench.end().await;
}

/// Shuts down every connection of this process to a shim below `cgroup`; returns how many.
fn break_connections(cgroup: &str) -> usize {
    use rustix::net::{Shutdown, SocketAddrUnix, getpeername, shutdown};
    let own = coracle_host::process::pidfd(i32::try_from(std::process::id()).unwrap()).unwrap();
    let numbers = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
    let numbers = numbers.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect::<Vec<_>>();
    let copies = numbers.into_iter().filter_map(|number| {
        rustix::process::pidfd_getfd(&own, number, rustix::process::PidfdGetfdFlags::empty()).ok()
    });
    let is_shim = |file: &std::os::fd::OwnedFd| {
        let peer = getpeername(file).ok().flatten().and_then(|peer| SocketAddrUnix::try_from(peer).ok());
        peer.is_some_and(|peer| peer.path_bytes().is_some_and(|path| path.ends_with(b"shim.sock")))
    };
    let found = copies.filter(is_shim).filter(|file| belongs_to(file, cgroup)).collect::<Vec<_>>();
    found.iter().for_each(|file| shutdown(file, Shutdown::Both).unwrap());
    found.len()
}

/// Whether the process at the other end lives below `cgroup`.
fn belongs_to(file: &std::os::fd::OwnedFd, cgroup: &str) -> bool {
    let Ok(peer) = rustix::net::sockopt::socket_peercred(file) else { return false };
    let groups = std::fs::read_to_string(format!("/proc/{}/cgroup", peer.pid.as_raw_nonzero())).unwrap_or_default();
    groups.contains(&format!("{cgroup}/"))
}
