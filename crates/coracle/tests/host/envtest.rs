//! The binary under the names of upstream's programs, and as envtest starts it.

#[test]
fn starts_as_upstreams_programs_do() -> anyhow::Result<()> {
    coracle_testkit::enter_private_host();
    let dir = tempfile::tempdir()?;
    let mut script = std::process::Command::new("bash");
    script.args(["-euxc", include_str!("envtest.sh"), env!("CARGO_BIN_EXE_coracle")]).current_dir(&dir);
    let output = script.output()?;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
