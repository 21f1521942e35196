//! The arm64 package, built by `cargo xtask dist`, on the CPU and with the 16 KiB pages of a Raspberry Pi 5.
//!
//! It is the one in `CORACLE_TEST_PACKAGES` if that directory has one. Otherwise the test builds it:
//! `CORACLE_TEST_PROFILE` names cargo's profile for it. The default is `release`, because GNU ld cannot link
//! a static arm64 binary with over 128 MiB of code, which is what `dev` makes.

use std::path::{Path, PathBuf};
use std::process::Command;

use coracle_guest::{File, Guest, HOST_ADDRESS, Options, System};
use coracle_testkit::{BUSYBOX, ImageSpec, Registry, busybox_files, wait_for, write_index};

use super::{GuestCluster, IMAGE, PORT, SLEEP, TIMEOUT, pod, start_with_context};

const PAGE_BYTES: u64 = 16 << 10;
/// The platforms of each image index in the registry.
const INDEXES: [(&str, &[&str]); 3] = [
    ("all", &["amd64", "arm/v7", "arm64/v9", "arm64/v8", "riscv64"]),
    ("older", &["amd64", "arm/v6", "arm/v7"]),
    ("foreign", &["amd64", "386"]),
];

#[test]
#[ignore = "builds for arm64, and emulates such a machine"]
fn the_package_runs_a_cluster() {
    let dir = tempfile::tempdir().expect("temp");
    let binary = binary_of_the_package(dir.path());
    let registry = Registry::start().expect("a registry");
    for (name, platforms) in INDEXES {
        let layout = index(&dir.path().join(name), "1", platforms);
        registry.push(&layout, "1", &format!("{name}:1")).expect("push");
    }
    let busybox = index(&dir.path().join("busybox"), IMAGE, &["amd64", "arm64"]);
    let file = |source: PathBuf, target: &str| File { source, target: target.to_owned() };
    let options = Options {
        system: System::Arm64,
        memory_mib: 2048,
        disk_mib: 3072,
        files: vec![file(binary, "/bin/coracle"), file(busybox, "/busybox")],
        ports: vec![PORT],
        host_ports: vec![registry.port()],
        // As a Raspberry Pi's firmware boots it.
        kernel_arguments: "cgroup_disable=memory".to_owned(),
        ..Options::default()
    };
    let mut guest = Guest::start(&options).expect("a guest");
    doctor_names_the_boot_option_and_the_page_size(&guest);
    guest.reboot(options.address, "").expect("a reboot");

    let registry_host = format!("{HOST_ADDRESS}:{}", registry.port());
    let cluster = GuestCluster::up(guest, dir, &format!("--demo --insecure-registry {registry_host}"));
    the_node_is_arm64(&cluster);
    the_demo_responds(&cluster);
    indexes_give_the_closest_platform(&cluster, &registry_host);
    seccomp_filters_64_and_32_bit_programs(&cluster, &registry_host);
    limits_are_rounded_to_pages(&cluster);
    logs_have_all_that_a_larger_pipe_held(&cluster);
    super::start_limited_pods(&cluster);
    super::oom_kills_whole_containers(&cluster);
    super::limits_are_enforced(&cluster);
    super::resizes_in_place(&cluster);
    super::user_namespaces_are_announced_where_they_work(&cluster);
    super::reset_removes_everything(&cluster);
}

/// Builds the packages in `dir` and returns the binary of the Debian package.
fn binary_of_the_package(dir: &Path) -> PathBuf {
    let script = r#"cp "${CORACLE_TEST_PACKAGES:-$0}"/*arm64* "$0" 2>/dev/null ||
          "$CARGO" xtask dist --arch arm64 --profile "${CORACLE_TEST_PROFILE:-release}" --out "$0"
        cd "$0"
        test "$(dpkg-deb --field coracle_*_arm64.deb Architecture)" = arm64
        test -s coracle-*-linux-arm64.tar.gz
        dpkg-deb --extract coracle_*_arm64.deb package
        test -s package/usr/share/man/man1/coracle-up.1.gz"#;
    let mut shell = Command::new("sh");
    shell.current_dir(env!("CARGO_MANIFEST_DIR")).env("CARGO", env!("CARGO")).args(["-exc", script]).arg(dir);
    assert!(shell.status().expect("sh").success(), "failed to build the packages: run scripts/setup --slow");
    dir.join("package/usr/bin/coracle")
}

