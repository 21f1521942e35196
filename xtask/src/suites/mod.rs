//! Runs one of upstream's compiled Ginkgo suites on a Coracle binary, and repeats each failed test once.

mod further;
mod junit;
mod outcome;
mod parts;
mod process;
mod progress;
pub mod publish;
mod server;
pub mod worker;

use std::fs;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::{Instant, SystemTime};

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

use self::further::FURTHER;
use self::junit::Report;
use self::outcome::{Outcome, escape};
use self::parts::Attempts;
use self::process::{Interrupt, Process};
use self::progress::Progress;
use self::server::Server;
use crate::dist::{self, commit_of, output, version_of};

/// Source of this name and the next: `instructions.md` of cncf/k8s-conformance.
const LOG_FILE: &str = "e2e.log";
const JUNIT_FILE: &str = "junit_01.xml";
const RECORD_FILE: &str = "run.json";
/// Holds the log and the JUnit file of the repeated tests.
const REPEATED_DIR: &str = "repeated";
/// More failures than this have a common cause, and each would wait for its timeout again.
const REPEATED_TESTS_MAX: usize = 25;
/// Ginkgo's default of one hour is too short for a serial run.
const SUITE_TIMEOUT: &str = "24h";

/// The arguments of `conformance` and `critest`.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Upstream's compiled suite: `e2e.test` or `critest`.
    #[arg(value_parser = existing_file)]
    program: PathBuf,
    /// The binary under test. It must name its commit, as the binary of the packages does.
    #[arg(long, value_name = "BINARY", value_parser = existing_file)]
    coracle: PathBuf,
    /// The cluster's Kubernetes version, which should be the suite's [default: the binary's default]. Only the result of the
    /// default version can be published.
    #[arg(long, value_name = "VERSION")]
    kubernetes_version: Option<String>,
    /// Mirror of all registries. Added nodes cannot reach this host's loopback address.
    #[arg(long, value_name = "URL")]
    registry_mirror: Option<String>,
    /// Runs this many tests at a time. More than one needs `ginkgo` on the PATH.
    #[arg(long, value_name = "COUNT", default_value = "1")]
    parallel: NonZeroU16,
    /// Runs the tests whose names match, in place of the full suite. The result cannot be published.
    #[arg(long, value_name = "REGEX")]
    focus: Option<String>,
    /// Leaves out the tests whose names match. Can be repeated. The result cannot be published.
    #[arg(long, value_name = "REGEX", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    skip: Vec<String>,
    /// New directory for the logs and the JUnit file [default: target/suites/SUITE-TIME].
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

/// One of upstream's suites.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Suite {
    Conformance,
    /// The tests of `e2e.test` that [`FURTHER`] selects.
    Further,
    Critest,
    /// The tests of `e2e.test` that [`parts`] selects, on an emulated worker.
    Worker,
}

/// What the JUnit file does not say about a run. Only a full run that has ended has a record, or a run in parts.
#[derive(Serialize, Deserialize)]
struct Record {
    suite: Suite,
    version: String,
    commit: String,
    parallel: NonZeroU16,
    /// The results of a run in parts, which keeps no JUnit file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    attempts: Option<Attempts>,
}

/// Starts Coracle, runs the suite, and removes what it started. Fails if a test has not passed.
pub fn run(suite: Suite, options: &Options) -> Result<()> {
    ensure!(suite != Suite::Critest || options.kubernetes_version.is_none(), "critest has no Kubernetes version");
    check_host(suite, options.parallel)?;
    let version = version_of(&options.coracle)?;
    let commit = commit_of(&options.coracle)?;
    let record = Record { suite, version, commit, parallel: options.parallel, attempts: None };
    let out = create_out(suite, options)?;

    let interrupt = Interrupt::catch()?;
    let mut server = Server::start(suite, &options.coracle, &options.server_flags(), &out.join("coracle.log"))?;
    let result = server.wait_until_ready(&interrupt).and_then(|()| {
        let outcome = Run { suite, options, server: &server, interrupt: &interrupt }.with_repetition(&out)?;
        if options.is_full() && options.kubernetes_version.is_none() {
            fs::write(out.join(RECORD_FILE), coracle_json::to_string(&record)?)?;
        }
        say(outcome.to_string().trim_end())?;
        outcome.check_passed()
    });

    match (result.with_context(|| format!("the run has failed; its logs are in {}", out.display())), server.remove()) {
        (Err(error), Err(removal)) => Err(error.context(format!("{removal:#}"))),
        (result, removal) => result.and(removal),
    }
}

