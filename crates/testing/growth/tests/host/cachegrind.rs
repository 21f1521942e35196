//! Counts the instructions of each function with Valgrind, which needs no hardware counter and no idle machine.

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

/// Runs a test of this program with one more environment variable. Returns the count of each symbol, without its callees.
pub fn count(test: &str, variable: &str, value: &str) -> Result<BTreeMap<String, u64>> {
    let dir = tempfile::tempdir()?;
    let output = Command::new("valgrind")
        .args(["--quiet", "--tool=cachegrind", "--cache-sim=no", "--vgdb=no", "--cachegrind-out-file=counts"])
        // Demangled, all closures of a function may have one name, and so one count.
        .arg("--demangle=no")
        .arg(std::env::current_exe()?)
        .args(["--exact", test, "--ignored", "--nocapture"])
        .env(variable, value)
        .current_dir(dir.path())
        .output()
        .context("run valgrind")?;
    ensure!(output.status.success(), "{test} failed:\n{}", String::from_utf8_lossy(&output.stderr));

    parse(&std::fs::read_to_string(dir.path().join("counts"))?)
}

/// `fn=NAME` is followed by lines of the form `SOURCE-LINE INSTRUCTIONS`.
fn parse(text: &str) -> Result<BTreeMap<String, u64>> {
    let mut counts = BTreeMap::new();
    for block in text.split("\nfn=").skip(1) {
        let (name, lines) = block.split_once('\n').context("a function has no counts")?;
        let total = counts.entry(name.to_owned()).or_default();
        for line in lines.lines().take_while(|line| line.starts_with(|first: char| first.is_ascii_digit())) {
            *total += line.split(' ').nth(1).context("a line has no count")?.parse::<u64>()?;
        }
    }
    Ok(counts)
}
