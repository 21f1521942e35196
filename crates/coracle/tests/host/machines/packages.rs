//! The packages under test, and the previous release.
//!
//! `CORACLE_TEST_PACKAGES` names the output of `cargo xtask dist`; without it, the tests' binary is packaged.
//! `CORACLE_LATEST_RELEASE` names the previous release's binary, which has `coracle.deb` beside it.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use coracle_testkit::{coracle_binary, isolated_command};

const WORKSPACE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Returns the directory with the packages under test. It may build them in `scratch`.
pub fn under_test(scratch: &Path) -> Result<PathBuf> {
    if let Some(dir) = std::env::var_os("CORACLE_TEST_PACKAGES") {
        return Ok(Path::new(WORKSPACE).join(dir));
    }

    let script = r#"strip -o "$0/coracle" "$1"; "$CARGO" xtask dist --binary "$0/coracle" --out "$0/dist""#;
    let mut shell = isolated_command("sh");
    shell.current_dir(WORKSPACE).env("CARGO", env!("CARGO")).args(["-ec", script]).arg(scratch).arg(coracle_binary());
    ensure!(shell.status()?.success(), "failed to package {}", coracle_binary());
    Ok(scratch.join("dist"))
}

/// Returns the only file in `dir` whose name ends with `suffix`.
pub fn find(dir: &Path, suffix: &str) -> Result<PathBuf> {
    let entries = std::fs::read_dir(dir).with_context(|| format!("list {}", dir.display()))?;
    let mut found = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    found.retain(|path| path.to_string_lossy().ends_with(suffix));
    ensure!(found.len() == 1, "{} must have one *{suffix}, and has {found:?}", dir.display());
    Ok(found.remove(0).canonicalize()?)
}

/// Returns the previous release's binary.
pub fn previous_binary() -> Result<PathBuf> {
    existing(&previous())
}

/// Returns the previous release's Debian package.
pub fn previous_deb() -> Result<PathBuf> {
    existing(&previous().with_file_name("coracle.deb"))
}

fn previous() -> PathBuf {
    let named = std::env::var_os("CORACLE_LATEST_RELEASE");
    Path::new(WORKSPACE).join(named.unwrap_or_else(|| "target/0.8.0/coracle".into()))
}

fn existing(path: &Path) -> Result<PathBuf> {
    path.canonicalize().with_context(|| format!("{}: run scripts/test-slow", path.display()))
}
