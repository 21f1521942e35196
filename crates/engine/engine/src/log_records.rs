//! Reads the records of a container's log. Each is a line, `<time> <stream> <F|P> <text>`, where `P` marks text without a
//! newline.

use std::io::{BufRead as _, BufReader, ErrorKind};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::path::Path;
use std::time::Duration;

use coracle_host::Context as _;
use jiff::Timestamp;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::log::Growth;
use crate::{LogReader, Result, Waiter};

/// How often a followed log is read if the user's limits of inotify are reached.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Takes the place of the records that a slow reader has missed.
const GAP_NOTICE: &str = "coracle: lines are missing here: the log exceeded its max-size before they were read\n";

/// Which records of a log to read.
#[derive(Debug, Clone, Copy, Default)]
pub struct LogSelection {
    /// Starts this many records before the end.
    pub tail: Option<usize>,
    /// Whether more than `tail` records are read if the log grows.
    pub follows: bool,
    /// Skips earlier records.
    pub since: Option<Timestamp>,
    /// Skips later records.
    pub until: Option<Timestamp>,
}

/// A piece of a container's output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogRecord {
    /// RFC 3339 with nanoseconds.
    pub time: String,
    /// Whether it went to standard error.
    pub is_stderr: bool,
    /// With its newline, if it had one.
    pub text: Vec<u8>,
}

impl LogRecord {
    /// Returns the text, after the time if `has_time`.
    #[must_use]
    pub fn into_line(self, has_time: bool) -> Vec<u8> {
        if has_time { [self.time.as_bytes(), b" ", &self.text].concat() } else { self.text }
    }

    /// Returns `None` for a line that a full disk has cut short.
    fn parse(line: &[u8]) -> Option<Self> {
        let mut fields = line.splitn(4, |byte| *byte == b' ');
        let time = fields.next()?;
        let stream = fields.next()?;
        let tag = fields.next()?;
        let text = fields.next()?;
        let text = if tag == b"P" { text.strip_suffix(b"\n")? } else { text };
        Some(Self {
            time: std::str::from_utf8(time).ok()?.to_owned(),
            is_stderr: stream == b"stderr",
            text: text.into(),
        })
    }
}

/// The selected records of a log that may still grow.
#[derive(Debug)]
pub struct LogRecords {
    /// `None` if the container has never run.
    log: Option<BufReader<LogReader>>,
    selection: LogSelection,
    /// The part of the next line that has been written.
    line: Vec<u8>,
    lines_left: usize,
    growth: Option<Growth>,
}

impl LogRecords {
    /// Opens the log at `path`, which may be missing.
    pub fn open(path: &Path, selection: LogSelection) -> Result<Self> {
        let open = || {
            let mut log = BufReader::new(LogReader::open(path)?);
            if let Some(tail) = selection.tail {
                let count = log.split(b'\n').try_fold(0_usize, |count, line| line.map(|_| count + 1))?;
                log = BufReader::new(LogReader::open(path)?);
                (tail..count).try_for_each(|_| log.skip_until(b'\n').map(drop))?;
                log.get_mut().has_skipped = false;
            }
            std::io::Result::Ok(log)
        };
        let log = match open() {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            other => Some(other.context(|| "open the container's log".to_owned())?),
        };
        let lines_left = selection.tail.filter(|_| !selection.follows).unwrap_or(usize::MAX);
        let growth = if selection.follows { Growth::watch(path).ok() } else { None };
        Ok(Self { log, selection, line: Vec::new(), lines_left, growth })
    }

    /// Returns `None` at the end of what has been written so far.
    pub fn next_record(&mut self) -> Result<Option<LogRecord>> {
        let Some(log) = &mut self.log else { return Ok(None) };
        let LogSelection { since, until, .. } = self.selection;
        let range = since.unwrap_or(Timestamp::MIN)..=until.unwrap_or(Timestamp::MAX);
        let is_selected = |record: &LogRecord| {
            since.or(until).is_none() || record.time.parse::<Timestamp>().is_ok_and(|time| range.contains(&time))
        };
        while self.lines_left > 0 {
            log.read_until(b'\n', &mut self.line).context(|| "read the container's log".to_owned())?;
            if !self.line.ends_with(b"\n") {
                return Ok(None);
            }
            if std::mem::take(&mut log.get_mut().has_skipped) {
                self.line.clear();
                let time = format!("{:.9}", Timestamp::now());
                return Ok(Some(LogRecord { time, is_stderr: true, text: GAP_NOTICE.into() }));
            }

            let record = LogRecord::parse(&self.line).filter(is_selected);
            self.line.clear();
            self.lines_left -= 1;
            if record.is_some() {
                return Ok(record);
            }
        }
        Ok(None)
    }

