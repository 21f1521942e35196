//! Isolation, privileges and resource limits of containers.

use coracle_cri::{
    Device, IdMapping, LinuxContainerResources, Mount, MountPropagation, NamespaceMode, RuntimeService,
    SecurityProfile, UserNamespace,
};
use coracle_image::{NewContent, ProcessConfig};

use crate::support;
use crate::support::Fixture;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn containers_may_use_huge_pages_although_their_shim_does_not() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("huge").await;
    let config = fixture.config("main", "grep THP_enabled /proc/self/status");
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let on_the_host = status.lines().find(|line| line.starts_with("THP_enabled")).unwrap();
    assert_eq!(fixture.run_of(&pod, &config).await.1, on_the_host);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn applies_user_capabilities_and_masked_paths() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("rights").await;
    let mut config = fixture.config("main", "id; grep -E 'CapEff|NoNewPrivs' /proc/self/status; pwd; echo $HOME");
    assert_eq!(
        fixture.run_of(&pod, &config).await.1,
        "uid=0(root) gid=0(root) groups=0(root)\nCapEff:\t00000000a80425fb\nNoNewPrivs:\t0\n/\n/root"
    );
    let context = &mut config.linux.security_context;
    context.run_as_username = Some("web".into());
    context.supplemental_groups = vec![2000];
    context.no_new_privs = true;
    config.working_dir = "/made/up".into();
    let output = "uid=33(web) gid=33(web) groups=33(web),44(extra),2000\nCapEff:\t0000000000000000\n\
                 NoNewPrivs:\t1\n/made/up\n/var/www";
    assert_eq!(fixture.run_of(&pod, &config).await.1, output);
    config.linux.security_context.run_as_username = Some("nobody".into());
    let error = fixture.runtime.create_container(&pod.id, &config, &pod.config).await.unwrap_err();
    assert_eq!(error.to_string(), "unable to find user nobody: no matching entries in passwd file");

    let mut config =
        fixture.config("main", "touch /x; touch /tmp/x; echo y > /data/x && cat /data/x; cat /masked; ls /hidden");
    config.args[0] += "; touch /sys/x; ls /proc/kcore; echo /sys/kernel/* /sys/class/*";
    let data = fixture.dir.path().join("data");
    config.mounts.push(Mount {
        container_path: "/data".into(),
        host_path: data.to_str().unwrap().into(),
        must_exist: true,
        ..Mount::default()
    });
    let error = fixture.runtime.create_container(&pod.id, &config, &pod.config).await.unwrap_err();
    assert!(error.to_string().contains("no such file") && !data.exists(), "{error}");
    std::fs::create_dir(&data).unwrap();
    let context = &mut config.linux.security_context;
    context.readonly_rootfs = true;
    context.masked_paths = ["/etc/secret", "/nowhere", "/sys/kernel", "/sys/class"].map(Into::into).to_vec();
    context.readonly_paths = vec!["/tmp".into()];
    config.args[0] = config.args[0].replace("/masked", "/etc/secret");
    let (_, output) = fixture.run_of(&pod, &config).await;
    assert!(output.contains("touch: /x: Read-only file system"), "{output}");
    assert!(output.contains("touch: /tmp/x: Read-only file system"), "{output}");
    assert!(output.contains("y"), "{output}");
    assert!(!output.contains("old"), "{output}");
    assert!(output.contains("touch: /sys/x: Read-only file system"), "{output}");
    assert!(output.contains("/sys/kernel/* /sys/class/*"), "{output}");
    fixture.end().await;
}

