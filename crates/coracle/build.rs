//! Tells the binary its commit. That is here and not in a library, so that a commit rebuilds only this crate.

use std::path::Path;
use std::process::Command;

/// Names the commit of a source archive, which has no repository.
const VARIABLE: &str = "CORACLE_COMMIT";

fn main() {
    println!("cargo::rerun-if-env-changed={VARIABLE}");
    let commit = std::env::var(VARIABLE).ok().or_else(checked_out).unwrap_or_else(|| "unknown".to_owned());
    println!("cargo::rustc-env={VARIABLE}={commit}");
}

fn checked_out() -> Option<String> {
    // An archive may have been unpacked inside another project's repository.
    if git(&["rev-parse", "--show-prefix"])? != "crates/coracle/" {
        return None;
    }

    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        let path = git(&["rev-parse", "--git-path", name])?;
        // Cargo would take a missing file for one that always changes.
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
