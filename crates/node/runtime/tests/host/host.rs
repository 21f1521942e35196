//! How containers depend on the host: shutdown, resource limits, cgroup namespaces, optional features.

use coracle_cri::RuntimeService;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::support::{Fixture, WAIT_MAX};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_gives_containers_their_stop_signal_and_grace_period() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("busy").await;
    let _idle = fixture.pod("idle").await;
    let config = |name: &str, script: &str, grace_seconds: &str| {
        let mut config = fixture.config(name, &format!("{script}; trap '' TERM; while :; do sleep 0.1; done"));
        config.annotations.insert("io.kubernetes.pod.terminationGracePeriod".into(), grace_seconds.into());
        config.stop_signal = Some("SIGUSR1".into());
        config
    };
    let graceful = fixture.start_of(&pod, &config("graceful", "trap 'sleep 2; exit 7' USR1", "3600")).await;
    let stubborn = fixture.start_of(&pod, &config("stubborn", "trap '' USR1", "1")).await;
    fixture.wait_until_traps(&graceful).await;
    fixture.wait_until_traps(&stubborn).await;
    let shims = [format!("{}/shims", fixture.cgroup)];
    let remaining = tokio::task::spawn_blocking(move || coracle_runtime::terminate_shims(&shims, WAIT_MAX));
    assert_eq!(remaining.await.unwrap().unwrap(), 0);
    assert_eq!(fixture.wait_exited(&graceful).await.exit_code, 7);
    assert_eq!(fixture.wait_exited(&stubborn).await.exit_code, 137);
    let cgroups = coracle_host::cgroup::Cgroups::discover().unwrap();
    let all = cgroups.group(&fixture.cgroup).unwrap();
    fixture.wait_for("the shims to exit", || all.pids().is_empty()).await;
    fixture.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn containers_do_not_inherit_soft_limits() {
    for (resource, soft) in [(Resource::Core, 0), (Resource::Nproc, 4321)] {
        setrlimit(resource, Rlimit { current: Some(soft), ..getrlimit(resource) }).unwrap();
    }
    let fixture = Fixture::new().await;
    let pod = fixture.pod("limits").await;
    let id = fixture.start(&pod, "main", "exec sleep 1000").await;
    let command = ["grep", "-hE", "core file|processes", "/proc/1/limits", "/proc/self/limits"].map(str::to_owned);
    let limits = String::from_utf8(fixture.runtime.exec_sync(&id, &command, None).await.unwrap().stdout).unwrap();
    assert_eq!(limits.lines().count(), 4, "{limits}");
    for line in limits.lines() {
        let fields = line.split_whitespace().rev().collect::<Vec<_>>();
        assert_eq!(fields[1], fields[2], "the soft limit equals the hard limit: {line}");
    }
    fixture.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_privileged_containers_share_the_hosts_cgroup_namespace() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("cgroupns").await;
    let host = std::fs::read_link("/proc/self/ns/cgroup").unwrap();
    let script = "readlink /proc/self/ns/cgroup; find /sys/fs/cgroup -maxdepth 2 -name cgroup.procs | grep -q .";
    let mut config = fixture.config("main", script);
    for privileged in [false, true] {
        config.linux.security_context.privileged = privileged;
        let (code, namespace) = fixture.run_of(&pod, &config).await;
        assert_eq!((code, host.as_os_str() == namespace.as_str()), (0, privileged), "{namespace}");
    }
    fixture.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_namespaces_are_announced_only_where_layers_can_be_idmapped() {
    use coracle_host::mount;
    let mut fixture = Fixture::new().await;
    let features = fixture.runtime.status().await.unwrap().handlers[0].features;
    assert!(features.recursive_read_only_mounts);
    assert_eq!(features.user_namespaces, coracle_host::info::kernel_version() >= (6, 3));
    // ramfs has no idmapped mounts.
    mount::mount("ramfs", fixture.runtime.images().dir(), "ramfs", mount::Flags::empty(), "").unwrap();
    fixture.restart().await;
    assert!(!fixture.runtime.status().await.unwrap().handlers[0].features.user_namespaces);
    fixture.end().await;
}
