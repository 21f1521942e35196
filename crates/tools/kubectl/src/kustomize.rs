//! Builds a kustomization with the program `kustomize`, or with the copy of it that stock kubectl contains.

use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

/// How many directories of the PATH have been searched. A `kubectl` that is a copy or a wrapper of Coracle goes on from there.
const SEARCHED_VARIABLE: &str = "CORACLE_KUBECTL_SEARCHED";

/// Returns the output of `kustomize build`, whose `arguments` name a directory or the URL of a Git repository.
pub(crate) fn build(arguments: &[String]) -> Result<String> {
    let spawn = |command: &mut Command| command.args(arguments).stdout(Stdio::piped()).spawn();
    let started = match spawn(Command::new("kustomize").arg("build")) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => spawn(
            &mut next_kubectl().context("error: this needs the program `kustomize` or a stock kubectl on the PATH")?,
        ),
        started => started,
    };

    let mut child = started.context("error: start kustomize")?;
    let text = crate::manifest::read_text(child.stdout.take().context("kustomize has no output")?)?;
    ensure!(child.wait()?.success(), "error: kustomize build failed");
    Ok(text)
}

fn next_kubectl() -> Option<Command> {
    let searched: usize = std::env::var(SEARCHED_VARIABLE).map_or(Ok(0), |count| count.parse()).ok()?;
    let own = std::env::current_exe().ok();
    let is_other_program = |file: &PathBuf| {
        let is_program = file.metadata().is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0);
        is_program && file.canonicalize().ok() != own
    };

    let path = std::env::var_os("PATH")?;
    let mut candidates = std::env::split_paths(&path).map(|dir| dir.join("kubectl")).enumerate().skip(searched);
    let (index, program) = candidates.find(|(_, file)| is_other_program(file))?;
    let mut command = Command::new(program);
    command.arg("kustomize").env(SEARCHED_VARIABLE, (index + 1).to_string());
    Some(command)
}
