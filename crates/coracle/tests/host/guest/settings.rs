//! What a second start changes: the AppArmor profile of running containers, swap, and how the OOM killer acts.

use coracle_json::Value;
use coracle_testkit::wait_for;

use super::{GuestCluster, SLEEP, TIMEOUT, pod};

/// Denies the signals that the current profile allows, as that of release 0.3.0 did. It has another revision.
const OUTDATED_PROFILE: &str = r"cd /sys/kernel/security/apparmor
    printf %s $(grep -o '^coracle-default//revision-[0-9a-f]*' profiles) >.remove
    echo 'profile coracle-default flags=(attach_disconnected) { file, capability, network, profile revision-0 {} }' |
        /sbin/apparmor_parser -rK";
const SWAP_ON: &str =
    "dd if=/dev/zero of=/swap bs=1M count=128 2>/dev/null; chmod 600 /swap; mkswap /swap; swapon /swap";

#[test]
#[ignore = "slow: boots a guest"]
fn a_start_applies_profiles_and_settings() {
    let cluster = &GuestCluster::start();
    cluster.kubectl.apply(&pod("default", SLEEP, "{}"));
    cluster.kubectl.wait("pod/default", ".status.phase", "Running", TIMEOUT);

    let signal = || {
        cluster.in_container("default", "sleep 999 >/dev/null 2>&1 & kill $! 2>/dev/null && echo sent || echo denied")
    };
    let _ = cluster.ok(OUTDATED_PROFILE);
    assert_eq!(signal(), "denied");

    cluster.stop();
    let _ = cluster.ok(SWAP_ON);
    cluster.start_again("--swap-behavior LimitedSwap --single-process-oom-kill");
    cluster.kubectl.apply(
        &[
            pod(
                "swaps",
                "head -c 8m /dev/urandom >/dev/shm/file; exec sleep 100000",
                r#"{"requests": {"memory": "200Mi"}}"#,
            ),
            pod("fixed", SLEEP, r#"{"limits": {"cpu": "100m", "memory": "32Mi"}}"#),
            pod("idle", SLEEP, "{}"),
            pod("survives", "tail /dev/zero; echo child $?; exec sleep 100000", r#"{"limits": {"memory": "24Mi"}}"#),
        ]
        .concat(),
    );
    for pod in ["swaps", "fixed", "idle", "survives"] {
        cluster.kubectl.wait(&format!("pod/{pod}"), ".status.phase", "Running", TIMEOUT);
    }

    assert_eq!(signal(), "sent");
    assert_eq!(cluster.kubectl.value("pod/default", ".status.containerStatuses[0].restartCount"), "0");
    assert_eq!(cluster.ok("grep -c //revision- /sys/kernel/security/apparmor/profiles"), "1");

    an_oom_kill_takes_one_process(cluster);
    let share = only_a_burstable_pod_swaps(cluster);
    the_summary_has_swap_and_pressure(cluster, share);
}

fn an_oom_kill_takes_one_process(cluster: &GuestCluster) {
    wait_for("the OOM kill", TIMEOUT, || cluster.kubectl.ok(&["logs", "survives"]).contains("child 137").then_some(()));
    let events =
        cluster.in_container("survives", "cd /sys/fs/cgroup; cat memory.oom.group; grep -w oom_kill memory.events");
    assert_eq!(events, "0\noom_kill 1");
}

/// Returns its share in bytes.
fn only_a_burstable_pod_swaps(cluster: &GuestCluster) -> u64 {
    let number = |text: String| text.parse::<u64>().unwrap_or_else(|_| panic!("not a number: {text}"));
    let read = |pod, file| number(cluster.in_container(pod, &format!("cat /sys/fs/cgroup/memory.swap.{file}")));
    let kib = |name| number(cluster.ok(&format!("awk '/^{name}:/ {{ print $2 }}' /proc/meminfo")));
    let share = read("swaps", "max");
    // The kernel rounds down to whole pages.
    assert_eq!(share, (200 << 20) * kib("SwapTotal") / kib("MemTotal") / 4096 * 4096);
    assert_eq!(["fixed", "idle", "survives"].map(|pod| read(pod, "max")), [0; 3]);

    // No cgroup above the container stands in the way. The write fails if less can be reclaimed.
    let reclaim = format!("echo 8M >{}/memory.reclaim || true", cluster.cgroup("swaps"));
    wait_for("pages in swap", TIMEOUT, || {
        let _ = cluster.ok(&reclaim);
        (read("swaps", "current") > 1 << 20).then_some(())
    });
    share
}

fn the_summary_has_swap_and_pressure(cluster: &GuestCluster, share: u64) {
    let number = |figures: &Value, path: &str| figures.pointer(path).and_then(Value::as_u64);
    let pod = wait_for("swap in the summary", TIMEOUT, || {
        let text = cluster.kubectl.ok(&["get", "--raw", "/api/v1/nodes/guest/proxy/stats/summary"]);
        let summary: Value = coracle_json::from_str(&text).ok()?;
        let pod = summary["pods"].as_array()?.iter().find(|pod| pod["podRef"]["name"] == "swaps")?;
        (number(pod, "/containers/0/swap/swapUsageBytes")? > 0).then(|| pod.clone())
    });

    let container = &pod["containers"][0];
    let parts = ["/swap/swapUsageBytes", "/swap/swapAvailableBytes"].map(|path| number(container, path).unwrap_or(0));
    assert_eq!(parts.iter().sum::<u64>(), share, "{container}");
    for figures in [&pod, container] {
        for path in ["/swap/swapUsageBytes", "/cpu/psi/some/total"] {
            assert!(number(figures, path) > Some(0), "{path}: {figures}");
        }
        for path in ["/memory/psi/full/total", "/io/psi/some/total"] {
            assert!(number(figures, path).is_some(), "{path}: {figures}");
        }
    }
}

#[test]
#[ignore = "slow: boots a guest"]
fn the_commands_that_doctor_prints_repair_the_machine() {
    let cluster = GuestCluster::start();
    cluster.stop();
    let _ = cluster.ok(include_str!("doctor.sh"));
}
