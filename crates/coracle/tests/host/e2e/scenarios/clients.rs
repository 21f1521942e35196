//! Scenarios for clients other than kubectl, which `scripts/setup` installs.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use coracle_testkit::Kubectl;

use super::World;

/// The official Python client.
pub fn python(world: &World, kubectl: &Kubectl) {
    let mut command = Command::new(root().join("target/python/bin/python"));
    run(command.arg(script("client.py")), world, kubectl);
}

/// The official JavaScript client. Imports of a script on standard input are resolved from the working directory.
pub fn javascript(world: &World, kubectl: &Kubectl) {
    let script = File::open(script("client.mjs")).expect("the script");
    let mut command = Command::new("node");
    command.args(["--input-type=module", "-"]).stdin(script).current_dir(root().join("target/javascript"));
    run(&mut command, world, kubectl);
}

/// Helm, with a test chart.
pub fn helm(world: &World, kubectl: &Kubectl) {
    run(Command::new(script("helm.sh")).current_dir(root().join("target")), world, kubectl);
}

fn run(command: &mut Command, world: &World, kubectl: &Kubectl) {
    let output = command
        .arg(&kubectl.kubeconfig)
        .args([&kubectl.namespace, &world.image])
        .output()
        .expect("run scripts/setup first: it installs the clients");
    let text = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&text));
}

fn script(name: &str) -> PathBuf {
    root().join("crates/coracle/tests/host/e2e/clients").join(name)
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("the workspace")
}