/// Otherwise procfs would be mounted at `/x/p`, while masked paths would be resolved inside the volume.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn images_cannot_move_proc_away_from_its_masks() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("moved").await;
    for name in ["proc", "sys", "dev"] {
        let mut files = support::rootfs();
        files.push(support::file(name, NewContent::Link("vol/link/p".into()), 0o777));
        files.push(support::file("vol/link", NewContent::Link("/x".into()), 0o777));
        files.push(support::file("x/p", NewContent::Folder, 0o755));
        let volumes = [("/vol".to_owned(), coracle_json::json!({}))].into();
        let config = ProcessConfig { volumes, ..ProcessConfig::default() };
        fixture.runtime.images().import_single_layer(&format!("moved:{name}"), &files, config).unwrap();
        let mut config = fixture.config(name, "true");
        config.image = format!("moved:{name}");
        config.linux.security_context.readonly_paths = vec!["/proc/sys".into()];
        let id = fixture.runtime.create_container(&pod.id, &config, &pod.config).await.unwrap();
        let error = fixture.runtime.start_container(&id).await.unwrap_err().to_string();
        let expected = format!("filesystem {name:?} must be mounted on ordinary directory");
        assert!(error.contains(&expected), "{error}");
    }
    fixture.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enforces_limits_and_reports_oom_kills() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("limits").await;
    let mut config = fixture.config("main", "head -c 200000000 /dev/zero | tail");
    config.linux.resources.memory_limit = 20 << 20;
    let id = fixture.start_of(&pod, &config).await;
    let status = fixture.wait_exited(&id).await;
    assert_eq!(status.reason, "OOMKilled");
    let mut config = fixture.config("alone", "exec tail /dev/zero");
    config.linux.resources.memory_limit = 20 << 20;
    let id = fixture.start_of(&pod, &config).await;
    let status = fixture.wait_exited(&id).await;
    assert_eq!((status.reason.as_str(), status.exit_code), ("OOMKilled", 137));

    let mut config = fixture.config("limited", "exec sleep 1000");
    let resources = &mut config.linux.resources;
    resources.cpu_quota = 20_000;
    resources.cpu_period = 100_000;
    resources.cpu_shares = 512;
    resources.oom_score_adj = -997;
    let id = fixture.start_of(&pod, &config).await;
    let limits = fixture.status(&id).await.resources;
    assert_eq!((limits.cpu_quota, limits.cpu_period, limits.cpu_shares), (20_000, 100_000, 512));
    let more =
        LinuxContainerResources { cpu_quota: 50_000, memory_limit: 512 << 20, ..LinuxContainerResources::default() };
    fixture.runtime.update_container_resources(&id, &more).await.unwrap();
    let limits = fixture.status(&id).await.resources;
    assert_eq!((limits.cpu_quota, limits.memory_limit, limits.cpu_shares), (50_000, 512 << 20, 512));
    let inodes = |listed: Vec<coracle_cri::ContainerStats>| listed[0].writable_layer.inodes_used;
    assert_eq!(inodes(fixture.runtime.list_container_cpu_and_memory().await.unwrap()), 0, "no file was looked at");
    let measured = async { while inodes(fixture.runtime.list_container_stats().await.unwrap()) == 0 {} };
    tokio::time::timeout(std::time::Duration::from_secs(60), measured).await.unwrap();
    let stats = fixture.runtime.container_stats(&id).await.unwrap();
    assert!(stats.memory_usage > 0 && stats.pids == 1 && stats.cpu_usage_core_nanos > 0, "{stats:?}");
    let pods = fixture.runtime.list_pod_sandbox_stats().await.unwrap();
    assert!(pods[0].pids >= 1, "{pods:?}");
    fixture.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shares_namespaces_as_configured() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("own").await;
    let config =
        fixture.config("main", "echo $$; hostname; cat /etc/hostname; cat /proc/net/dev | wc -l; ls /sys/class/net");
    assert_eq!(fixture.run_of(&pod, &config).await.1, "1\nown\nown\n3\nlo");

    let mut shared = fixture.pod_config("shared");
    shared.linux.security_context.namespaces.pid = NamespaceMode::Pod;
    let pod = fixture.pod_of(shared).await;
    let mut config = fixture.config("first", "echo x > /dev/shm/seen; exec sleep 1234");
    config.linux.security_context.namespaces.pid = NamespaceMode::Pod;
    let first = fixture.start_of(&pod, &config).await;
    let mut config = fixture.config("second", "until [ -e /dev/shm/seen ]; do :; done; pidof sleep && echo seen");
    config.linux.security_context.namespaces.pid = NamespaceMode::Pod;
    let (code, output) = fixture.run_of(&pod, &config).await;
    assert!(code == 0 && output.ends_with("seen"), "{output}");
    fixture.runtime.stop_container(&first, std::time::Duration::ZERO).await.unwrap();

    let pod = fixture.pod("target").await;
    let target = fixture.start(&pod, "target", "exec sleep 4444").await;
    let mut config = fixture.config("debugger", "cat /proc/1/cmdline; ls /proc/1/root/bin/busybox");
    config.linux.security_context.namespaces.pid = NamespaceMode::Target;
    config.linux.security_context.namespaces.target_id = target;
    config.linux.security_context.add_capabilities = strings(&["SYS_PTRACE"]);
    let (_, output) = fixture.run_of(&pod, &config).await;
    assert!(output.contains("sleep\x004444") && output.contains("/proc/1/root/bin/busybox"), "{output}");

    let mut host = fixture.pod_config("host");
    host.hostname = String::new();
    host.linux.security_context.namespaces.network = NamespaceMode::Node;
    let pod = fixture.pod_of(host).await;
    let (_, output) =
        fixture.run_of(&pod, &fixture.config("main", "readlink /proc/self/ns/net; readlink /proc/self/ns/uts")).await;
    let own = |kind: &str| std::fs::read_link(format!("/proc/self/ns/{kind}")).unwrap().display().to_string();
    assert_eq!(output, format!("{}\n{}", own("net"), own("uts")));
    fixture.end().await;
}

