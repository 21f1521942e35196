//! The one file that a run of the gate needs to continue, on any machine.
//!
//! Its lines are `seed NUMBER`, `passed BUILD BINARY TEST`, `failed BUILD BINARY TEST`, `build BUILD` for each build
//! that the run has accepted, and `finished`. A build is the commit of the packages, `+`, and the commit of the tests.
//! `scripts/test-runner` appends the lines of tests.

use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use super::plan::{Results, Resume};

/// The content of the file.
#[derive(Debug, Default)]
pub(super) struct Record {
    pub seed: u32,
    pub passed: Results,
    pub failed: Results,
    pub is_finished: bool,
}

impl Record {
    /// Continues the run in the file with `build`, or begins one.
    pub fn open(path: &Path, resume: Resume, build: &str) -> Result<Self> {
        let exists = path.try_exists()?;
        let mut record = if exists { Self::read(path)? } else { Self::default() };
        let can_continue = exists && (!record.is_finished || resume.after_fix);
        if !(can_continue && resume.continues(&record.passed, build)?) {
            // The failures stay, because a new run must not give a test more attempts on the same build.
            record.passed.clear();
            record.seed = (RandomState::new().hash_one(()) >> 33) as u32;
        }

        record.is_finished = false;
        record.passed.entry(build.to_owned()).or_default();
        record.write(path)?;
        Ok(record)
    }

    /// Reads the file. Fails if it is not a record.
    pub fn read(path: &Path) -> Result<Self> {
        let text = fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
        ensure!(text.starts_with("seed "), "{} is not a record of the gate", path.display());

        let mut record = Self::default();
        // A full disk or a power cut can leave half a line, which may be the name of another test.
        for line in text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')) {
            record.add(line).with_context(|| format!("{} has an invalid line: {line}", path.display()))?;
        }
        Ok(record)
    }

    /// Replaces the file in one step.
    pub fn write(&self, path: &Path) -> Result<()> {
        let mut lines = vec![format!("seed {}", self.seed)];
        lines.extend(self.passed.keys().map(|build| format!("build {build}")));
        for (outcome, results) in [("failed", &self.failed), ("passed", &self.passed)] {
            for (build, tests) in results {
                lines.extend(tests.iter().map(|test| format!("{outcome} {build} {test}")));
            }
        }
        if self.is_finished {
            lines.push("finished".to_owned());
        }

        let replace = || {
            let new = path.with_added_extension("new");
            let mut file = fs::File::create(&new)?;
            writeln!(file, "{}", lines.join("\n"))?;
            file.sync_all()?;
            fs::rename(new, path)
        };
        replace().with_context(|| format!("write {}", path.display()))
    }

    fn add(&mut self, line: &str) -> Option<()> {
        match Vec::from_iter(line.splitn(3, ' '))[..] {
            ["seed", seed] => self.seed = seed.parse().ok()?,
            ["build", build] => {
                self.passed.entry(build.to_owned()).or_default();
            }
            ["passed", build, test] => self.passed.entry(build.to_owned()).or_default().push(test.to_owned()),
            ["failed", build, test] => self.failed.entry(build.to_owned()).or_default().push(test.to_owned()),
            ["finished"] => self.is_finished = true,
            _ => return None,
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN: &str = "seed 7\nbuild a1\nfailed a1 b t\npassed a1 b t\n";

    /// Returns what the file holds after it was opened.
    fn open(text: &str, resume: Resume) -> Result<Record> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("record");
        fs::write(&path, text)?;
        Record::open(&path, resume, "a1")?;
        Record::read(&path)
    }

    #[test]
    fn a_copy_of_the_file_continues_the_run() {
        let after_fix = Resume { after_fix: true, restart: false };
        for (end, resume) in
            [("", Resume::default()), ("passed a1 b cut", Resume::default()), ("finished\n", after_fix)]
        {
            let record = open(&format!("{RUN}{end}"), resume).expect("a record");
            assert_eq!((record.seed, record.is_finished), (7, false));
            assert_eq!(record.passed["a1"], ["b t"]);
        }
    }

    #[test]
    fn a_new_run_keeps_only_the_failures() {
        for (end, restart) in [("finished\n", false), ("", true)] {
            let record = open(&format!("{RUN}{end}"), Resume { after_fix: false, restart }).expect("a record");
            assert!(record.passed["a1"].is_empty());
            assert_eq!(record.failed["a1"], ["b t"]);
        }
    }

    #[test]
    fn another_file_is_refused() {
        for text in ["notes", "seed x\n", "seed 7\nskipped a1 b t\n"] {
            assert!(open(text, Resume { after_fix: false, restart: true }).is_err(), "{text}");
        }
    }
}
