//! Runs the benchmarks of `scripts/bench/benchmarks.toml`, and writes their tables and a plot into the manual.

mod catalog;
mod figures;
mod page;
mod peer;
mod plot;
mod quiet;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use catalog::{Benchmark, Catalog, Input};

const PAGE: &str = "docs/reference/benchmarks.md";
const PLOT: &str = "docs/reference/benchmarks.svg";

#[derive(Debug, clap::Args)]
pub struct Options {
    /// The benchmarks to run [default: all].
    names: Vec<String>,
    /// Measures this binary instead of building one, even on a busy machine, and only prints the tables.
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Measures this binary of `cargo build --release` instead of building it, and rewrites the tables.
    #[arg(long, value_name = "FILE", conflicts_with = "binary")]
    release: Option<PathBuf>,
    /// Also runs this binary of an earlier release, in turns, and prints how the two compare. Build it in the same way.
    #[arg(long, value_name = "FILE")]
    previous: Option<PathBuf>,
    /// Runs nothing, and takes the one benchmark's figures from this file: the output of its script for the given binary.
    #[arg(long, value_name = "FILE", conflicts_with = "previous")]
    samples: Option<PathBuf>,
}

/// Runs the benchmarks. One that fails keeps its earlier table, and does not stop the others.
pub fn run(options: &Options) -> Result<()> {
    let root = crate::dist::workspace();
    let catalog = Catalog::parse(&fs::read_to_string(root.join("scripts/bench/benchmarks.toml"))?)?;
    let chosen = catalog.choose(&options.names)?;
    let publishes = options.binary.is_none();
    let given = options.binary.clone().or_else(|| options.release.clone());
    let is_one_run = chosen.len() == 1 && given.is_some();
    ensure!(options.samples.is_none() || is_one_run, "--samples needs one benchmark, and the binary that was measured");
    let binary = std::path::absolute(given.map_or_else(|| crate::dist::build("release", None), Ok)?)?;
    let previous = options.previous.as_ref().map(fs::canonicalize).transpose().context("--previous")?;
    let commit = publishes.then(|| crate::dist::commit_of(&binary)).transpose()?;
    let build = commit.map(|commit| format!("the `--release` build of commit {}", &commit[..8]));

    let mut failed = Vec::new();
    for benchmark in chosen {
        eprintln!("== {}", benchmark.name);
        let table = match &options.samples {
            Some(file) => figures::table(&fs::read_to_string(file).context("--samples")?, None, &benchmark.targets),
            None => measure(benchmark, &root, &binary, previous.as_deref(), publishes),
        };
        let published = table.and_then(|table| {
            println!("{table}");
            ensure!(
                !table.contains(peer::UNEXPLAINED),
                "a peer mostly waits: remove the cause, or name it in `waits_for`"
            );
            build.as_deref().map_or(Ok(()), |build| publish(&root, &catalog, benchmark, build, &table))
        });
        if let Err(error) = published {
            eprintln!("{}: {error:#}", benchmark.name);
            failed.push(benchmark.name.as_str());
        }
    }
    ensure!(failed.is_empty(), "these benchmarks failed: {}", failed.join(" "));
    Ok(())
}

/// Returns the table of a benchmark's runs, and prints the comparison with `previous`.
fn measure(
    benchmark: &Benchmark,
    root: &Path,
    binary: &Path,
    previous: Option<&Path>,
    needs_quiet: bool,
) -> Result<String> {
    let run = |binary: &Path, input: &Input| {
        let others = needs_quiet.then(quiet::wait).transpose()?;
        let dir = tempfile::tempdir()?;
        let mut script = Command::new(root.join("scripts/bench").join(&benchmark.script));
        script.arg(binary).args(&input.arguments).envs(&input.environment).current_dir(dir.path()).stdin(Stdio::null());

        let output = script.stderr(Stdio::inherit()).output().with_context(|| format!("run {}", benchmark.script))?;
        ensure!(output.status.success(), "{} failed: {}", benchmark.script, output.status);
        others.map_or(Ok(()), |others| others.ensure_stayed_idle())?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    };

    let almost_empty = benchmark.almost_empty.as_ref().map(|input| run(binary, input)).transpose()?;
    let full = Input { arguments: benchmark.arguments.clone(), ..Input::default() };
    let mut samples = String::new();
    let mut previous_samples = String::new();
    for _ in 0..benchmark.runs {
        if let Some(previous) = previous {
            previous_samples += &run(previous, &full)?;
        }
        samples += &run(binary, &full)?;
    }

    if previous.is_some() {
        println!("{}", figures::comparison(&samples, &previous_samples)?);
    }
    figures::table(&samples, almost_empty.as_deref(), &benchmark.targets)
}

fn publish(root: &Path, catalog: &Catalog, benchmark: &Benchmark, build: &str, table: &str) -> Result<()> {
    let cpus = fs::read_to_string("/proc/cpuinfo")?;
    let model = cpus.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": ")).map(|(_, model)| model);
    let source = format!(
        "`{}`, with {build}, on {} cores of {}.",
        benchmark.command_line(),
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