/// Neither the pause process nor a starting container or exec offers a way out of a shared PID namespace.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ptrace_in_a_shared_pid_namespace_cannot_reach_the_host() {
    let fixture = Fixture::new().await;
    let mut shared = fixture.pod_config("traced");
    shared.linux.security_context.namespaces.pid = NamespaceMode::Pod;
    let pod = fixture.pod_of(shared).await;
    let mut config =
        fixture.config("first", "grep CapPrm /proc/1/status; ls -A /proc/1/root /proc/1/fd; cat /proc/1/mounts");
    config.linux.security_context.namespaces.pid = NamespaceMode::Pod;
    config.linux.security_context.add_capabilities = strings(&["SYS_PTRACE"]);
    let (_, output) = fixture.run_of(&pod, &config).await;
    let expected = "CapPrm:\t0000000000000000\n/proc/1/fd:\n\n/proc/1/root:\ntmpfs / tmpfs ro,";
    assert!(output.starts_with(expected) && output.lines().count() == 5, "{output}");

    config.args = vec![probe_script(&fixture)];
    let id = fixture.start_of(&pod, &config).await;
    fixture.wait_for("the probe to start", || fixture.log(&pod, "first").contains("probing")).await;
    for _ in 0..100 {
        fixture.runtime.exec_sync(&id, &strings(&["true"]), None).await.unwrap();
    }
    let mut other = fixture.config("other", "test -t 0 && : > /dev/tty");
    other.linux.security_context.namespaces.pid = NamespaceMode::Pod;
    other.tty = true;
    for _ in 0..20 {
        assert_eq!(fixture.run_of(&pod, &other).await, (0, String::new()));
    }
    let output = fixture.log(&pod, "first");
    assert!(!output.contains("outside") && !output.contains("CapPrm"), "{output}");
    fixture.end().await;
}

