//! The binary under the names of upstream's programs, as envtest and kubeadm's manifests start them.

use anyhow::Result;
use coracle_testkit::{coracle_binary, isolated_command};

const UPSTREAM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/conda-forge/bin");

#[test]
fn starts_as_upstreams_programs_do() -> Result<()> {
    run(include_str!("envtest.sh"))
}

#[test]
fn kubeadms_files_work_and_its_flags_have_their_effect() -> Result<()> {
    run(include_str!("kubeadm_files.sh"))
}

#[test]
fn the_flags_of_separate_components_have_their_effect() -> Result<()> {
    run(include_str!("component_flags.sh"))
}

fn run(text: &str) -> Result<()> {
    coracle_testkit::enter_private_host();
    let dir = tempfile::tempdir()?;
    let mut script = isolated_command("bash");
    script.args(["-euxc", text, coracle_binary(), UPSTREAM, env!("CARGO_MANIFEST_DIR")]).current_dir(&dir);
    let output = script.output()?;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
