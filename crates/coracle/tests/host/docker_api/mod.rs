//! The Docker API with stock clients. Each script runs on a machine of its own, after the engine's prelude and `prelude.sh`.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_testkit::{Lab, busybox_files, coracle_binary, write_layout};

/// How much of a failed script's output is shown.
const LOG_LINES_MAX: usize = 60;

fn run(script: &str) -> Result<()> {
    let lab = Lab::new()?;
    let machine = lab.machine("host")?;
    write_layout(&machine.dir().join("layout"), "busybox:latest", &busybox_files()?)?;
    let preludes = [include_str!("../engine/prelude.sh"), include_str!("prelude.sh")].concat();
    std::fs::write(machine.dir().join("test.sh"), format!("{preludes}{script}"))?;
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut command = machine.command("timeout");
    command.args(["1080", "bash", "test.sh"]).env("CORACLE", coracle_binary());
    command.env("DATA", machine.data_dir()).env("FILES", package.join("tests/host/docker_api"));
    command.env("TOOLS", package.join("../../target").canonicalize().context("target: run scripts/setup")?);
    let mut process = machine.spawn("test", &mut command)?;
    let status = process.wait(Duration::from_secs(1140))?;
    let log = process.log();
    let lines: Vec<_> = log.lines().collect();
    ensure!(status.success(), "{status}:\n{}", lines[lines.len().saturating_sub(LOG_LINES_MAX)..].join("\n"));
    Ok(())
}

#[test]
fn serves_the_docker_client() -> Result<()> {
    run(include_str!("client.sh"))
}

#[test]
fn lists_grow_with_their_entries_and_the_sweep_forgets_no_command() -> Result<()> {
    run(include_str!("growth.sh"))
}

#[test]
fn gives_containers_the_gpus_of_a_cdi_spec() -> Result<()> {
    run(include_str!("gpus.sh"))
}

#[test]
fn gives_containers_the_gpus_of_a_driver_with_compose() -> Result<()> {
    run(include_str!("driver.sh"))
}

#[test]
fn runs_an_application_with_compose() -> Result<()> {
    run(include_str!("compose.sh"))
}

/// Runs scripts of `buildkit/` with the buildx in `target/PACKAGE`.
fn run_with_buildx(package: &str, scripts: &str) -> Result<()> {
    run(&format!(r#"BUILDX={package}; for script in prelude {scripts}; do . "$FILES/buildkit/$script.sh"; done"#))
}

#[test]
fn buildx_builds_and_exports() -> Result<()> {
    run_with_buildx("buildx", "inputs outputs")
}

#[test]
fn buildx_bakes_alone_and_for_compose() -> Result<()> {
    run_with_buildx("buildx", "bake compose")
}

#[test]
#[ignore = "slow: CI runs these scripts with the newer buildx"]
fn buildx_of_debian_13_builds_too() -> Result<()> {
    run_with_buildx("buildx-old", "outputs bake")
}

#[test]
fn buildx_gets_errors_for_bad_input() -> Result<()> {
    run_with_buildx("buildx", "bad_input")
}

#[test]
fn buildx_sends_one_version_of_the_context() -> Result<()> {
    run_with_buildx("buildx", "changes")
}

#[test]
fn buildx_creates_a_builder_in_a_container() -> Result<()> {
    run_with_buildx("buildx", "create")
}

#[test]
fn prunes_parts_of_the_build_cache() -> Result<()> {
    run_with_buildx("buildx", "prune")
}

#[test]
fn serves_testcontainers() -> Result<()> {
    run("serve\nTESTCONTAINERS_RYUK_DISABLED=true \"$TOOLS/testcontainers/bin/python\" -B \"$FILES/containers.py\"\n")
}

#[test]
fn serves_parallel_tests_in_go_and_java() -> Result<()> {
    run(include_str!("testcontainers.sh"))
}

#[test]
fn saves_the_image_that_buildpacks_loads() -> Result<()> {
    run("serve\n\"$TOOLS/clients/images\" engine\n")
}

#[test]
fn the_registry_keeps_what_ko_pushes() -> Result<()> {
    run(include_str!("registry.sh"))
}

#[test]
fn survives_bad_requests_and_vanishing_clients() -> Result<()> {
    run(include_str!("faults.sh"))
}

#[test]
fn guards_its_socket_and_starts_on_demand() -> Result<()> {
    run(include_str!("socket.sh"))
}

#[test]
fn containers_keep_the_socket_that_they_mount() -> Result<()> {
    run(". \"$FILES/mounted_socket.sh\"\n")
}

#[test]
fn leaves_the_hosts_interfaces_and_files_alone() -> Result<()> {
    run(". \"$FILES/host.sh\"\n")
}

/// Runs a table of the directory `oracle` against Coracle and against dockerd.
fn compare_with_dockerd(table: &str) -> Result<()> {
    run(&format!("python3 -B \"$FILES/oracle/compare.py\" {table} results\n"))
}

#[test]
fn runs_containers_as_dockerd_does() -> Result<()> {
    compare_with_dockerd("containers")
}

#[test]
fn responds_in_each_state_as_dockerd_does() -> Result<()> {
    compare_with_dockerd("states")
}

#[test]
fn has_the_networks_volumes_and_images_of_dockerd() -> Result<()> {
    compare_with_dockerd("objects")
}

#[test]
fn builds_the_images_that_dockerd_does() -> Result<()> {
    compare_with_dockerd("builds")
}

#[test]
fn runs_the_keys_of_compose_as_dockerd_does() -> Result<()> {
    compare_with_dockerd("compose")
}

#[test]
fn serves_collectors_and_agents_as_dockerd_does() -> Result<()> {
    compare_with_dockerd("agents")
}