/// The same holds for the target of an ephemeral container.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn debugged_container_cannot_reach_the_host() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("debugged").await;
    let mut config = fixture.config("target", &probe_script(&fixture));
    config.linux.security_context.add_capabilities = strings(&["SYS_PTRACE"]);
    let target = fixture.start_of(&pod, &config).await;
    fixture.wait_for("the probe to start", || fixture.log(&pod, "target").contains("probing")).await;
    let mut debugger = fixture.config("debugger", "test -t 0 && : > /dev/tty");
    debugger.tty = true;
    debugger.linux.security_context.namespaces.pid = NamespaceMode::Target;
    debugger.linux.security_context.namespaces.target_id = target;
    for _ in 0..20 {
        assert_eq!(fixture.run_of(&pod, &debugger).await, (0, String::new()));
    }
    let output = fixture.log(&pod, "target");
    assert!(!output.contains("outside") && !output.contains("CapPrm"), "{output}");

    // The target's `/proc` is not reused if it belongs to another PID namespace.
    let mut config = fixture.config("host", "exec sleep 1234");
    let container_path = "/proc".to_owned();
    let host_path = "/proc".to_owned();
    config.mounts.push(Mount { container_path, host_path, ..Mount::default() });
    debugger.linux.security_context.namespaces.target_id = fixture.start_of(&pod, &config).await;
    let id = fixture.runtime.create_container(&pod.id, &debugger, &pod.config).await.unwrap();
    let error = fixture.runtime.start_container(&id).await.unwrap_err().to_string();
    assert!(error.contains("find the procfs of the target PID namespace at /proc"), "{error}");
    fixture.end().await;
}

/// Returns a script that reports host files reachable through other processes, and processes with extra capabilities.
fn probe_script(fixture: &Fixture) -> String {
    let marker = fixture.dir.path().join("marker");
    std::fs::write(&marker, "").unwrap();
    format!(
        "echo probing; while :; do for p in /proc/[0-9]*; do [ -e $p/root{} ] && echo outside; done; \
         grep -h CapPrm /proc/[0-9]*/status 2> /dev/null | grep -Ev 'a80.25fb|0000000000000000'; done",
        marker.display()
    )
}

/// A container can replace its working directory with a symlink.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_rejects_a_working_directory_outside_the_container() {
    let fixture = Fixture::new().await;
    let mut shared = fixture.pod_config("near");
    shared.linux.security_context.namespaces.pid = NamespaceMode::Pod;
    let pod = fixture.pod_of(shared).await;
    let mut config = fixture.config("first", "exec sleep 1234");
    config.linux.security_context.namespaces.pid = NamespaceMode::Pod;
    fixture.start_of(&pod, &config).await;
    let script = "until pidof sleep > /dev/null; do :; done; cd /; rmdir /work; ln -s /proc/$(pidof sleep)/root /work; \
                  echo linked; exec tail -f /dev/null";
    config.metadata.name = "second".into();
    config.log_path = "second.log".into();
    config.args = vec![script.into()];
    config.working_dir = "/work".into();
    let id = fixture.start_of(&pod, &config).await;
    fixture.wait_for("the link", || fixture.log(&pod, "second").contains("linked")).await;
    let error = fixture.runtime.exec_sync(&id, &strings(&["pwd"]), None).await.unwrap_err().to_string();
    assert!(error.contains("chdir to cwd (\"/work\") set in config.json failed: permission denied"), "{error}");
    fixture.end().await;
}

