//! What a run of the gate keeps on disk, so that it can continue.

use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::path::PathBuf;

use anyhow::{Context as _, Result};

use super::plan::{Results, Resume};

/// A directory with the file `seed` while the run is unfinished, and in `passed` and `failed` a file of tests for each commit.
pub(super) struct Record {
    dir: PathBuf,
    pub seed: u32,
}

impl Record {
    /// Continues the unfinished run in `dir`, or begins one.
    pub fn open(dir: PathBuf, resume: Resume, commit: &str) -> Result<Self> {
        let fresh = (RandomState::new().hash_one(()) >> 33) as u32;
        let unfinished = fs::read_to_string(dir.join("seed")).ok().and_then(|text| text.trim().parse().ok());
        let mut record = Self { dir, seed: fresh };
        match unfinished {
            Some(seed) if resume.continues(&record.passed()?, commit)? => record.seed = seed,
            _ => record.begin()?,
        }

        fs::create_dir_all(record.dir.join("failed"))?;
        fs::File::options().create(true).append(true).open(record.file_of(commit))?;
        Ok(record)
    }

    /// Keeps the failures, because a new run must not give a test more attempts on the same build.
    fn begin(&self) -> Result<()> {
        let passed = self.dir.join("passed");
        if passed.exists() {
            fs::remove_dir_all(&passed)?;
        }
        fs::create_dir_all(passed)?;
        fs::write(self.times(), "")?;
        Ok(fs::write(self.dir.join("seed"), self.seed.to_string())?)
    }

    /// Returns the file to which the tests of `commit` are appended as they pass.
    pub fn file_of(&self, commit: &str) -> PathBuf {
        self.dir.join("passed").join(commit)
    }

    /// Returns the file to which the tests of `commit` are appended each time they fail.
    pub fn failures_of(&self, commit: &str) -> PathBuf {
        self.dir.join("failed").join(commit)
    }

    /// Returns the file to which each test's times are appended.
    pub fn times(&self) -> PathBuf {
        self.dir.join("times.tsv")
    }

    pub fn passed(&self) -> Result<Results> {
        self.read("passed")
    }

    pub fn failed(&self) -> Result<Results> {
        self.read("failed")
    }

    fn read(&self, outcome: &str) -> Result<Results> {
        let read = |entry: fs::DirEntry| {
            let lines = fs::read_to_string(entry.path())?.lines().map(str::to_owned).collect();
            Ok((entry.file_name().to_string_lossy().into_owned(), lines))
        };
        let entries = fs::read_dir(self.dir.join(outcome)).context("read the record of the gate")?;
        entries.map(|entry| read(entry?)).collect()
    }

    /// Makes the next run a new one.
    pub fn finish(self) -> Result<()> {
        Ok(fs::remove_file(self.dir.join("seed"))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_keeps_its_seed_and_results_until_it_is_finished() {
        let dir = tempfile::tempdir().expect("a directory");
        let open = || Record::open(dir.path().join("run"), Resume::default(), "a1").expect("a record");
        let first = open();
        fs::write(first.file_of("a1"), "b t\n").expect("write");

        let second = open();
        assert_eq!((second.seed, second.passed().expect("results")["a1"].len()), (first.seed, 1));
        second.finish().expect("finished");
        assert!(open().passed().expect("results")["a1"].is_empty());
    }

    #[test]
    fn a_restart_keeps_the_failures_of_a_build() {
        let dir = tempfile::tempdir().expect("a directory");
        let restart = Resume { restart: true, ..Resume::default() };
        let open = || Record::open(dir.path().join("run"), restart, "a1").expect("a record");
        fs::write(open().failures_of("a1"), "b t\n").expect("write");
        assert_eq!(open().failed().expect("results")["a1"], ["b t"]);
    }
}