impl Options {
    fn is_full(&self) -> bool {
        self.focus.is_none() && self.skip.is_empty()
    }

    fn server_flags(&self) -> Vec<String> {
        let mirror = self.registry_mirror.iter().map(|url| format!("--registry-mirror=*={url}"));
        mirror.chain(self.kubernetes_version.iter().map(|version| format!("--kubernetes-version={version}"))).collect()
    }
}

impl Suite {
    fn name(self) -> &'static str {
        match self {
            Self::Conformance => "conformance",
            Self::Further => "conformance --further",
            Self::Critest => "critest",
            Self::Worker => "node-tests",
        }
    }

    /// Returns the name under which the suite reports.
    fn title(self) -> &'static str {
        match self {
            Self::Conformance | Self::Further | Self::Worker => "Kubernetes e2e suite",
            Self::Critest => "CRI validation",
        }
    }

    /// Returns the regular expression that selects a full run. critest leaves out its benchmarks by itself, and
    /// a run in parts names each test.
    fn focus(self) -> String {
        match self {
            Self::Conformance => escape("[Conformance]"),
            Self::Further => Vec::from_iter(FURTHER.include.iter().map(|part| escape(part))).join("|"),
            Self::Critest | Self::Worker => ".".to_owned(),
        }
    }

    /// Returns whether a full run includes a test.
    fn includes(self, test: &str) -> bool {
        match self {
            Self::Conformance => test.contains("[Conformance]"),
            Self::Further => FURTHER.includes(test),
            Self::Critest => !test.contains("benchmark"),
            Self::Worker => parts::group_of(test).is_some(),
        }
    }
}

struct Run<'a> {
    suite: Suite,
    options: &'a Options,
    server: &'a Server,
    interrupt: &'a Interrupt,
}

