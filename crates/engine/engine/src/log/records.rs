//! Selects and follows the records of a container's log.

use std::os::fd::{AsFd as _, BorrowedFd};
use std::time::Duration;

use coracle_host::Context as _;
use jiff::Timestamp;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::files::{Found, LogFiles};
use super::growth::Growth;
use crate::{Container, LogRecord, Result, Waiter};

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

/// The selected records of a log that may still grow.
pub struct LogRecords {
    files: LogFiles,
    selection: LogSelection,
    /// The part of the next line that has been written.
    line: Vec<u8>,
    record: LogRecord,
    lines_left: usize,
    growth: Option<Growth>,
}

impl LogSelection {
    fn includes(&self, record: &LogRecord) -> bool {
        if self.since.is_none() && self.until.is_none() {
            return true;
        }
        let range = self.since.unwrap_or(Timestamp::MIN)..=self.until.unwrap_or(Timestamp::MAX);
        record.time.parse::<Timestamp>().is_ok_and(|time| range.contains(&time))
    }
}

impl LogRecords {
    /// Opens a container's log, which may be missing.
    pub fn open(container: &Container, selection: LogSelection) -> Result<Self> {
        let LogSelection { tail, follows, .. } = selection;
        let files = LogFiles::open(container, tail, follows).context(|| "open the container's log".to_owned())?;
        let lines_left = if follows { usize::MAX } else { tail.unwrap_or(usize::MAX) };
        let growth = if follows { Growth::watch(&container.dir).ok() } else { None };
        Ok(Self { files, selection, line: Vec::new(), record: LogRecord::default(), lines_left, growth })
    }

