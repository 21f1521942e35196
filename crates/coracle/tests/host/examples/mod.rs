//! Runs the scripts of `examples/`, and two more on the same kind of machines. Each script checks its own results.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_testkit::{coracle_binary, etcd_program, isolated_command, modes_to_run, try_wait_for};

use crate::tutorial::EXAMPLES;

const OWN_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/host/examples");

#[test]
fn containers() -> Result<()> {
    run(&mut isolated_command(example("containers")))
}

#[test]
#[ignore = "slow: CI runs these workloads in `e2e`"]
fn workloads() -> Result<()> {
    run(&mut isolated_command(example("workloads")))
}

#[test]
#[ignore = "slow: CI runs the tutorial of kubeadm below"]
fn kubeadm() -> Result<()> {
    run(&mut isolated_command(example("kubeadm")))
}

/// The tests of `networks` run the other backends in CI.
#[test]
fn networks() -> Result<()> {
    let modes: Vec<_> = modes_to_run(["udp", "vxlan host-gw ipip bgp iptables ipvs policy"]).collect();
    run(isolated_command(example("networks")).env("MODES", modes.join(" ")))
}

#[test]
#[ignore = "slow: CI runs separate components and a virtual IP in tests of their own"]
fn binaries() -> Result<()> {
    let etcd = etcd_program("etcd");
    let path = format!("{}:{}", etcd.parent().context("no directory")?.display(), std::env::var("PATH")?);
    run(isolated_command(example("binaries")).env("PATH", path))
}

#[test]
fn a_tutorial_of_kubeadm_with_a_mirror_and_a_late_pod_network() -> Result<()> {
    run(isolated_command("bash").arg(Path::new(OWN_DIR).join("late-network.sh")))
}

#[test]
fn a_separate_api_server_and_kubectl_serve_an_installer() -> Result<()> {
    run(isolated_command("bash").arg(Path::new(OWN_DIR).join("installer.sh")))
}

#[test]
fn an_interrupted_example_leaves_nothing() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let log = tempfile::NamedTempFile::new()?;
    let mut command = isolated_command(example("containers"));
    let mut script = command.arg(coracle_binary()).env("TMPDIR", dir.path()).stdout(log.reopen()?).spawn()?;
    let started = try_wait_for("the cluster", Duration::from_secs(180), || {
        let output = std::fs::read_to_string(log.path())?;
        ensure!(output.contains("Ready after"), "{output}");
        Ok(())
    });

    // A test may inherit an ignored SIGINT. The script has one handler for both signals.
    isolated_command("kill").arg(script.id().to_string()).status()?;
    let status = script.wait()?;
    started?;
    ensure!(status.code() == Some(130), "{status}");
    has_left_nothing(dir.path())
}

fn example(name: &str) -> PathBuf {
    Path::new(EXAMPLES).join(name).join("run")
}

fn run(script: &mut Command) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let output = script.arg(coracle_binary()).env("TMPDIR", dir.path()).output()?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success() && !text.contains("failed to remove /sys"), "{text}");
    has_left_nothing(dir.path())
}

fn has_left_nothing(dir: &Path) -> Result<()> {
    ensure!(dir.read_dir()?.next().is_none(), "files are left in {}", dir.display());
    let processes = isolated_command("pgrep").arg("-af").arg(dir).output()?.stdout;
    ensure!(processes.is_empty(), "still running: {}", String::from_utf8_lossy(&processes));
    Ok(())
}
