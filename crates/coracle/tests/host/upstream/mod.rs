//! Runs Coracle's components together with upstream's components and with containerd.

pub mod views;

use std::path::Path;

use coracle_testkit::{ImageSpec, busybox_files, coracle_binary, isolated_command, write_layout};

const SECONDS_MAX: u32 = 900;

#[test]
fn upstream_components_make_a_cluster() {
    run("check.sh");
}

#[test]
fn our_kubelet_runs_pods_on_containerd() {
    run("containerd.sh");
}

#[test]
#[ignore = "slow: CI runs pods on containerd with the other cgroup driver"]
fn our_kubelet_puts_pods_into_slices_of_systemd() {
    run("systemd.sh");
}

#[test]
fn upstream_kubelet_runs_pods_on_our_runtime() {
    run("runtime.sh");
}

#[test]
fn writes_have_the_results_of_kube_apiserver() {
    let requests = if coracle_testkit::runs_all_modes() { "3000" } else { "1000" };
    run_with("oracle/run.sh", &["--seed", "0", "--requests", requests], SECONDS_MAX);
    run_with("oracle/run.sh", &["--policies", "--seed", "0", "--requests", "200"], SECONDS_MAX);
}

/// `cargo xtask judge api` sets the first seed and the number of requests. A quarter as many follow under admission
/// policies. The output names the seeds.
#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn fresh_writes_have_the_results_of_kube_apiserver() {
    let requests =
        std::env::var("CORACLE_ORACLE_REQUESTS").map_or(20_000, |text| text.parse::<u32>().expect("a number"));
    let seed = std::env::var("CORACLE_TEST_SEED");
    for (requests, pass) in [(requests, None), (requests / 4, Some("--policies"))] {
        let requests = requests.to_string();
        // A rare object with several errors gets one more of them from either server. That must not hold up a release.
        let mut arguments = vec!["--allow-subset", "--requests", &requests];
        arguments.extend(pass);
        arguments.extend(seed.iter().flat_map(|seed| ["--seed", seed]));
        run_with("oracle/run.sh", &arguments, 7000);
    }
}

#[test]
fn a_race_of_ours_fails_its_story() {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let output = isolated_command(here.join("../../target/python/bin/python"))
        .arg("-B")
        .arg(here.join("tests/host/upstream/stories/verdict_test.py"))
        .output()
        .expect("python");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn controllers_end_stories_as_upstreams_do() {
    run_with("stories/controllers.sh", &["--short", "--count", "10", "--seed", "0"], SECONDS_MAX);
}

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn controllers_end_fresh_stories_as_upstreams_do() {
    tell_fresh_stories("stories/controllers.sh", "200");
}

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn pods_end_fresh_stories_as_under_upstreams_kubelet() {
    tell_fresh_stories("stories/kubelets.sh", "40");
}

#[test]
fn names_resolve_as_with_coredns() {
    run_with("stories/names.sh", &["--short", "--count", "1", "--seed", "0"], SECONDS_MAX);
}

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn fresh_names_resolve_as_with_coredns() {
    tell_fresh_stories("stories/names.sh", "30");
}

#[test]
fn services_answer_as_with_kube_proxy() {
    run_with("stories/proxies.sh", &["--short", "nftables-1"], SECONDS_MAX);
}

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn services_answer_fresh_stories_as_with_kube_proxy() {
    tell_fresh_stories("stories/proxies.sh", "40");
}

/// `cargo xtask judge` replaces the count, or the whole run with stories such as `job-17`.
fn tell_fresh_stories(script: &str, count: &str) {
    let stories = std::env::var("CORACLE_STORIES").unwrap_or_else(|_| count.to_owned());
    let mut arguments = match stories.parse::<u32>() {
        Ok(_) => vec!["--examples", "--count", &stories],
        Err(_) => stories.split(',').collect(),
    };
    let seed = std::env::var("CORACLE_TEST_SEED");
    arguments.extend(seed.iter().flat_map(|seed| ["--seed", seed]));
    run_with(script, &arguments, 7000);
}

fn run(script: &str) {
    run_with(script, &[], SECONDS_MAX);
}

/// Returns the directory in which the script has run.
fn run_with(script: &str, arguments: &[&str], seconds_max: u32) -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("create a directory");
    // With this command, the image also serves as the `pause` image.
    let image = ImageSpec { cmd: vec!["sleep".to_owned(), "3600".to_owned()], ..busybox_files().expect("busybox") };
    write_layout(&dir.path().join("image"), "1.0", &image).expect("layout");
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let output = isolated_command(here.join("tests/host/upstream/isolated.sh"))
        .arg(here.join("tests/host/upstream").join(script))
        .args(arguments)
        .env("SECONDS_MAX", seconds_max.to_string())
        .env("CORACLE", coracle_binary())
        .env("PROGRAMS", here.join("../../target"))
        .current_dir(dir.path())
        .output()
        .expect("bash");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
    dir
}