/// Another container may keep writing to the output of one that has exited.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endless_output_does_not_block_container_exit() {
    let fixture = Fixture::new().await;
    let mut shared = fixture.pod_config("loud");
    shared.linux.security_context.namespaces.pid = NamespaceMode::Pod;
    let pod = fixture.pod_of(shared).await;
    let mut config = fixture.config("first", "exec sleep 1234");
    config.linux.security_context.namespaces.pid = NamespaceMode::Pod;
    config.log_path = "/dev/null".into();
    let first = fixture.start_of(&pod, &config).await;
    let script =
        "until pidof sleep > /dev/null; do :; done; exec 3> /proc/$(pidof sleep)/fd/1; echo open; exec yes >&3";
    config.metadata.name = "second".into();
    config.log_path = "second.log".into();
    config.args = vec![script.into()];
    let second = fixture.start_of(&pod, &config).await;
    fixture.wait_for("the output", || fixture.log(&pod, "second").contains("open")).await;
    fixture.runtime.stop_container(&first, std::time::Duration::ZERO).await.unwrap();
    fixture.wait_exited(&second).await;
    fixture.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn privileged_containers_and_images_as_volumes() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("wide").await;
    let mut config = fixture
        .config("main", "grep CapEff /proc/self/status; mkdir /m && mount -t tmpfs x /m && test -c /x && echo mounted");
    config.linux.security_context.privileged = true;
    let device =
        |path: &str| Device { container_path: path.into(), host_path: "/dev/null".into(), permissions: "rwm".into() };
    config.devices = vec![device("/x")];
    let (code, output) = fixture.run_of(&pod, &config).await;
    assert!(code == 0 && output.contains("mounted"), "{output}");
    let own = std::fs::read_to_string("/proc/self/status").unwrap();
    let own = own.lines().find(|line| line.starts_with("CapEff")).unwrap();
    assert!(output.contains(own), "{output}");

    // A symlink in the image at a device's path must not affect files on the host.
    let host_file = fixture.dir.path().join("precious");
    std::fs::write(&host_file, "").unwrap();
    std::fs::set_permissions(&host_file, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    let mut files = support::rootfs();
    files.push(support::file("own/null", NewContent::Link(host_file.to_str().unwrap().into()), 0o777));
    fixture.runtime.images().import_single_layer("linked:1", &files, ProcessConfig::default()).unwrap();
    let mut config = fixture.config("main", "stat -c %a /dev/null /dev/again");
    config.image = "linked:1".into();
    config.devices = vec![device("/own/null"), device("/dev/again")];
    assert_eq!(fixture.run_of(&pod, &config).await, (0, "666\n666".to_owned()));
    let mode = std::os::unix::fs::PermissionsExt::mode(&host_file.metadata().unwrap().permissions());
    assert_eq!(mode & 0o777, 0o600);

    let mut config = fixture.config("main", "cat /image/passwd | head -1; touch /image/x");
    let image = Some(support::IMAGE.to_owned());
    let mount = Mount {
        container_path: "/image".into(),
        image,
        image_sub_path: "etc".into(),
        readonly: true,
        ..Mount::default()
    };
    config.mounts.push(mount);
    let (_, output) = fixture.run_of(&pod, &config).await;
    assert!(output.contains("root:x:0:0") && output.contains("Read-only"), "{output}");

    let image = fixture.runtime.images().find("linked:1").unwrap().id.to_string();
    let users = || {
        let containers = coracle_runtime::pod_containers(&fixture.dir.path().join("runtime")).unwrap();
        containers.iter().filter(|container| container.is_live && container.image_ids.contains(&image)).count()
    };
    assert_eq!(users(), 0);
    let mut config = fixture.config("main", "exec sleep 1000");
    config.mounts.push(Mount {
        container_path: "/image".into(),
        image: Some(image.clone()),
        readonly: true,
        ..Mount::default()
    });
    let id = fixture.start_of(&pod, &config).await;
    assert_eq!(users(), 1, "a mounted image is in use");
    fixture.runtime.remove_container(&id).await.unwrap();
    fixture.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn system_calls_are_filtered() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("filter").await;
    let mut config =
        fixture.config("main", "grep '^Seccomp:' /proc/self/status; unshare -m true; busybox arping -h 2>&1 | head -1");
    config.linux.security_context.seccomp = SecurityProfile::RuntimeDefault;
    config.linux.security_context.add_capabilities = vec!["SYS_PTRACE".into()];
    let (_, output) = fixture.run_of(&pod, &config).await;
    assert!(
        output.contains("Seccomp:\t2") && output.contains("unshare: unshare(0x20000): Operation not permitted"),
        "{output}"
    );
    config.linux.security_context.no_new_privs = true;
    config.linux.security_context.run_as_user = Some(1000);
    config.args = vec!["grep '^Seccomp:' /proc/self/status; exec sleep 1000".into()];
    let id = fixture.start_of(&pod, &config).await;
    let result =
        fixture.runtime.exec_sync(&id, &strings(&["grep", "^Seccomp:", "/proc/self/status"]), None).await.unwrap();
    assert_eq!(String::from_utf8(result.stdout).unwrap(), "Seccomp:\t2\n");
    fixture.runtime.remove_container(&id).await.unwrap();

    let path = fixture.dir.path().join("profile.json");
    let deny = r#"{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO", "errnoRet": 28}]}"#;
    std::fs::write(&path, deny).unwrap();
    let mut config = fixture.config("own", "mkdir /tmp/x");
    config.linux.security_context.seccomp = SecurityProfile::Localhost(path.to_str().unwrap().into());
    let (_, output) = fixture.run_of(&pod, &config).await;
    assert!(output.contains("No space left on device"), "{output}");
    config.linux.security_context.seccomp = SecurityProfile::Localhost("/nonexistent".into());
    let error = fixture.runtime.create_container(&pod.id, &config, &pod.config).await.unwrap_err().to_string();
    assert_eq!(error, "cannot load seccomp profile \"/nonexistent\": open /nonexistent: no such file or directory");
    fixture.end().await;
}