    /// Returns `None` at the end of what has been written so far.
    pub fn next_record(&mut self) -> Result<Option<&LogRecord>> {
        while self.lines_left > 0 {
            let is_selected =
                match self.files.read_line(&mut self.line).context(|| "read the container's log".to_owned())? {
                    Found::End => break,
                    Found::Gap => {
                        let time = format!("{:.9}", Timestamp::now());
                        self.record = LogRecord { time, is_stderr: true, text: GAP_NOTICE.into() };
                        true
                    }
                    Found::Line => {
                        self.lines_left -= 1;
                        self.record.parse(&self.line).is_some() && self.selection.includes(&self.record)
                    }
                };

            self.line.clear();
            if is_selected {
                return Ok(Some(&self.record));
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
    use std::fs::File;
    use std::io::Write as _;

    use coracle_runtime::standalone::JsonLog;
    use rustix::fs::{FallocateFlags, fallocate};

    use super::*;
    use crate::store::tests::bytes_read_by;

    fn container() -> (tempfile::TempDir, Container) {
        let dir = tempfile::tempdir().expect("a directory");
        let container = Container { record: Default::default(), status: Default::default(), dir: dir.path().into() };
        (dir, container)
    }

    fn open(container: &Container, tail: Option<usize>, follows: bool) -> LogRecords {
        LogRecords::open(container, LogSelection { tail, follows, ..LogSelection::default() }).expect("a log")
    }

    fn rest(log: &mut LogRecords) -> String {
        let texts = std::iter::from_fn(|| Some(log.next_record().expect("a record")?.text.clone()));
        String::from_utf8(texts.flatten().collect()).expect("text")
    }

    /// Writes a record for each letter, and rotates at each `|`.
    fn write_json(container: &Container, letters: &str, compress: bool) {
        let files = container.json_log_files();
        let mut file = File::options().create(true).append(true).open(&files.0).expect("a file");
        for letter in letters.chars() {
            if letter == '|' {
                let settings = JsonLog { file_bytes_max: 1, files_max: 3, compress, attributes: [].into() };
                file = files.rotate(&settings).expect("a rotation");
            } else {
                writeln!(file, r#"{{"log":"{letter}","stream":"stdout","time":"2026-01-02T03:04:05.000000006Z"}}"#)
                    .expect("a write");
            }
        }
    }

    #[test]
    fn selects_complete_records() {
        let (_dir, container) = container();
        let read = |selection| rest(&mut LogRecords::open(&container, selection).expect("a log"));
        assert_eq!(read(LogSelection::default()), "");
        let log =
            "1970-01-01T00:00:01Z stdout F a\ncut\n1970-01-01T00:00:02Z stderr P b\n1970-01-01T00:00:03Z stdout F c\n";
        std::fs::write(container.sparse_log_path(), log).expect("a file");
        let second = Timestamp::from_second(2).ok();
        assert_eq!(read(LogSelection::default()), "a\nbc\n");
        assert_eq!(read(LogSelection { tail: Some(1), ..LogSelection::default() }), "c\n");
        assert_eq!(read(LogSelection { since: second, until: second, ..LogSelection::default() }), "b");
    }

    #[test]
    fn a_follower_gets_each_record_once_across_rotations_or_is_told() {
        for compress in [false, true] {
            let (_dir, container) = container();
            write_json(&container, "ab|c", compress);
            let mut follower = open(&container, None, true);
            assert_eq!(rest(&mut follower), "abc");

            write_json(&container, "d|e|f|g", compress);
            assert_eq!(rest(&mut follower), "defg");
            write_json(&container, "h|i|jk|lm|n", compress);
            assert_eq!(rest(&mut follower), format!("h{GAP_NOTICE}jklmn"));

            let tails = [0, 2, 3, 9].map(|tail| rest(&mut open(&container, Some(tail), false)));
            assert_eq!(tails, ["", "mn", "lmn", "jklmn"]);
        }
    }

    #[test]
    fn continues_the_log_that_an_earlier_release_has_written() {
        let (dir, container) = container();
        write_json(&container, "a|b", false);
        std::fs::write(dir.path().join("container.log"), "1970-01-01T00:00:01Z stdout P c\n").expect("a file");
        assert_eq!(container.log_path(), dir.path().join("container.log"));
        assert_eq!([None, Some(2)].map(|tail| rest(&mut open(&container, tail, false))), ["abc", "bc"]);
    }

    #[test]
    fn a_follower_is_woken_by_a_write_and_told_of_dropped_records() {
        let (_dir, container) = container();
        let mut file = File::create_new(container.sparse_log_path()).expect("a file");
        let mut slow = open(&container, None, true);
        drop(open(&container, None, true));
        let is_woken = |records: &LogRecords, tv_sec| {
            let growth = PollFd::new(records.growth.as_ref().expect("a watch"), PollFlags::IN);
            poll(&mut [growth], Some(&Timespec { tv_sec, tv_nsec: 0 })) == Ok(1)
        };
        assert!(!is_woken(&slow, 0));
        file.write_all(&b"1970-01-01T00:00:01Z stdout F whole\n".repeat(4000)).expect("a write");
        assert!(is_woken(&slow, 60));

        slow.next_record().expect("a record");
        fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, 64 << 10).expect("a hole");
        for (mut log, expected) in
            [(slow, format!("whole\n{GAP_NOTICE}whole\n")), (open(&container, None, true), "whole\n".into())]
        {
            let text = rest(&mut log);
            let mut lines: Vec<_> = text.split_inclusive('\n').collect();
            lines.dedup();
            assert_eq!(lines.concat(), expected);
        }
    }

    #[test]
    fn a_tail_grows_only_if_it_is_followed() {
        for (follows, expected) in [(false, "b"), (true, "bc")] {
            let (_dir, container) = container();
            write_json(&container, "ab", false);
            let mut records = open(&container, Some(1), follows);
            write_json(&container, "c", false);
            assert_eq!(rest(&mut records), expected);
        }
    }

    #[test]
    fn a_tail_reads_only_the_end_of_a_long_log() {
        let json = r#"{"log":"a","stream":"stdout","time":"2026-01-02T03:04:05.000000006Z"}"#;
        for (is_sparse, line) in [(false, json), (true, "1970-01-01T00:00:01Z stdout P a")] {
            let (_dir, container) = container();
            let path = if is_sparse { container.sparse_log_path() } else { container.json_log_files().0 };
            std::fs::write(path, format!("{line}\n").repeat(100_000) + "incomplete").expect("a file");

            // The longest tail takes several blocks.
            for tail in [0, 1, 2000] {
                let bytes =
                    bytes_read_by(|| assert_eq!(rest(&mut open(&container, Some(tail), false)), "a".repeat(tail)));
                assert!(bytes < 400_000, "{bytes} bytes for {tail} lines");
            }
        }
    }
}
