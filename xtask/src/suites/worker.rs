//! Runs a part of upstream's node tests on an emulated worker. Each test has a process of its own, and is recorded when
//! it ends, so a part can end at any time.

use std::fs;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use coracle_guest::worker::{TOKEN_ARGUMENTS, Worker};

use super::junit::{Report, State};
use super::outcome::focus_on;
use super::parts::Attempts;
use super::process::{Interrupt, Process};
use super::server::Server;
use super::{JUNIT_FILE, RECORD_FILE, Record, Suite, check_host, existing_file, read, say};
use crate::dist::{commit_of, output, version_of};

/// A test that takes longer has failed.
const TEST_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// The arguments of `node-tests`.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Upstream's `e2e.test`.
    #[arg(value_parser = existing_file)]
    program: PathBuf,
    /// The binary under test. It must name its commit, as the binary of the packages does.
    #[arg(long, value_name = "BINARY", value_parser = existing_file)]
    coracle: PathBuf,
    /// Mirror of all registries. The worker reaches only this host, as 10.0.2.2.
    #[arg(long, value_name = "URL")]
    registry_mirror: String,
    /// Directory for the record and the logs. If it has a record, the run continues.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Ends the part after this time. The test that is running then comes first in the next part.
    #[arg(long, default_value = "55", value_parser = clap::value_parser!(u64).range(1..=55))]
    minutes: u64,
}

/// Runs tests until none is left or the time is over. Fails if the run has ended and a test has not passed.
pub fn run(options: &Options) -> Result<()> {
    let end = Instant::now() + Duration::from_secs(options.minutes * 60);
    check_host(Suite::Worker, NonZeroU16::MIN)?;
    fs::create_dir_all(&options.out).with_context(|| format!("create {}", options.out.display()))?;
    let interrupt = Interrupt::catch()?;
    let record = open_record(options, &interrupt)?;

    let mut part = Part { options, interrupt, end, record };
    if !part.attempts()?.left().is_empty() {
        part.run().with_context(|| format!("the part has failed; its logs are in {}", options.out.display()))?;
    }

    let attempts = part.attempts()?;
    say(&attempts.summary())?;
    if !attempts.left().is_empty() {
        return say("The run has not ended. The same command continues it.");
    }
    let outcome = attempts.outcome()?;
    say(outcome.to_string().trim_end())?;
    outcome.check_passed()
}

struct Part<'a> {
    options: &'a Options,
    interrupt: Interrupt,
    end: Instant,
    record: Record,
}

impl Part<'_> {
    fn attempts(&mut self) -> Result<&mut Attempts> {
        self.record.attempts.as_mut().with_context(|| format!("{} is of another suite", self.options.out.display()))
    }

    fn run(&mut self) -> Result<()> {
        let dir = create_numbered_dir(&self.options.out)?;
        say(&format!("Booting the worker. This part's logs go to {}.", dir.display()))?;
        let worker = Worker::boot(&self.options.coracle, Vec::new())?;
        let mut server = Server::start(Suite::Worker, &self.options.coracle, &[], &dir.join("coracle.log"))?;

        let result = self.join(&worker, &mut server).and_then(|()| self.run_tests(&worker, &mut server, &dir));
        let written = write_journal(&worker, &dir.join("worker.log"));
        let removal = server.remove();
        result.and(written).and(removal)
    }

    fn join(&self, worker: &Worker, server: &mut Server) -> Result<()> {
        server.wait_for_nodes(0, &self.interrupt)?;
        let token = output(server.coracle().args(TOKEN_ARGUMENTS))?;
        let mirror = self.options.registry_mirror.replace('\'', r"'\''");
        worker.join(&token, &format!("'--registry-mirror=*={mirror}'"))
    }

    fn run_tests(&mut self, worker: &Worker, server: &mut Server, dir: &Path) -> Result<()> {
        for number in 1.. {
            let Some(test) = self.attempts()?.left().first().map(|&test| test.to_owned()) else { break };
            // Without its worker, every further test would be recorded as failed.
            server.wait_until_ready(&self.interrupt)?;

            let log = dir.join(format!("{number}.log"));
            let start = Instant::now();
            let state = self.run_test(&test, server, &log, self.end.min(start + TEST_TIMEOUT))?;
            if state.is_none() && start.elapsed() < TEST_TIMEOUT {
                break;
            }

            let ended = state.unwrap_or(State::Failed);
            self.attempts()?.add(&test, ended);
            write_record(&self.record, &self.options.out)?;
            say(&format!("{ended:?} in {} s ({number}.log): {test}", start.elapsed().as_secs()))?;
            if ended == State::Failed {
                // Ctrl-C also ends the emulator, so the end of the part may be too late.
                write_journal(worker, &dir.join(format!("{number}-worker.log")))?;
            }
            if state.is_none() {
                // The test had no time to clean up, so the next one needs a new cluster.
                break;
            }
        }
        Ok(())
    }

    /// Returns `None` if the test is still running at `end`.
    fn run_test(&self, test: &str, server: &Server, log: &Path, end: Instant) -> Result<Option<State>> {
        let mut command = suite_command(self.options, server.dir());
        server.set_environment(&mut command);
        command.arg(format!("--ginkgo.focus={}", focus_on(test)));
        command.arg(format!("--kubeconfig={}", server.kubeconfig().display()));
        let Some(status) = wait(Process::start(&mut command, log)?, &self.interrupt, end)? else { return Ok(None) };

        let report = Report::read(&server.dir().join(JUNIT_FILE)).with_context(|| format!("{test}: {status}"))?;
        fs::remove_file(server.dir().join(JUNIT_FILE))?;
        ensure!(status.success() || report.has_failure(), "no test has failed, but the suite ended with {status}");
        // Two tests can have the same name.
        let has = |wanted: &State| report.tests.iter().any(|(name, state)| name == test && state == wanted);
        let state = [State::Failed, State::Skipped, State::Passed].into_iter().find(has);
        state.map(Some).with_context(|| format!("the suite has not run {test}"))
    }
}