impl Run<'_> {
    fn with_repetition(&self, out: &Path) -> Result<Outcome> {
        let focus = self.options.focus.clone().unwrap_or_else(|| self.suite.focus());
        let first = self.once(out, &focus)?;
        let mut outcome = if self.options.is_full() {
            Outcome::of_full_run(self.suite, &first)?
        } else {
            Outcome::of_any_run(self.suite, &first)?
        };

        // Ginkgo's own `--flake-attempts` would leave no trace in the JUnit file.
        if (1..=REPEATED_TESTS_MAX).contains(&outcome.failed.len()) {
            say(&format!("Failed tests to repeat: {}.", outcome.failed.len()))?;
            let dir = out.join(REPEATED_DIR);
            fs::create_dir(&dir)?;
            outcome.add_repetition(&self.once(&dir, &outcome.focus_on_failed())?);
        }
        Ok(outcome)
    }

    fn once(&self, dir: &Path, focus: &str) -> Result<Report> {
        let mut command = self.ginkgo(focus)?;
        self.server.set_environment(&mut command);
        match self.suite {
            // Source: `test/conformance/image/go-runner` of Kubernetes.
            Suite::Conformance | Suite::Further | Suite::Worker => {
                command.args(["--provider=skeleton", "--disable-log-dump"]);
                command.arg(format!("--kubeconfig={}", self.server.kubeconfig().display()));
                command.arg(format!("--report-dir={}", dir.display()));
            }
            // critest accepts `--report-dir`, but writes nothing there.
            Suite::Critest => {
                let endpoint = self.server.cri_endpoint();
                command.args([format!("--runtime-endpoint={endpoint}"), format!("--image-endpoint={endpoint}")]);
                command.arg(format!("--ginkgo.junit-report={}", dir.join(JUNIT_FILE).display()));
            }
        }

        let log = dir.join(LOG_FILE);
        say(&format!("Running the tests. Their output goes to {}.", log.display()))?;
        let status = self.show_progress(Process::start(&mut command, &log)?, &log)?;

        let report = Report::read(&dir.join(JUNIT_FILE)).with_context(|| format!("the suite ended with {status}"))?;
        ensure!(status.success() || report.has_failure(), "no test has failed, but the suite ended with {status}");
        Ok(report)
    }

    /// Waits for the suite to end, and prints the counts whenever they change.
    fn show_progress(&self, mut process: Process, log: &Path) -> Result<ExitStatus> {
        let start = Instant::now();
        let mut log = BufReader::new(fs::File::open(log)?);
        let mut progress = Progress::default();
        self.interrupt.poll(|| {
            let status = process.status()?;
            while !log.fill_buf()?.is_empty() {
                if let Some(counts) = progress.advance(log.buffer()) {
                    say(&format!("[{} min] {counts}", start.elapsed().as_secs() / 60))?;
                }
                log.consume(log.buffer().len());
            }
            Ok(status)
        })
    }

    /// Returns the suite's command with Ginkgo's flags, to which the suite's own flags can be appended.
    fn ginkgo(&self, focus: &str) -> Result<Command> {
        let parallel = self.options.parallel;
        let mut flags =
            vec![format!("focus={focus}"), format!("timeout={SUITE_TIMEOUT}"), "no-color".into(), "v".into()];
        flags.extend(self.options.skip.iter().map(|pattern| format!("skip={pattern}")));
        if self.suite == Suite::Further {
            flags.extend(FURTHER.left_out.keys().map(|part| format!("skip={}", escape(part))));
            flags.push(format!("label-filter={}", FURTHER.label_filter()));
        }

        if parallel.get() == 1 {
            let mut command = Command::new(&self.options.program);
            command.args(flags.iter().map(|flag| format!("--ginkgo.{flag}")));
            return Ok(command);
        }

        // Ginkgo recognizes a compiled suite by its extension. It runs the serial tests last, in one process.
        let link = self.server.dir().join("suite.test");
        if !link.exists() {
            std::os::unix::fs::symlink(&self.options.program, &link)?;
        }
        let mut command = Command::new("ginkgo");
        command
            .arg(format!("--procs={parallel}"))
            .args(flags.iter().map(|flag| format!("--{flag}")))
            .arg(link)
            .arg("--");
        Ok(command)
    }
}

fn check_host(suite: Suite, parallel: NonZeroU16) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "{} needs root", suite.name());
    if suite == Suite::Further {
        // An invalid list must not panic while a cluster runs.
        std::sync::LazyLock::force(&FURTHER);
    }
    if suite != Suite::Critest {
        output(Command::new("kubectl").args(["version", "--client"])).context("the suite needs kubectl on the PATH")?;
    }
    if parallel.get() > 1 {
        output(Command::new("ginkgo").arg("version")).context("--parallel needs ginkgo on the PATH")?;
    }
    Ok(())
}

/// Refuses a directory that exists, so that the files of two runs never mix.
fn create_out(suite: Suite, options: &Options) -> Result<PathBuf> {
    let default =
        format!("target/suites/{}-{}", suite.name().replace(" --", "-"), SystemTime::UNIX_EPOCH.elapsed()?.as_secs());
    let out = options.out.clone().unwrap_or_else(|| dist::workspace().join(default));
    ensure!(!out.exists(), "{} exists already", out.display());

    fs::create_dir_all(&out).with_context(|| format!("create {}", out.display()))?;
    Ok(out.canonicalize()?)
}

/// Prints a line. `println!` would panic at a closed pipe or a full disk, and skip the removal of the cluster.
fn say(line: &str) -> Result<()> {
    writeln!(io::stdout(), "{line}").context("write to standard output")
}

fn existing_file(path: &str) -> Result<PathBuf> {
    ensure!(fs::metadata(path)?.is_file(), "not a file");
    Ok(std::path::absolute(path)?)
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("read {}", path.display()))
}
