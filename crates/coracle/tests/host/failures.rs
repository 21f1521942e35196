//! A failed task of a node's components ends the process, and the next start works.

use coracle_testkit::{Cluster, Options, coracle_binary, enter_private_host};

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
        "DNS Service",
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