/// Reads the record, or else lists the suite's tests for a new one.
fn open_record(options: &Options, interrupt: &Interrupt) -> Result<Record> {
    let commit = commit_of(&options.coracle)?;
    let path = options.out.join(RECORD_FILE);
    if path.exists() {
        let record: Record = coracle_json::from_str(&read(&path)?).with_context(|| path.display().to_string())?;
        ensure!(record.commit == commit, "{} is a run of commit {}", options.out.display(), record.commit);
        return Ok(record);
    }

    // The JUnit file names even the tests that a filter leaves out, and a dry run needs no cluster.
    let dir = tempfile::tempdir()?;
    let mut command = suite_command(options, dir.path());
    command.arg("--ginkgo.dry-run").arg("--ginkgo.focus=^$").env("KUBECONFIG", "/dev/null");
    let log = options.out.join("list.log");
    let status = wait(Process::start(&mut command, &log)?, interrupt, Instant::now() + TEST_TIMEOUT)?;
    ensure!(status.is_some_and(|status| status.success()), "the suite does not list its tests: see {}", log.display());

    let attempts = Some(Attempts::new(Report::read_names(&dir.path().join(JUNIT_FILE))?)?);
    let version = version_of(&options.coracle)?;
    let record = Record { suite: Suite::Worker, version, commit, parallel: NonZeroU16::MIN, attempts };
    write_record(&record, &options.out).map(|()| record)
}

/// Replaces the record in one step, so that a killed part leaves the old one or the new one.
fn write_record(record: &Record, out: &Path) -> Result<()> {
    let new = out.join(RECORD_FILE).with_extension("new");
    fs::write(&new, coracle_json::to_string(record)?).with_context(|| format!("write {}", new.display()))?;
    Ok(fs::rename(new, out.join(RECORD_FILE))?)
}

/// Writes the journal of the worker's service, or the reason why it cannot be read.
fn write_journal(worker: &Worker, path: &Path) -> Result<()> {
    let journal = worker.journal().unwrap_or_else(|error| format!("{error:#}"));
    fs::write(path, journal).with_context(|| format!("write {}", path.display()))
}

fn suite_command(options: &Options, report_dir: &Path) -> Command {
    let mut command = Command::new(&options.program);
    command.args(["--provider=skeleton", "--disable-log-dump", "--ginkgo.no-color", "--ginkgo.v"]);
    // The tests of AppArmor skip themselves on any other distribution.
    command.arg("--node-os-distro=ubuntu");
    command.arg(format!("--report-dir={}", report_dir.display()));
    command
}

/// Returns `None`, and stops the process, if it is still running at `end`.
fn wait(mut process: Process, interrupt: &Interrupt, end: Instant) -> Result<Option<ExitStatus>> {
    interrupt.poll(|| {
        let status = process.status()?;
        Ok((status.is_some() || Instant::now() >= end).then_some(status))
    })
}

fn create_numbered_dir(out: &Path) -> Result<PathBuf> {
    let mut dirs = (1..=u16::MAX).map(|number| out.join(format!("part-{number}")));
    let Some(dir) = dirs.find(|dir| !dir.exists()) else { bail!("{} has too many parts", out.display()) };
    fs::create_dir(&dir).with_context(|| format!("create {}", dir.display()))?;
    Ok(dir)
}
