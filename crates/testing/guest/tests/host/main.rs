//! The guest boots, runs scripts and has the kernel features that the test host lacks.

use std::time::Duration;

use coracle_guest::{File, Guest, Options};

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn provides_kernel_features_that_the_host_lacks() {
    let dir = tempfile::tempdir().expect("temporary directory");
    std::fs::write(dir.path().join("copied"), "from the host\n").expect("write");
    let files = vec![File { source: dir.path().join("copied"), target: "/opt/copied".to_owned() }];
    let guest = Guest::start(&Options { memory_mib: 512, disk_mib: 64, files, ..Options::default() });
    let guest = guest.expect("start the guest");
    assert_eq!(guest.ok("cat /opt/copied", TIMEOUT).expect("cat"), "from the host\n");
    let outcome = guest.run("echo out; echo err >&2; exit 7", TIMEOUT).expect("run");
    assert_eq!((outcome.code, outcome.text.as_str()), (7, "out\nerr\n"));

    // cgroup v2 only, with every controller that resource limits need.
    let controllers = guest.ok("cat /sys/fs/cgroup/cgroup.controllers", TIMEOUT).expect("controllers");
    for controller in ["cpuset", "cpu", "io", "memory", "hugetlb", "pids"] {
        assert!(controllers.split_whitespace().any(|name| name == controller), "{controllers}");
    }
    // These need CAP_SYS_RESOURCE, which the test host may lack.
    let limits = "ulimit -n 1048576; echo -998 >/proc/self/oom_score_adj; cat /proc/self/oom_score_adj";
    assert_eq!(guest.ok(limits, TIMEOUT).expect("limits"), "-998\n");
    // The kernel loads the modules of link types on demand.
    let links = "ip link add dum0 type dummy; ip link add w type wireguard; modprobe ipip; ip tunnel add t mode ipip remote 10.0.2.2";
    guest.ok(links, TIMEOUT).expect("links");
    guest.ok("modprobe ip_vs_rr; cat /proc/net/ip_vs; modprobe sch_netem", TIMEOUT).expect("modules");
}
