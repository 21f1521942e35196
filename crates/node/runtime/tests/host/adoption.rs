//! Containers are unaffected by a restart of the runtime.

use std::time::Duration;

use coracle_cri::{ContainerState, ExecRequest, NamespaceMode, RuntimeEvent, RuntimeService, SandboxState};

use crate::support;
use crate::support::Fixture;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adopts_containers_and_keeps_exit_codes() {
    let mut fixture = Fixture::new().await;
    let pod = fixture.pod("adopt").await;
    let long_running = fixture.start(&pod, "stays", "exec sleep 1000").await;
    let short_lived = fixture.start(&pod, "ends", "until [ -e /tmp/go ]; do sleep 0.01; done; exit 9").await;
    let before = fixture.status(&long_running).await;
    let go = format!("/proc/{}/root/tmp/go", fixture.status(&short_lived).await.pid.unwrap());
    fixture.restart().await;
    assert_eq!(fixture.status(&long_running).await, before);
    std::fs::write(go, "").unwrap();
    assert_eq!(fixture.wait_exited(&short_lived).await.exit_code, 9);
    fixture.restart().await;
    assert_eq!(fixture.status(&short_lived).await.exit_code, 9);
    let result = fixture.runtime.exec_sync(&long_running, &["hostname".to_owned()], None).await.unwrap();
    assert_eq!(result.stdout, b"adopt\n");
    fixture.runtime.stop_container(&long_running, Duration::ZERO).await.unwrap();
    fixture.restart().await;
    assert_eq!(fixture.status(&long_running).await.exit_code, 137);
    fixture.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sandbox_of_too_old_a_release_is_named_and_left_to_the_kubelet() {
    let mut fixture = Fixture::new().await;
    let pod = fixture.pod("old").await;
    let container = fixture.start(&pod, "main", "exec sleep 1000").await;
    let data_dir = fixture.dir.path().join("runtime");
    let record = data_dir.join("sandboxes").join(&pod.id).join("record.json");
    let written = std::fs::read_to_string(&record).unwrap();
    let own = concat!(r#""release":""#, env!("CARGO_PKG_VERSION"), r#"","shim_discards":true"#);
    assert!(written.contains(own), "{written}");

    for (fields, is_adopted) in [
        // As release 0.8.0 and release 0.5.0 wrote it.
        (r#""shim_discards":true"#, true),
        (r#""shim_discards":false"#, false),
        (r#""release":"0.7.0","shim_discards":true"#, false),
    ] {
        std::fs::write(&record, written.replace(own, fields)).unwrap();
        assert_eq!(coracle_runtime::pods_too_old(&data_dir).is_empty(), is_adopted, "{fields}");

        fixture.restart().await;
        let state = fixture.runtime.pod_sandbox_status(&pod.id).await.unwrap().state;
        assert_eq!(state == SandboxState::Ready, is_adopted, "{fields}");
        assert_eq!(fixture.status(&container).await.state, ContainerState::Running);
    }

    fixture.runtime.stop_pod_sandbox(&pod.id).await.unwrap();
    assert_eq!(coracle_runtime::pods_too_old(&data_dir), [""; 0]);
    fixture.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_shim_stops_its_pod() {
    let mut fixture = Fixture::new().await;
    let pod = fixture.pod("lost").await;
    let id = fixture.start(&pod, "main", "exec sleep 1000").await;
    let cgroups = coracle_host::cgroup::Cgroups::discover().unwrap();
    let shims = cgroups.group(&format!("{}/shims", fixture.cgroup)).unwrap();
    shims.kill().unwrap();
    let status = fixture.wait_exited(&id).await;
    assert_eq!((status.state, status.exit_code), (ContainerState::Exited, 255));
    let pid = status.pid;
    assert_eq!(pid, None);
    fixture.wait_for("the pod to end", || cgroups.group(&fixture.cgroup).unwrap().pids().is_empty()).await;
    fixture.restart().await;
    let status = fixture.runtime.pod_sandbox_status(&pod.id).await.unwrap();
    assert_eq!(status.state, SandboxState::NotReady);
    assert_eq!(fixture.status(&id).await.exit_code, 255);
    fixture.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_runtime_starts_no_shim() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("earlier").await;
    fixture.runtime.refuse_new_sandboxes();

    let error = fixture.runtime.run_pod_sandbox(&fixture.pod_config("later"), "").await.unwrap_err();
    assert_eq!(error.to_string(), "the runtime is stopping");
    assert_eq!(pids_named(&fixture, "coracle-shim").len(), 1);
    assert_eq!(fixture.runtime.pod_sandbox_status(&pod.id).await.unwrap().state, SandboxState::Ready);
    fixture.end().await;
}

/// Nothing else would kill the pause process.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_shim_leaves_no_pause_process() {
    let fixture = Fixture::new().await;
    let mut config = fixture.pod_config("shared");
    config.linux.security_context.namespaces.pid = NamespaceMode::Pod;
    fixture.pod_of(config).await;
    assert_eq!(pids_named(&fixture, "pause").len(), 1);
    coracle_host::process::kill(pids_named(&fixture, "coracle-shim")[0], libc::SIGKILL).unwrap();
    fixture.wait_for("the last process to end", || pids_named(&fixture, "pause").is_empty()).await;
    fixture.end().await;
}

/// The kernel starts no process in a PID namespace whose init has exited.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_pause_process_stops_its_pod() {
    let fixture = Fixture::new().await;
    let mut config = fixture.pod_config("shared");
    config.linux.security_context.namespaces.pid = NamespaceMode::Pod;
    let pod = fixture.pod_of(config).await;
    let mut config = fixture.config("main", "exec sleep 1000");
    config.linux.security_context.namespaces.pid = NamespaceMode::Pod;
    let id = fixture.start_of(&pod, &config).await;
    let mut events = fixture.runtime.events();
    coracle_host::process::kill(pids_named(&fixture, "pause")[0], libc::SIGKILL).unwrap();
    let exited = async { while !matches!(events.recv().await.unwrap(), RuntimeEvent::ContainerExited { .. }) {} };
    tokio::time::timeout(support::WAIT_MAX, exited).await.expect("the container exits");
    // Otherwise the kubelet would restart the container in this sandbox.
    assert_eq!(fixture.runtime.pod_sandbox_status(&pod.id).await.unwrap().state, SandboxState::NotReady);
    assert_eq!(fixture.wait_exited(&id).await.exit_code, 137);
    let stopped = async { while !matches!(events.recv().await.unwrap(), RuntimeEvent::SandboxStopped { .. }) {} };
    tokio::time::timeout(support::WAIT_MAX, stopped).await.expect("the sandbox stops");
    fixture.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sandbox_has_a_process_in_the_pods_cgroup_and_outlives_it() {
    let mut fixture = Fixture::new().await;
    let mut config = fixture.pod_config("found");
    config.linux.resources.get_or_insert_default().memory_limit = 20 << 20;
    let pod = fixture.pod_of(config).await;
    fixture.restart().await;

    let cgroups = coracle_host::cgroup::Cgroups::discover().unwrap();
    let own = cgroups.group(&format!("{}/{}", pod.config.linux.cgroup_parent, pod.id)).unwrap();
    let [pid] = own.pids()[..] else { panic!("{:?}", own.pids()) };
    let network = std::fs::read_link(format!("/proc/{pid}/ns/net")).unwrap();

    // The kernel kills it first when the pod runs out of memory.
    std::fs::write(format!("/proc/{pid}/oom_score_adj"), "1000").unwrap();
    let hungry = fixture.config("hungry", "readlink /proc/self/ns/net; exec tail /dev/zero");
    assert_eq!(fixture.run_of(&pod, &hungry).await, (137, network.display().to_string()));
    fixture.wait_for("its end", || coracle_host::process::start_time(pid).is_none()).await;

    assert_eq!(fixture.run_of(&pod, &fixture.config("next", "true")).await.0, 0);
    fixture.wait_for("a new process", || own.pids().len() == 1).await;
    fixture.runtime.stop_pod_sandbox(&pod.id).await.unwrap();
    assert!(!own.exists());
    fixture.end().await;
}

/// Returns the processes with this name in the shims' cgroup.
fn pids_named(fixture: &Fixture, process_name: &str) -> Vec<i32> {
    let cgroups = coracle_host::cgroup::Cgroups::discover().unwrap();
    let pids = cgroups.group(&format!("{}/shims", fixture.cgroup)).unwrap().pids();
    let name = |pid: &i32| std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    pids.into_iter().filter(|pid| name(pid).trim() == process_name).collect()
}

/// Simulates a crash before a sandbox was ready, and one before its record was written.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removes_partially_created_sandboxes() {
    let mut fixture = Fixture::new().await;
    let half = fixture.pod("half").await;
    let unknown = fixture.pod("unknown").await;
    let dir = |id: &str| fixture.dir.path().join("runtime/sandboxes").join(id);
    let record = dir(&half.id).join("record.json");
    let text = std::fs::read_to_string(&record).unwrap();
    std::fs::write(&record, text.replace("\"Ready\"", "\"Creating\"")).unwrap();
    std::fs::remove_dir_all(dir(&unknown.id)).unwrap();
    let prefix = fixture.cgroup.trim_start_matches('/').to_owned();
    let netns = || {
        let names = std::fs::read_dir("/run/netns").into_iter().flatten().flatten();
        names.filter(|entry| entry.file_name().to_string_lossy().starts_with(&format!("{prefix}-"))).count()
    };
    assert_eq!(netns(), 2);
    fixture.restart().await;
    assert_eq!(netns(), 0);
    assert_eq!(std::fs::read_dir(fixture.dir.path().join("run")).unwrap().count(), 0);
    let cgroups = coracle_host::cgroup::Cgroups::discover().unwrap();
    fixture.wait_for("the shims to end", || cgroups.group(&fixture.cgroup).unwrap().pids().is_empty()).await;
    fixture.end().await;
}

/// The kubelet would start a second instance beside each.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kills_containers_without_a_record() {
    let mut fixture = Fixture::new().await;
    let pod = fixture.pod("damaged").await;
    let intact = fixture.start(&pod, "intact", "exec sleep 1000").await;
    let containers = fixture.dir.path().join("runtime/containers");
    let mut pids = Vec::new();
    for damage in ["empty", "no-record", "no-directory"] {
        let id = fixture.start(&pod, damage, "exec sleep 1000").await;
        pids.push(fixture.status(&id).await.pid.unwrap());
        let dir = containers.join(&id);
        match damage {
            "empty" => std::fs::write(dir.join("record.json"), "").unwrap(),
            "no-record" => std::fs::remove_file(dir.join("record.json")).unwrap(),
            _ => std::fs::remove_dir_all(&dir).unwrap(),
        }
    }
    fixture.restart().await;
    for pid in pids {
        assert!(!std::path::Path::new(&format!("/proc/{pid}")).exists(), "process {pid} still exists");
    }
    let cgroups = coracle_host::cgroup::Cgroups::discover().unwrap();
    let mut kept = [intact.as_str(), pod.id.as_str()];
    kept.sort_unstable();
    assert_eq!(cgroups.group(&pod.config.linux.cgroup_parent).unwrap().children(), kept);
    assert_eq!(std::fs::read_dir(&containers).unwrap().count(), 1);
    assert_eq!(fixture.status(&intact).await.state, ContainerState::Running);
    fixture.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kills_containers_with_damaged_files_and_no_shim() {
    let mut fixture = Fixture::new().await;
    let other = Fixture::new().await;
    let pod = fixture.pod("damaged").await;
    let mut files = Vec::new();
    for name in ["record", "state"] {
        let id = fixture.start(&pod, name, "exec sleep 1000").await;
        files.push(fixture.dir.path().join(format!("runtime/containers/{id}/{name}.json")));
    }
    // Drops the runtime, which would otherwise notice that the shim exits.
    fixture.runtime = other.runtime.clone();
    let cgroups = coracle_host::cgroup::Cgroups::discover().unwrap();
    cgroups.group(&format!("{}/shims", fixture.cgroup)).unwrap().remove().unwrap();
    for file in files {
        std::fs::write(file, "").unwrap();
    }
    fixture.restart().await;
    fixture.wait_for("the pod to end", || cgroups.group(&fixture.cgroup).unwrap().pids().is_empty()).await;
    fixture.end().await;
    other.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reconnects_to_the_shim() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("broken").await;
    let id = fixture.start(&pod, "main", "until [ -e /tmp/go ]; do sleep 0.01; done; exit 5").await;
    let go = format!("/proc/{}/root/tmp/go", fixture.status(&id).await.pid.unwrap());
    assert!(break_connections(&fixture.cgroup) > 0);
    std::fs::write(go, "").unwrap();
    assert_eq!(fixture.wait_exited(&id).await.exit_code, 5);
    assert_eq!(fixture.runtime.pod_sandbox_status(&pod.id).await.unwrap().state, SandboxState::Ready);
    fixture.end().await;
}

/// Their clients are gone with the runtime. An exec that ignores SIGHUP is killed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn execs_end_when_the_runtime_disconnects() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("commands").await;
    let id = fixture.start(&pod, "main", "exec sleep 1000").await;
    let cgroups = coracle_host::cgroup::Cgroups::discover().unwrap();
    let sleep_arguments = || {
        let pids = cgroups.group(&fixture.cgroup).unwrap().pids();
        let lines = pids.iter().filter_map(|pid| std::fs::read_to_string(format!("/proc/{pid}/cmdline")).ok());
        lines.filter_map(|line| Some(line.strip_prefix("sleep\0")?.trim_matches('\0').to_owned())).collect::<Vec<_>>()
    };
    let mut sessions = Vec::new();
    for (script, tty) in [("exec sleep 2001", false), ("exec sleep 2002", true), ("trap '' HUP; exec sleep 2003", true)]
    {
        let command = ["sh", "-c", script].map(str::to_owned).to_vec();
        let request = ExecRequest { command, tty, stdin: true, stdout: true, stderr: false };
        sessions.push(fixture.runtime.exec(&id, &request).await.unwrap());
    }
    fixture.wait_for("the commands to run", || sleep_arguments().len() == 4).await;
    assert!(break_connections(&fixture.cgroup) > 0);
    fixture.wait_for("the commands to end", || sleep_arguments() == ["1000"]).await;
    drop(sessions);
    assert_eq!(fixture.status(&id).await.state, ContainerState::Running);
    fixture.end().await;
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

/// Returns whether the peer process is in a cgroup below `cgroup`.
fn belongs_to(file: &std::os::fd::OwnedFd, cgroup: &str) -> bool {
    let Ok(peer) = rustix::net::sockopt::socket_peercred(file) else { return false };
    let groups = std::fs::read_to_string(format!("/proc/{}/cgroup", peer.pid.as_raw_nonzero())).unwrap_or_default();
    groups.contains(&format!("{cgroup}/"))
}