    /// Waits until the log may have grown. Returns `false` if the next pass is the last one, because the container has
    /// exited, the selected time is over, or the reader of `output` has gone.
    pub fn wait(&self, exit: &Waiter, output: BorrowedFd<'_>) -> Result<bool> {
        let until = self.selection.until.map(|until| until.duration_since(Timestamp::now()));
        let Ok(time_left) = until.map(Duration::try_from).transpose() else { return Ok(false) };
        let timeout = time_left.into_iter().chain(self.growth.is_none().then_some(POLL_INTERVAL)).min();
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());

        let mut polled = vec![PollFd::new(exit, PollFlags::IN), PollFd::from_borrowed_fd(output, PollFlags::empty())];
        polled.extend(self.growth.iter().map(|growth| PollFd::from_borrowed_fd(growth.as_fd(), PollFlags::IN)));
        rustix::io::retry_on_intr(|| poll(&mut polled, timeout.as_ref())).context(|| "wait for the log".to_owned())?;
        self.growth.iter().for_each(Growth::reset);
        Ok(polled[..2].iter().all(|source| source.revents().is_empty()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_complete_records() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("log");
        let read = |selection| {
            let mut records = LogRecords::open(&path, selection).expect("a log");
            let lines = std::iter::from_fn(|| records.next_record().expect("a record"));
            String::from_utf8(lines.flat_map(|record| record.into_line(false)).collect()).expect("text")
        };
        assert_eq!(read(LogSelection::default()), "");
        let log =
            "1970-01-01T00:00:01Z stdout F a\ncut\n1970-01-01T00:00:02Z stderr P b\n1970-01-01T00:00:03Z stdout F c\n";
        std::fs::write(&path, log).expect("a file");
        let second = Timestamp::from_second(2).ok();
        assert_eq!(read(LogSelection::default()), "a\nbc\n");
        assert_eq!(read(LogSelection { tail: Some(1), ..LogSelection::default() }), "c\n");
        assert_eq!(read(LogSelection { since: second, until: second, ..LogSelection::default() }), "b");
    }

    #[test]
    fn a_follower_is_woken_by_a_write_and_told_of_dropped_records() {
        use rustix::fs::{FallocateFlags, fallocate};

        let file = tempfile::NamedTempFile::new().expect("a file");
        let follow = || LogRecords::open(file.path(), LogSelection { follows: true, ..LogSelection::default() });
        let mut slow = follow().expect("a log");
        drop(follow());
        let is_woken = |records: &LogRecords, tv_sec| {
            let growth = PollFd::new(records.growth.as_ref().expect("a watch"), PollFlags::IN);
            poll(&mut [growth], Some(&Timespec { tv_sec, tv_nsec: 0 })) == Ok(1)
        };
        assert!(!is_woken(&slow, 0));
        std::fs::write(&file, "1970-01-01T00:00:01Z stdout F whole\n".repeat(4000)).expect("a write");
        assert!(is_woken(&slow, 60));

        slow.next_record().expect("a record");
        fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, 64 << 10).expect("a hole");
        for (mut log, expected) in
            [(slow, format!("whole\n{GAP_NOTICE}whole\n")), (follow().expect("a log"), "whole\n".into())]
        {
            let mut lines: Vec<_> = std::iter::from_fn(|| Some(log.next_record().expect("a record")?.text)).collect();
            lines.dedup();
            assert_eq!(String::from_utf8_lossy(&lines.concat()), expected);
        }
    }

    #[test]
    fn a_tail_grows_only_if_it_is_followed() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("log");
        let line = "1970-01-01T00:00:01Z stdout F a\n";
        for (follows, expected) in [(false, 1), (true, 2)] {
            std::fs::write(&path, line.repeat(2)).expect("a file");
            let selection = LogSelection { tail: Some(1), follows, ..LogSelection::default() };
            let mut records = LogRecords::open(&path, selection).expect("a log");
            std::fs::write(&path, line.repeat(3)).expect("a file");
            assert_eq!(std::iter::from_fn(|| records.next_record().expect("a record")).count(), expected);
        }
    }
}
