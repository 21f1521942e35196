//! End-to-end tests with the real binary, Debian's registry and stock kubectl.
//!
//! The scenarios share one cluster and run in parallel, each in its own namespace. The cluster is then killed,
//! restarted, stopped and reset.

mod scenarios;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;

use coracle_testkit::{Cluster, Options, Registry, busybox_files, coracle_binary, write_layout};
use scenarios::World;

/// Each scenario spawns kubectl continually. With many more, containers are starved of CPU and their probes time out.
const SCENARIOS_PER_CORE: usize = 4;

#[test]
fn a_cluster_from_start_to_reset() {
    let options = Options {
        binary: coracle_binary().into(),
        pod_cidr: "10.241.0.0/24".to_owned(),
        service_cidr: "10.113.0.0/16".to_owned(),
        arguments: ["--log", "info", "--pod-max-pids", "256"].map(str::to_owned).to_vec(),
        ..Options::default()
    };
    let cluster = Cluster::start(options.clone()).expect("the cluster starts");
    let registry = Registry::start().expect("the registry starts");
    let layout = cluster.scratch().join("busybox");
    write_layout(&layout, "1.0", &busybox_files().expect("busybox")).expect("layout");
    for tag in ["1.0", "2.0", "3.0"] {
        registry.push(&layout, "1.0", &format!("busybox:{tag}")).expect("push");
    }
    let mut world = World {
        image: registry.image("busybox:1.0"),
        other_image: registry.image("busybox:2.0"),
        own_image: registry.image("busybox:3.0"),
        registry,
        cluster,
    };

    // Selects scenarios, for use during development.
    let only = std::env::var("CORACLE_TEST_ONLY").ok();
    let failures = failed_scenarios(&world, only.as_deref());
    assert!(failures.is_empty(), "failed: {failures:?}");
    scenarios::faults::flapping_links(&world);
    if only.is_none() {
        scenarios::rbac::components_are_never_forbidden(&world);
    }
    scenarios::restart::survives_sigkill(&mut world);
    scenarios::restart::resumes_after_stop(&mut world);
    scenarios::reset::keep_data_frees_host_for_a_copy(&mut world, Cluster::new(options).expect("a directory"));
    scenarios::reset::leaves_nothing(&mut world);
}

/// Runs all scenarios, or those in the comma-separated list `only`. Returns the names of those that failed.
fn failed_scenarios(world: &World, only: Option<&str>) -> Vec<&'static str> {
    let skipped = std::env::var("CORACLE_TEST_SKIP").unwrap_or_default();
    let expected = |name: &str| name != skipped && only.is_none_or(|only| only.split(',').any(|one| one == name));
    let waiting = Mutex::new(scenarios::ALL.iter().filter(|(name, _)| expected(name)));
    let work = || {
        let failed = std::iter::from_fn(|| waiting.lock().expect("no panic").next()).filter(|(name, scenario)| {
            let begin = std::time::Instant::now();
            let result = catch_unwind(AssertUnwindSafe(|| scenario(world, &world.namespace(name))));
            println!("{name}: {} in {:?}", if result.is_ok() { "good" } else { "FAILED" }, begin.elapsed());
            result.is_err()
        });
        failed.map(|(name, _)| *name).collect::<Vec<_>>()
    };
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..cores * SCENARIOS_PER_CORE).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("panics are caught")).collect()
    })
}

#[test]
fn survives_sigkill_at_any_point() {
    let cluster = Cluster::new(Options {
        binary: coracle_binary().into(),
        pod_cidr: "10.240.0.0/24".to_owned(),
        service_cidr: "10.112.0.0/16".to_owned(),
        arguments: Vec::new(),
        ..Options::default()
    })
    .expect("a directory");
    scenarios::killed::at_any_point(cluster);
}

#[test]
fn pulls_images_through_a_proxy() {
    scenarios::proxy::pulls_from_a_registry(Options {
        binary: coracle_binary().into(),
        pod_cidr: "10.243.0.0/24".to_owned(),
        service_cidr: "10.115.0.0/16".to_owned(),
        ..Options::default()
    });
}

#[test]
fn demo_responds() {
    demo_responds_on("10.242.0.0/24", "10.114.0.0/16");
    if coracle_testkit::runs_all_modes() {
        demo_responds_on("fd00:242::/64", "fd00:114::/112");
    }
}

fn demo_responds_on(pod_cidr: &str, service_cidr: &str) {
    let cluster = Cluster::start(Options {
        binary: coracle_binary().into(),
        pod_cidr: pod_cidr.to_owned(),
        service_cidr: service_cidr.to_owned(),
        arguments: vec!["--demo".to_owned()],
        ..Options::default()
    })
    .expect("the cluster starts");
    let actual = coracle_testkit::wait_for("the demo's response", std::time::Duration::from_secs(90), || {
        let output = cluster.output();
        output.contains("answers:").then_some(output)
    });
    assert!(actual.contains("http://demo.default.svc.cluster.local/ answers: Hello from demo-"), "{actual}");
    let available =
        cluster.coracle(&["kubectl", "get", "deployment", "demo", "-o", "jsonpath={.status.availableReplicas}"]);
    assert_eq!(String::from_utf8_lossy(&available.expect("kubectl").stdout), "2");
}
