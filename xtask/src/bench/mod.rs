//! Runs the benchmarks of `scripts/bench/benchmarks.toml`, and writes their tables and a plot into the manual.

mod catalog;
mod figures;
mod page;
mod plot;
mod quiet;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use catalog::{Benchmark, Catalog};

const PAGE: &str = "docs/reference/benchmarks.md";
const PLOT: &str = "docs/reference/benchmarks.svg";

#[derive(Debug, clap::Args)]
pub struct Options {
    /// The benchmarks to run [default: all].
    names: Vec<String>,
    /// Measures this binary instead of a release build, even on a busy machine, and only prints the tables.
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
}

/// Runs the benchmarks. One that fails keeps its earlier table, and does not stop the others.
pub fn run(options: &Options) -> Result<()> {
    let root = crate::dist::workspace();
    let catalog = Catalog::parse(&fs::read_to_string(root.join("scripts/bench/benchmarks.toml"))?)?;
    let chosen = catalog.choose(&options.names)?;
    let publishes = options.binary.is_none();
    let binary = std::path::absolute(options.binary.clone().map_or_else(|| crate::dist::build("release", None), Ok)?)?;
    let mut failed = Vec::new();
    for benchmark in chosen {
        eprintln!("== {}", benchmark.name);
        let published = measure(benchmark, &root, &binary, publishes).and_then(|table| {
            println!("{table}");
            if publishes { publish(&root, &catalog, benchmark, &table) } else { Ok(()) }
        });
        if let Err(error) = published {
            eprintln!("{}: {error:#}", benchmark.name);
            failed.push(benchmark.name.as_str());
        }
    }
    ensure!(failed.is_empty(), "these benchmarks failed: {}", failed.join(" "));
    Ok(())
}

/// Returns the table of a benchmark's runs.
fn measure(benchmark: &Benchmark, root: &Path, binary: &Path, needs_quiet: bool) -> Result<String> {
    let mut samples = String::new();
    for _ in 0..benchmark.runs {
        let others = needs_quiet.then(quiet::wait).transpose()?;
        let dir = tempfile::tempdir()?;
        let mut script = Command::new(root.join("scripts/bench").join(&benchmark.script));
        script.arg(binary).args(&benchmark.arguments).current_dir(dir.path()).stdin(Stdio::null());
        let output = script.stderr(Stdio::inherit()).output().with_context(|| format!("run {}", benchmark.script))?;
        ensure!(output.status.success(), "{} failed: {}", benchmark.script, output.status);
        others.map_or(Ok(()), |others| others.ensure_stayed_idle())?;
        samples += &String::from_utf8_lossy(&output.stdout);
    }
    figures::table(&samples, &benchmark.targets)
}

fn publish(root: &Path, catalog: &Catalog, benchmark: &Benchmark, table: &str) -> Result<()> {
    let commit = Command::new("git").current_dir(root).args(["rev-parse", "--short=8", "HEAD"]).output()?;
    let cpus = fs::read_to_string("/proc/cpuinfo")?;
    let model = cpus.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": ")).map(|(_, model)| model);
    let source = format!(
        "`{}`, with the release build of commit {}, on {} cores of {}.",
        benchmark.command_line(),
        String::from_utf8_lossy(&commit.stdout).trim(),
        std::thread::available_parallelism()?,
        model.unwrap_or(std::env::consts::ARCH)
    );
    let page = page::replace(
        &fs::read_to_string(root.join(PAGE))?,
        &benchmark.name,
        &format!("{}\n{source}\n", figures::without_targets(table)),
    )?;
    fs::write(root.join(PAGE), &page)?;
    Ok(fs::write(root.join(PLOT), plot::bars(&catalog.plotted(&page)))?)
}