/// Writes an index of busybox images, each with its platform's name in `/platform`.
fn index(dir: &Path, name: &str, platforms: &[&str]) -> PathBuf {
    let image = |platform: &str| -> ImageSpec {
        let busybox = match platform.split('/').next() {
            Some("arm64") => System::Arm64.busybox(),
            Some("arm") => System::Arm64.busybox().with_file_name("busybox-armhf"),
            _ => BUSYBOX.into(),
        };
        let mut image = busybox_files().expect("busybox");
        image.files.retain(|(path, ..)| path != "bin/busybox");
        image.files.push(("bin/busybox".to_owned(), std::fs::read(busybox).expect("run scripts/setup --slow"), 0o755));
        image.files.push(("platform".to_owned(), platform.into(), 0o644));
        image
    };
    let images: Vec<_> = platforms.iter().map(|platform| (*platform, image(platform))).collect();
    write_index(dir, name, &images).expect("an index")
}

fn doctor_names_the_boot_option_and_the_page_size(guest: &Guest) {
    let machine = guest.ok("uname -m; awk '/^KernelPageSize/ { print $2 * 1024; exit }' /proc/self/smaps", TIMEOUT);
    assert_eq!(machine.expect("the page size"), format!("aarch64\n{PAGE_BYTES}\n"));
    let script = "mkdir -p /boot/firmware; touch /boot/firmware/cmdline.txt /boot/firmware/config.txt; coracle doctor";
    let outcome = guest.run(script, TIMEOUT).expect("doctor");
    for expected in [
        "the memory controller is missing: add `cgroup_enable=memory cgroup_memory=1` to /boot/firmware/cmdline.txt",
        "memory pages are 16 KiB",
    ] {
        assert!(outcome.code == 1 && outcome.text.contains(expected), "{outcome:?}");
    }
}

fn the_node_is_arm64(cluster: &GuestCluster) {
    for field in [".status.nodeInfo.architecture", r".metadata.labels.kubernetes\.io/arch"] {
        assert_eq!(cluster.kubectl.value("node/guest", field), "arm64", "{field}");
    }
    let version = cluster.kubectl.ok(&["get", "--raw", "/version"]);
    assert!(version.contains("linux/arm64"), "{version}");
    // A size of huge pages that x86-64 does not have.
    assert_eq!(cluster.kubectl.value("node/guest", ".status.capacity.hugepages-32Mi"), "0");
}

fn the_demo_responds(cluster: &GuestCluster) {
    let log = wait_for("the end of the demo", TIMEOUT, || {
        let log = cluster.ok("cat /run/up.log; kill -0 $(cat /run/up.pid)");
        if log.contains("called through DNS and Service") { Ok(log) } else { Err(log) }
    });
    println!("{log}");
    // Its image runs on no other node of a mixed cluster.
    let selector = r".spec.template.spec.nodeSelector.kubernetes\.io/arch";
    assert_eq!(cluster.kubectl.value("deployment/demo", selector), "arm64");
    // Its probes would keep the emulator busy.
    let _ = cluster.kubectl.ok(&["delete", "deployment/demo"]);
}

/// Starts a pod of the registry's index `name`, with the default seccomp profile.
fn apply_pod_of_index(cluster: &GuestCluster, registry: &str, name: &str) {
    let manifest = pod(name, SLEEP, "{}\n    securityContext: {seccompProfile: {type: RuntimeDefault}}");
    cluster.kubectl.apply(&manifest.replace(IMAGE, &format!("{registry}/{name}:1")));
}

