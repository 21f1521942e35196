//! The gate of a release: builds the packages, and runs the host and slow tests on their binary with fresh seeds.

mod plan;
mod record;
mod result;

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use self::plan::{Resume, Test};
use self::record::Record;
use crate::dist::{self, commit_of, output, version_of};
use crate::results_page;

/// Mutated inputs for each decoder. The ordinary run has 200.
const HOSTILE_INPUTS: &str = "5000";
/// Pairs of fields to grow for each kind. The ordinary run has 2.
const GROWTH_PAIRS: &str = "30";
/// As in `scripts/testing.sh`: most tests mostly wait.
const SLOTS_PER_CORE: usize = 3;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Runs only those of the remaining tests whose names contain one of these texts.
    filters: Vec<String>,
    /// Tests the packages in this directory instead of building them.
    #[arg(long, value_name = "DIR")]
    packages: Option<PathBuf>,
    /// The file that records the run. Copy it to continue on another machine [default: target/gate/record.txt].
    #[arg(long, value_name = "FILE")]
    record: Option<PathBuf>,
    #[command(flatten)]
    resume: Resume,
}

/// The packages under test.
struct Candidate {
    packages: PathBuf,
    binary: PathBuf,
    commit: String,
}

/// Runs the tests that have not passed yet. If all have passed then, writes the result into the manual. Otherwise fails.
pub fn run(options: &Options) -> Result<()> {
    ensure!(fs::metadata("/proc/self")?.uid() == 0, "the gate needs root");
    let root = dist::workspace().canonicalize()?;
    let dir = root.join("target/gate");
    succeed(Command::new(root.join("scripts/setup")).arg("--slow"))?;
    succeed(&mut Command::new(root.join("scripts/build-old-releases")))?;

    let tests_commit = clean_head(&root)?;
    let candidate = match &options.packages {
        Some(packages) => Candidate::unpack(&packages.canonicalize().context("--packages")?, &dir)?,
        None => Candidate::of_checkout(&tests_commit, &dir)?,
    };
    let path = std::path::absolute(options.record.clone().unwrap_or_else(|| dir.join("record.txt")))?;
    let build = plan::build(&candidate.commit, &tests_commit);
    let record = Record::open(&path, options.resume, &build)?;
    let list = output(nextest(&root, "list").args(["--message-format=json"]))?;
    let tests = plan::tests(&coracle_json::from_str(&list)?);
    ensure!(!tests.is_empty(), "cargo-nextest lists no tests");

    let mut chosen = plan::left(&tests, &record.passed);
    chosen.retain(|test| !plan::needs_fix(test, &record.failed, &build));
    chosen.retain(|test| options.filters.is_empty() || options.filters.iter().any(|part| test.name.contains(part)));
    println!("Running {} tests on commit {}, with CORACLE_TEST_SEED={}.", chosen.len(), candidate.commit, record.seed);
    for is_slow in [false, true] {
        let tier = Vec::from_iter(chosen.iter().copied().filter(|test| test.is_slow == is_slow));
        run_tests(&root, &candidate, &build, &path, record.seed, &tier)?;
    }

    let record = Record::read(&path)?;
    report(&tests, &record, &build);
    result::check_passed(&tests, &record)?;

    let version = version_of(&candidate.binary)?;
    ensure!(clean_head(&root)? == tests_commit, "the checkout has changed while the tests ran");
    let subject = result::Subject { version: &version, commit: &candidate.commit, tests_commit: &tests_commit };
    results_page::write("gate", &result::block(&tests, &record, &subject))?;
    println!("The gate has passed. Commit its result in {}.", results_page::PATH);
    println!("The packages are in {}.", candidate.packages.display());
    Record { is_finished: true, ..record }.write(&path)
}

/// Returns the commit that is checked out. Fails if a file differs from it.
fn clean_head(root: &Path) -> Result<String> {
    let git = |arguments: &[&str]| output(Command::new("git").current_dir(root).args(arguments));
    let changes = git(&["status", "--porcelain"])?;
    ensure!(changes.is_empty(), "commit these changes first, because the result names its commit:\n{changes}");
    Ok(git(&["rev-parse", "HEAD"])?.trim().to_owned())
}

