//! Runs pods and containers of a busybox image through the CRI traits.

use std::time::Duration;

use coracle_cri::{ContainerState, DnsConfig, RuntimeEvent, RuntimeService, SandboxState};

use crate::support;
use crate::support::Fixture;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn containers_run_log_and_exit() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("run").await;
    let id = fixture.start(&pod, "main", "echo hello; echo oops >&2; printf partial; exit 3").await;
    let status = fixture.wait_exited(&id).await;
    assert_eq!((status.exit_code, status.reason.as_str(), status.signal), (3, "Error", 0));
    assert!(status.started_at > 0 && status.finished_at >= status.started_at);
    assert_eq!(fixture.log(&pod, "main"), "stdout F hello\nstderr F oops\nstdout P partial\n");
    let id = fixture.start(&pod, "ok", "true").await;
    let status = fixture.wait_exited(&id).await;
    assert_eq!((status.exit_code, status.reason.as_str()), (0, "Completed"));
    fixture.runtime.remove_container(&id).await.unwrap();
    fixture.runtime.remove_container(&id).await.unwrap();
    assert!(fixture.runtime.container_status(&id).await.is_err());
    fixture.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn containers_are_stopped_and_pods_removed() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("stop").await;
    let graceful = fixture.start(&pod, "polite", "trap 'exit 7' TERM; while true; do sleep 0.01; done").await;
    let stubborn = fixture.start(&pod, "stubborn", "trap '' TERM; while true; do sleep 0.01; done").await;
    assert_eq!(fixture.status(&graceful).await.state, ContainerState::Running);
    fixture.wait_until_traps(&graceful).await;
    fixture.wait_until_traps(&stubborn).await;
    fixture.runtime.stop_container(&graceful, Duration::from_secs(60)).await.unwrap();
    assert_eq!(fixture.status(&graceful).await.exit_code, 7);
    fixture.runtime.stop_container(&stubborn, Duration::from_millis(200)).await.unwrap();
    let status = fixture.status(&stubborn).await;
    assert_eq!((status.exit_code, status.signal, status.reason.as_str()), (137, 9, "Error"));
    fixture.runtime.stop_pod_sandbox(&pod.id).await.unwrap();
    fixture.runtime.stop_pod_sandbox(&pod.id).await.unwrap();
    assert_eq!(fixture.runtime.pod_sandbox_status(&pod.id).await.unwrap().state, SandboxState::NotReady);
    fixture.runtime.remove_pod_sandbox(&pod.id).await.unwrap();
    fixture.runtime.remove_pod_sandbox(&pod.id).await.unwrap();
    assert!(fixture.runtime.list_containers().await.unwrap().is_empty());
    fixture.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn start_errors_name_the_cause() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("fail").await;
    let cases = [
        ("nope", r#"exec: "nope": executable file not found in $PATH"#),
        ("/nope", r#"exec: "/nope": stat /nope: no such file or directory"#),
        ("/etc/passwd", r#"exec: "/etc/passwd": permission denied"#),
        ("/etc", r#"exec: "/etc": is a directory"#),
    ];
    for (command, expected) in cases {
        let mut config = fixture.config("bad", "");
        config.command = vec![command.into()];
        config.args = vec![];
        let id = fixture.runtime.create_container(&pod.id, &config, &pod.config).await.unwrap();
        let error = fixture.runtime.start_container(&id).await.unwrap_err().to_string();
        assert!(error.ends_with(expected), "{error}");
        let status = fixture.wait_exited(&id).await;
        assert_eq!((status.exit_code, status.reason.as_str()), (128, "StartError"));
        assert!(status.message.ends_with(expected), "{}", status.message);
        fixture.runtime.remove_container(&id).await.unwrap();
    }
    fixture.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn creates_and_removes_pods_concurrently() {
    const PODS: usize = 16;
    let fixture = std::sync::Arc::new(Fixture::new().await);
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..PODS {
        let fixture = fixture.clone();
        tasks.spawn(async move {
            let pod = fixture.pod(&format!("many-{number}")).await;
            let long_running = fixture.start(&pod, "stays", "echo up; exec sleep 1000").await;
            let short_lived = fixture.start(&pod, "ends", &format!("seq 1 2000; exit {number}")).await;
            let echo = ["echo".to_owned(), number.to_string()];
            let result = fixture.runtime.exec_sync(&long_running, &echo, None).await.unwrap();
            assert_eq!(String::from_utf8(result.stdout).unwrap(), format!("{number}\n"));
            assert_eq!(fixture.wait_exited(&short_lived).await.exit_code, i32::try_from(number).unwrap());
            assert_eq!(fixture.log(&pod, "ends").lines().count(), 2000);
            let (stop, remove) = tokio::join!(
                fixture.runtime.stop_pod_sandbox(&pod.id),
                fixture.runtime.stop_container(&long_running, Duration::from_secs(1)),
            );
            stop.unwrap();
            remove.unwrap();
            let (once, twice) =
                tokio::join!(fixture.runtime.remove_pod_sandbox(&pod.id), fixture.runtime.remove_pod_sandbox(&pod.id));
            once.unwrap();
            twice.unwrap();
        });
    }
    while let Some(result) = tasks.join_next().await {
        result.unwrap();
    }
    assert!(fixture.runtime.list_pod_sandboxes().await.unwrap().is_empty());
    std::sync::Arc::into_inner(fixture).unwrap().end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reopens_logs_and_emits_events() {
    let fixture = Fixture::new().await;
    let mut events = fixture.runtime.events();
    let pod = fixture.pod("rotate").await;
    let id = fixture.start(&pod, "main", "echo one; until [ -e /tmp/go ]; do sleep 0.01; done; echo two").await;
    let status = fixture.status(&id).await;
    fixture.wait_for("the first line", || fixture.log(&pod, "main").contains("one")).await;
    std::fs::rename(&status.log_path, format!("{}.1", status.log_path)).unwrap();
    fixture.runtime.reopen_container_log(&id).await.unwrap();
    std::fs::write(format!("/proc/{}/root/tmp/go", status.pid.unwrap()), "").unwrap();
    fixture.wait_exited(&id).await;
    assert_eq!(fixture.log(&pod, "main"), "stdout F two\n");
    fixture.runtime.remove_container(&id).await.unwrap();
    fixture.runtime.stop_pod_sandbox(&pod.id).await.unwrap();
    let mut seen = Vec::new();
    while seen.last().is_none_or(|last| *last != "SandboxStopped") {
        let event = tokio::time::timeout(support::WAIT_MAX, events.recv()).await.unwrap().unwrap();
        let (kind, container, sandbox, uid) = match event {
            RuntimeEvent::ContainerStarted { container_id, sandbox_id, pod_uid } => {
                ("ContainerStarted", container_id, sandbox_id, pod_uid)
            }
            RuntimeEvent::ContainerExited { container_id, sandbox_id, pod_uid } => {
                ("ContainerExited", container_id, sandbox_id, pod_uid)
            }
            RuntimeEvent::ContainerRemoved { container_id, sandbox_id, pod_uid } => {
                ("ContainerRemoved", container_id, sandbox_id, pod_uid)
            }
            RuntimeEvent::SandboxStopped { sandbox_id, pod_uid } => ("SandboxStopped", id.clone(), sandbox_id, pod_uid),
            RuntimeEvent::SandboxStarted { .. } | RuntimeEvent::Lagged => panic!("unexpected event"),
        };
        assert_eq!((&container, &sandbox, uid.as_str()), (&id, &pod.id, "uid-rotate"));
        seen.push(kind);
    }
    assert_eq!(seen, ["ContainerStarted", "ContainerExited", "ContainerRemoved", "SandboxStopped"]);
    fixture.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn applies_dns_config_and_sysctls() {
    let fixture = Fixture::new().await;
    let mut config = fixture.pod_config("settings");
    config.dns_config = Some(DnsConfig {
        servers: vec!["192.0.2.53".into()],
        searches: vec!["a.test".into(), "b.test".into()],
        options: vec!["ndots:5".into()],
    });
    config.linux.sysctls.insert("kernel.shm_rmid_forced".into(), "1".into());
    let pod = fixture.pod_of(config).await;
    let script = "cat /etc/resolv.conf /proc/sys/kernel/shm_rmid_forced /proc/sys/net/ipv4/ip_unprivileged_port_start";
    let (_, output) = fixture.run_of(&pod, &fixture.config("main", script)).await;
    assert_eq!(output, "search a.test b.test\nnameserver 192.0.2.53\noptions ndots:5\n1\n0");
    assert_eq!(std::fs::read_to_string("/proc/sys/kernel/shm_rmid_forced").unwrap(), "0\n");
    let mut wrong = fixture.pod_config("wrong");
    wrong.linux.sysctls.insert("kernel.nope".into(), "1".into());
    let error = fixture.runtime.run_pod_sandbox(&wrong, "").await.unwrap_err().to_string();
    assert!(error.contains("set sysctl kernel.nope to \"1\": no such file or directory"), "{error}");
    let error = fixture.runtime.run_pod_sandbox(&wrong, "kata").await.unwrap_err().to_string();
    assert!(error.contains("no runtime for \"kata\" is configured"), "{error}");
    assert_eq!(fixture.runtime.list_pod_sandboxes().await.unwrap().len(), 1);
    fixture.end().await;
}

/// The overhead of a pod is the private memory of its shim.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shims_share_their_memory() {
    let fixture = Fixture::new().await;
    let mut private = Vec::new();
    for name in ["one", "two", "three"] {
        let pod = fixture.pod(name).await;
        let id = fixture.start(&pod, "main", "exec sleep 1000").await;
        let pid = fixture.status(&id).await.pid.unwrap();
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
        let shim = stat.rsplit_once(')').unwrap().1.split_whitespace().nth(1).unwrap().to_owned();
        let rollup = std::fs::read_to_string(format!("/proc/{shim}/smaps_rollup")).unwrap();
        let line = rollup.lines().find_map(|line| line.strip_prefix("Private_Dirty:")).unwrap();
        private.push(line.trim().trim_end_matches(" kB").parse::<u64>().unwrap());
    }
    // In KiB. Without the fork server it would be several thousand.
    assert!(private.iter().all(|kib| *kib < 1024), "{private:?}");
    fixture.end().await;
}