fn indexes_give_the_closest_platform(cluster: &GuestCluster, registry: &str) {
    for (name, _) in INDEXES {
        apply_pod_of_index(cluster, registry, name);
    }
    // The fifth byte of an ELF file is 2 in a 64-bit program, and 1 in a 32-bit one.
    let script = "echo $(cat /platform) $(od -An -j4 -N1 -tu1 /proc/1/exe)";
    for (name, expected) in [("all", "arm64/v8 2"), ("older", "arm/v7 1")] {
        cluster.kubectl.wait(&format!("pod/{name}"), ".status.phase", "Running", TIMEOUT);
        assert_eq!(cluster.in_container(name, script), expected);
    }
    cluster.kubectl.wait_described("pod/foreign", &["no match for platform in manifest: linux/arm64"], TIMEOUT);
    let _ = cluster.kubectl.ok(&["delete", "pod/foreign"]);
}

fn seccomp_filters_64_and_32_bit_programs(cluster: &GuestCluster, registry: &str) {
    // arm64 has only `mkdirat`, and 32-bit Arm has both, under other numbers.
    let profile = r#"{"defaultAction": "SCMP_ACT_ALLOW", "architectures": ["SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"],
        "syscalls": [{"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO"}]}"#;
    let _ = cluster.ok(&format!("mkdir -p /var/lib/kubelet/seccomp; echo '{profile}' >/var/lib/kubelet/seccomp/own"));
    let own = "{seccompProfile: {type: Localhost, localhostProfile: own}}";
    let manifest = pod("own-32", SLEEP, &format!("{{}}\n    securityContext: {own}"));
    cluster.kubectl.apply(&manifest.replace(IMAGE, &format!("{registry}/older:1")));
    start_with_context(cluster, "own-64", SLEEP, own);
    start_with_context(cluster, "unconfined", SLEEP, "{seccompProfile: {type: Unconfined}}");
    cluster.kubectl.wait("pod/own-32", ".status.phase", "Running", TIMEOUT);
    let script = "echo $(grep Seccomp: /proc/1/status) \
                  $(unshare -U true 2>/dev/null && echo unshare) $(mkdir /made 2>/dev/null && echo mkdir)";
    for (name, allowed) in [
        ("unconfined", "Seccomp: 0 unshare mkdir"),
        ("all", "Seccomp: 2 mkdir"),
        ("older", "Seccomp: 2 mkdir"),
        ("own-64", "Seccomp: 2 unshare"),
        ("own-32", "Seccomp: 2 unshare"),
    ] {
        assert_eq!(cluster.in_container(name, script), allowed, "{name}");
    }
}

/// The kernel rounds a limit down. The kubelet must not take the difference for a resize that is still to be done.
fn limits_are_rounded_to_pages(cluster: &GuestCluster) {
    cluster.kubectl.apply(&pod("odd", SLEEP, r#"{"limits": {"memory": "20M"}}"#));
    cluster.kubectl.wait("pod/odd", ".status.phase", "Running", TIMEOUT);
    let limit = |bytes: u64| (bytes - bytes % PAGE_BYTES).to_string();
    assert_eq!(cluster.in_container("odd", "cat /sys/fs/cgroup/memory.max"), limit(20_000_000));
    let resources = r#"{"requests": {"memory": "31M"}, "limits": {"memory": "31M"}}"#;
    let patch = format!(r#"{{"spec": {{"containers": [{{"name": "main", "resources": {resources}}}]}}}}"#);
    let _ = cluster.kubectl.ok(&["patch", "pod", "odd", "--subresource", "resize", "--patch", &patch]);
    cluster.kubectl.wait("pod/odd", ".status.containerStatuses[0].resources.limits.memory", "31M", TIMEOUT);
    cluster.kubectl.wait("pod/odd", r#".status.conditions[?(@.type=="PodResizeInProgress")].type"#, "", TIMEOUT);
    assert_eq!(cluster.in_container("odd", "cat /sys/fs/cgroup/memory.max"), limit(31_000_000));
}

/// A pipe holds 16 pages, so this container can exit before any of its 200 kB are read.
fn logs_have_all_that_a_larger_pipe_held(cluster: &GuestCluster) {
    cluster.kubectl.apply(&pod("burst", "yes $(printf %0999d 0) | head -n 200 >/text; exec cat /text", "{}"));
    cluster.kubectl.wait("pod/burst", ".status.phase", "Succeeded", TIMEOUT);
    assert_eq!(cluster.kubectl.ok(&["logs", "burst"]).len(), 200_000);
}