/// Prints the results so far.
fn report(tests: &[Test], record: &Record, build: &str) {
    let Record { passed, failed, .. } = record;
    passed.iter().for_each(|(build, tests)| println!("{} tests have passed with {build}.", tests.len()));
    for (recovery, line) in plan::recoveries(passed, failed) {
        println!("{recovery}: {line}");
    }

    for test in plan::left(tests, passed) {
        let state = if plan::needs_fix(test, failed, build) { "Failed twice, and needs a fix" } else { "Not passed" };
        println!("{state}: {}", test.line());
    }
}

impl Candidate {
    /// Builds the packages of the commit that is checked out, unless an earlier run has.
    fn of_checkout(head: &str, dir: &Path) -> Result<Self> {
        let packages = dir.join("packages");
        // The checksums are written last.
        let built = packages.join("SHA256SUMS").exists().then(|| Self::unpack(&packages, dir)).transpose()?;
        if let Some(built) = built.filter(|built| built.commit == head) {
            return Ok(built);
        }

        if packages.exists() {
            fs::remove_dir_all(&packages)?;
        }
        dist::release(packages.clone())?;
        Self::unpack(&packages, dir)
    }

    /// Takes the binary from this machine's tarball. A test compares the other packages with it.
    fn unpack(packages: &Path, dir: &Path) -> Result<Self> {
        let ending = format!("-linux-{}.tar.gz", if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" });
        let mut files = fs::read_dir(packages)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
        files.retain(|file| file.to_string_lossy().ends_with(&ending));
        ensure!(files.len() == 1, "{} must have one file that ends in {ending}", packages.display());

        let unpacked = dir.join("unpacked");
        fs::create_dir_all(&unpacked)?;
        output(Command::new("tar").args(["--strip-components=1", "-xzf"]).arg(&files[0]).arg("-C").arg(&unpacked))?;
        let binary = unpacked.join("coracle");
        Ok(Self { packages: packages.to_owned(), commit: commit_of(&binary)?, binary })
    }
}

/// Returns `cargo nextest VERB` for the build that the other tiers use.
fn nextest(root: &Path, verb: &str) -> Command {
    // The programs beside it must stay off the tests' PATH.
    let installed = root.join("target/conda-forge/bin/cargo-nextest");
    let mut cargo = dist::builder(if installed.exists() { installed } else { "cargo-nextest".into() });
    cargo.env("CARGO_INCREMENTAL", std::env::var_os("CARGO_INCREMENTAL").unwrap_or_else(|| "0".into()));
    cargo.args(["nextest", verb, "--workspace", "--lib", "--bins", "--test=*", "--run-ignored=all"]);
    cargo
}

/// Runs the tests of one tier. The record tells which have passed, so a failure is no error here.
fn run_tests(root: &Path, candidate: &Candidate, build: &str, record: &Path, seed: u32, tests: &[&Test]) -> Result<()> {
    let Some(first) = tests.first() else { return Ok(()) };
    let mut command = nextest(root, "run");
    command.arg(if first.is_slow { "--profile=slow" } else { "--profile=host" });
    command.arg(format!("--test-threads={}", SLOTS_PER_CORE * std::thread::available_parallelism()?.get()));
    command.arg(format!("--config=target.'cfg(unix)'.runner = ['{}/scripts/test-runner']", root.display()));
    // A run that is stopped must not lose them.
    command.arg("--failure-output=immediate");
    for Test { binary, name, .. } in tests {
        command.arg(format!("--filterset=binary_id(={binary}) & test(={name})"));
    }

    for variable in ["CORACLE_TEST_SEED", "CORACLE_FAULT_SEED", "GROWTH_SEED"] {
        command.env(variable, seed.to_string());
    }
    command.env("CORACLE_TEST_MODES", "all");
    command.env("HOSTILE_INPUTS", HOSTILE_INPUTS).env("GROWTH_PAIRS", GROWTH_PAIRS);
    command.env("CORACLE_TEST_BINARY", &candidate.binary).env("CORACLE_TEST_PACKAGES", &candidate.packages);
    command.env("CORACLE_TEST_RECORD", record).env("CORACLE_TEST_BUILD", build);
    command.env("CORACLE_TEST_TIMES", root.join("target/gate/times.tsv"));
    command.status().map(drop).context("run cargo-nextest")
}

fn succeed(command: &mut Command) -> Result<()> {
    let status = command.status().with_context(|| format!("run {command:?}"))?;
    ensure!(status.success(), "{command:?}: {status}");
    Ok(())
}