fn strings(list: &[&str]) -> Vec<String> {
    list.iter().map(|item| (*item).to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn propagates_mounts_below_a_private_mount() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("travel").await;
    let shared = fixture.dir.path().join("shared");
    // A private mount, as on a host without systemd.
    std::fs::create_dir(&shared).unwrap();
    coracle_host::mount::tmpfs(&shared, 1 << 20, 0o755).unwrap();
    coracle_host::mount::set_propagation(&shared, coracle_host::mount::Propagation::Private, false).unwrap();
    std::fs::create_dir_all(shared.join("in")).unwrap();
    std::fs::create_dir_all(shared.join("out")).unwrap();
    let mount = |propagation| Mount {
        container_path: "/shared".into(),
        host_path: shared.to_str().unwrap().into(),
        propagation,
        ..Mount::default()
    };
    let mut config = fixture.config("both", "mount -t tmpfs x /shared/out && touch /shared/out/seen; exec sleep 1000");
    config.linux.security_context.privileged = true;
    config.mounts.push(mount(MountPropagation::Bidirectional));
    let both = fixture.start_of(&pod, &config).await;
    fixture.wait_for("the mount of the container", || shared.join("out/seen").exists()).await;
    let mut config = fixture.config("down", "until [ -e /shared/in/seen ]; do :; done; umount /shared/in; echo got");
    config.linux.security_context.privileged = true;
    config.mounts.push(mount(MountPropagation::HostToContainer));
    let down = fixture.start_of(&pod, &config).await;
    let mut config = fixture.config("apart", "sleep 0.2; ls /shared/in");
    config.mounts.push(mount(MountPropagation::Private));
    let apart = fixture.start_of(&pod, &config).await;
    coracle_host::mount::tmpfs(&shared.join("in"), 1 << 20, 0o755).unwrap();
    std::fs::write(shared.join("in/seen"), "").unwrap();
    fixture.wait_exited(&down).await;
    fixture.wait_exited(&apart).await;
    assert_eq!((fixture.log(&pod, "down").as_str(), fixture.log(&pod, "apart").as_str()), ("stdout F got\n", ""));
    assert!(shared.join("in/seen").exists());
    fixture.runtime.remove_container(&both).await.unwrap();
    assert_eq!(fixture.runtime.reset().await, Vec::<String>::new());
    let mounts = coracle_host::mount::mounts().unwrap();
    assert!(!mounts.iter().find(|info| info.target == shared).unwrap().shared, "reset restores the propagation");
    fixture.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shim_executable_is_mounted_read_only() {
    let fixture = Fixture::new().await;
    let _pod = fixture.pod("binary").await;
    let shims = coracle_host::cgroup::Cgroups::discover().unwrap();
    let shims = shims.group(&format!("{}/shims", fixture.cgroup)).unwrap().pids();
    let path = format!("/proc/{}/exe", shims[0]);
    let flags = rustix::fs::statvfs(path).unwrap().f_flag;
    assert!(flags.contains(rustix::fs::StatVfsMountFlags::RDONLY));
    fixture.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_an_old_sandbox_keeps_the_new_one() {
    let fixture = Fixture::new().await;
    let old = fixture.pod("twice").await;
    let mut config = fixture.pod_config("twice");
    config.metadata.attempt = 1;
    let new = fixture.pod_of(config).await;
    let id = fixture.runtime.create_container(&new.id, &fixture.config("main", "true"), &new.config).await.unwrap();
    fixture.runtime.remove_pod_sandbox(&old.id).await.unwrap();
    fixture.runtime.start_container(&id).await.unwrap();
    assert_eq!(fixture.wait_exited(&id).await.exit_code, 0);
    fixture.end().await;
}

/// Root in the pod is an unprivileged user on the host, and files of the image and of volumes are idmapped.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runs_pods_in_user_namespaces() {
    let fixture = Fixture::new().await;
    let mut config = fixture.pod_config("users");
    let mapping = vec![IdMapping { host_id: 200_000, container_id: 0, length: 65536 }];
    let users = UserNamespace { uids: mapping.clone(), gids: mapping };
    config.linux.security_context.namespaces.user = Some(users.clone());
    let pod = fixture.pod_of(config).await;
    let data = fixture.dir.path().join("data");
    std::fs::create_dir(&data).unwrap();
    std::fs::write(data.join("before"), "x").unwrap();
    let script = "id -u; stat -c '%u %g' /etc/passwd /data/before /tmp /dev/shm /dev/null /; touch /made /data/made && \
                  stat -c %u /made /data/made; cat /proc/self/uid_map; echo 1 2>&1 > /proc/sys/kernel/panic; \
                  ip link add dummy0 type veth 2>&1; hostname changed && hostname; mount -t tmpfs none /tmp 2>&1; pwd";
    let mut config = fixture.config("main", script);
    config.working_dir = "/new/dir".into();
    config.mounts.push(Mount {
        container_path: "/data".into(),
        host_path: data.to_str().unwrap().into(),
        ..Mount::default()
    });
    config.linux.security_context.add_capabilities = vec!["NET_ADMIN".into(), "SYS_ADMIN".into()];
    let (_, output) = fixture.run_of(&pod, &config).await;
    let expected = "0\n0 0\n0 0\n0 0\n0 0\n65534 65534\n0 0\n0\n0\n         0     200000      65536\n";
    assert!(output.starts_with(expected), "{output}");
    assert!(output.ends_with("changed\n/new/dir"), "{output}");
    assert_eq!(std::fs::metadata(data.join("made")).map(|made| std::os::unix::fs::MetadataExt::uid(&made)).unwrap(), 0);

    config.command = vec!["sh".into(), "-c".into(), "exec sleep 1000".into()];
    config.args.clear();
    let id = fixture.start_of(&pod, &config).await;
    let pid = fixture.status(&id).await.pid.unwrap();
    let owner = std::fs::metadata(format!("/proc/{pid}")).map(|process| std::os::unix::fs::MetadataExt::uid(&process));
    assert_eq!(owner.unwrap(), 200_000);
    let command = ["sh", "-c", "id -u; cat /proc/self/uid_map"].map(str::to_owned);
    let done = fixture.runtime.exec_sync(&id, &command, None).await.unwrap();
    assert_eq!(String::from_utf8(done.stdout).unwrap(), "0\n         0     200000      65536\n");
    assert_eq!(fixture.runtime.pod_sandbox_status(&pod.id).await.unwrap().namespaces.user, Some(users));
    fixture.end().await;
}

/// Each container gets its own copy of the image's content at a `VOLUME` path.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volumes_of_an_image_are_anonymous() {
    let fixture = Fixture::new().await;
    let pod = fixture.pod("volumes").await;
    let script =
        "stat -c '%a %n' /volume/*; cat /volume/kept; echo new > /volume/new; grep -c ' /volume ' /proc/mounts";
    let mut config = fixture.config("main", script);
    config.linux.security_context.readonly_rootfs = true;
    for _ in 0..2 {
        assert_eq!(fixture.run_of(&pod, &config).await, (0, "640 /volume/kept\nkept\n1".to_owned()));
    }
    let own = fixture.dir.path().join("own");
    std::fs::create_dir(&own).unwrap();
    config.mounts.push(Mount {
        container_path: "/volume".into(),
        host_path: own.to_str().unwrap().into(),
        ..Mount::default()
    });
    config.args = vec!["ls /volume; echo end".into()];
    assert_eq!(fixture.run_of(&pod, &config).await, (0, "end".to_owned()));
    fixture.end().await;
}
