//! A failed task of a node's components ends the process, and the next start works. One that is stuck lets systemd end it.

use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use coracle_testkit::{Cluster, Options, coracle_binary, enter_private_host, wait_for};

const TIMEOUT: Duration = Duration::from_secs(120);

#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build has no fault injection")]
fn a_panic_in_any_component_ends_the_process() {
    enter_private_host();
    let options = Options { binary: coracle_binary().into(), ..Options::default() };
    let mut cluster = Cluster::new(options).expect("cluster");
    for task in [
        "node lease",
        "node status",
        "control socket",
        "network repair",
        "pod network",
        "network policy",
        "service rules",
        "DNS supervisor",
        "built-in objects",
        "Ingress proxy",
        "Ingress controller",
        "load balancer",
        "volumes",
        "metrics",
    ] {
        let code = cluster.up_until_fault(&format!("panic:{task}")).expect("run");
        let log = cluster.log();
        assert!(code == Some(70) && log.contains(&format!("task \"{task}\" panicked")), "{task}: {code:?}: {log}");
    }
    cluster.up().expect("start after the failures");
}

/// Starts a cluster whose service manager is the returned socket, and receives its report of readiness.
fn supervised(name: &str, fault: &str) -> (Cluster, UnixDatagram) {
    let path = format!("/run/notify-{name}");
    let manager = UnixDatagram::bind(&path).expect("bind");
    manager.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    let variables = [("NOTIFY_SOCKET", path.as_str()), ("WATCHDOG_USEC", "200000"), ("CORACLE_TEST_FAULT", fault)];
    let environment = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let mut cluster =
        Cluster::new(Options { binary: coracle_binary().into(), environment, ..Options::default() }).expect("cluster");
    cluster.begin().expect("start");
    while receive(&manager).expect("a notification") != "READY=1" {}
    (cluster, manager)
}

fn receive(manager: &UnixDatagram) -> std::io::Result<String> {
    let mut message = [0; 256];
    let length = manager.recv(&mut message)?;
    Ok(String::from_utf8_lossy(&message[..length]).into_owned())
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build has no fault injection")]
fn systemds_watchdog_is_fed_unless_a_loop_is_stuck() {
    enter_private_host();
    let (healthy, manager) = supervised("healthy", "");
    for _ in 0..3 {
        assert_eq!(receive(&manager).expect("a notification"), "WATCHDOG=1");
    }
    drop((manager, healthy));

    let (stuck, manager) = supervised("stuck", "stall:node lease");
    let warning = r#"not notifying systemd's watchdog: "node lease" has made no progress"#;
    wait_for("the warning", TIMEOUT, || stuck.log().contains(warning).then_some(()));
    manager.set_nonblocking(true).expect("a socket");
    assert_eq!(receive(&manager).map_err(|error| error.kind()), Err(std::io::ErrorKind::WouldBlock));
}
