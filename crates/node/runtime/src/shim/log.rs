//! Splits a container's output into records, and writes them to its log.

mod record;

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use coracle_host::{Context, Result};

use self::record::{Record, Times};
use crate::json_log::{JsonLogFiles, append_to};
use crate::spec::LogFormat;

/// Maximum text length of a record. Longer lines are split into partial records.
const LINE_BYTES_MAX: usize = 16 << 10;
/// Short lines with long attributes make the records of one read many times its size.
const UNWRITTEN_BYTES_MAX: usize = 64 << 10;

/// The log file of a container. Records that cannot be written, as on a full disk, are dropped.
#[derive(Default)]
pub(super) struct Log {
    path: Option<PathBuf>,
    format: LogFormat,
    /// The encoded attributes of a JSON log.
    attributes: Vec<u8>,
    file: Option<File>,
    file_bytes: u64,
    times: Times,
    unwritten: Vec<u8>,
    /// If a log driver is attached, the records that it has yet to get, in the CRI's format.
    pub for_driver: Option<Vec<u8>>,
}

impl Log {
    pub fn open(path: Option<PathBuf>, format: LogFormat) -> Result<Self> {
        let mut attributes = Vec::new();
        if let (LogFormat::Json(settings), Some(path)) = (&format, &path) {
            JsonLogFiles(path.clone()).create_counter().context(|| format!("open log {}", path.display()))?;
            if !settings.attributes.is_empty() {
                attributes = coracle_json::json!(settings.attributes).to_string().into_bytes();
            }
        }

        let mut log = Self { path, format, attributes, ..Self::default() };
        log.reopen()?;
        Ok(log)
    }

    /// Reopens the file after it was rotated.
    pub fn reopen(&mut self) -> Result<()> {
        let Some(path) = &self.path else { return Ok(()) };
        self.file = Some(append_to(path).context(|| format!("open log {}", path.display()))?);
        self.find_end();
        Ok(())
    }

    fn add(&mut self, mut record: Record<'_>, now: i64) {
        self.rotate_if_full();
        if let (LogFormat::Pod, true, [text @ .., b'\r']) = (&self.format, record.ends_line, record.text) {
            record.text = text;
        }

        let time = self.times.advance(now);
        if let Some(records) = &mut self.for_driver {
            record.write_cri(time, records);
        }
        match self.format {
            _ if self.file.is_none() => {}
            LogFormat::Json(_) => record.write_json(time, &self.attributes, &mut self.unwritten),
            LogFormat::Pod | LogFormat::Verbatim => record.write_cri(time, &mut self.unwritten),
        }
        if self.unwritten.len() >= UNWRITTEN_BYTES_MAX {
            self.flush();
        }
    }

    fn rotate_if_full(&mut self) {
        let bytes = self.file_bytes + self.unwritten.len() as u64;
        if !matches!(&self.format, LogFormat::Json(settings) if bytes >= settings.file_bytes_max) {
            return;
        }

        // Administrators truncate these files.
        self.flush();
        self.find_end();
        if let (LogFormat::Json(settings), Some(path)) = (&self.format, &self.path)
            && self.file_bytes >= settings.file_bytes_max
        {
            // After a failure, the old file takes as much again before the next attempt.
            if let Ok(file) = JsonLogFiles(path.clone()).rotate(settings) {
                self.file = Some(file);
                self.unwritten.clear();
            }
            self.file_bytes = 0;
        }
    }

    fn flush(&mut self) {
        let records = std::mem::take(&mut self.unwritten);
        let Some(file) = &mut self.file else { return };
        match file.write_all(&records) {
            Ok(()) => self.file_bytes += records.len() as u64,
            Err(_) => self.find_end(),
        }
    }

    /// Measures the file. If its last record was cut short, the next record begins on a new line.
    fn find_end(&mut self) {
        let Some(file) = &self.file else { return };
        self.file_bytes = file.metadata().map_or(self.file_bytes, |metadata| metadata.len());

        let mut last = [0];
        let is_cut = file.read_exact_at(&mut last, self.file_bytes.saturating_sub(1)).is_ok() && last != *b"\n";
        self.unwritten = if is_cut { vec![b'\n'] } else { Vec::new() };
    }
}

/// Splits one stream into log records.
pub(super) struct Lines {
    stream: &'static str,
    /// The incomplete last line.
    rest: Vec<u8>,
    has_had_client: bool,
}

impl Lines {
    pub fn new(stream: &'static str) -> Self {
        Self { stream, rest: Vec::new(), has_had_client: false }
    }

    /// Returns the incomplete last line, such as a prompt, to the first client that attaches. The log does not have
    /// that line yet, so a client that reads the log and then the stream would miss it.
    pub fn take_unseen(&mut self) -> &[u8] {
        if std::mem::replace(&mut self.has_had_client, true) { &[] } else { &self.rest }
    }

    /// Appends `bytes` and writes the records that are complete.
    pub fn push(&mut self, bytes: &[u8], now: i64, log: &mut Log) {
        self.rest.extend_from_slice(bytes);
        let mut rest = self.rest.as_slice();
        loop {
            let (length, ends_line) = match memchr::memchr(b'\n', rest) {
                Some(length @ ..=LINE_BYTES_MAX) => (length, true),
                _ if rest.len() > LINE_BYTES_MAX => (part_length(rest), false),
                _ => break,
            };
            log.add(Record { stream: self.stream, text: &rest[..length], ends_line }, now);
            rest = &rest[length + usize::from(ends_line)..];
        }

        if rest.len() < self.rest.len() {
            self.rest = rest.to_vec();
            log.flush();
        }
    }

    /// Writes the incomplete last line, if any.
    pub fn finish(&mut self, now: i64, log: &mut Log) {
        let rest = std::mem::take(&mut self.rest);
        if !rest.is_empty() {
            log.add(Record { stream: self.stream, text: &rest, ends_line: false }, now);
            log.flush();
        }
    }
}

/// Returns where to split a line that is too long. JSON cannot hold half of a character.
fn part_length(line: &[u8]) -> usize {
    let starts_character = |index: &usize| line.get(*index).is_some_and(|byte| byte & 0xc0 != 0x80);
    (LINE_BYTES_MAX - 3..=LINE_BYTES_MAX).rev().find(starts_character).unwrap_or(LINE_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json_log::JsonLog;

    /// Returns the files after `writes`, without the common parts of times and long lines.
    fn logged(format: LogFormat, before: &str, writes: &[&[u8]]) -> Vec<String> {
        let dir = tempfile::tempdir().unwrap();
        let files = JsonLogFiles(dir.path().join("0.log"));
        std::fs::write(&files.0, before).unwrap();
        let mut log = Log::open(Some(files.0.clone()), format).unwrap();
        let mut lines = Lines::new("stdout");
        writes.iter().for_each(|bytes| lines.push(bytes, 0, &mut log));
        lines.finish(0, &mut log);

        let read = |generation| std::io::read_to_string(files.open(generation).unwrap().unwrap()).unwrap();
        let long = "x".repeat(LINE_BYTES_MAX - 1);
        let texts = files.generations().unwrap().map(read);
        texts.map(|text| text.replace("1970-01-01T00:00:00.00000000", "").replace(&long, "...")).collect()
    }

    #[test]
    fn splits_long_lines_and_joins_partial_ones() {
        let actual = logged(LogFormat::Pod, "", &[b"one\ntw", b"o\n\n", &[b'x'; LINE_BYTES_MAX + 1]]);
        assert_eq!(actual, ["0Z stdout F one\n1Z stdout F two\n2Z stdout F \n3Z stdout P ...x\n4Z stdout P x\n"]);

        let actual = logged(LogFormat::Pod, "", &[&[b'x'; LINE_BYTES_MAX - 1], "é\n".as_bytes()]);
        assert_eq!(actual, ["0Z stdout P ...\n1Z stdout F é\n"]);
    }

    #[test]
    fn only_pods_lose_the_cr_of_crlf() {
        assert_eq!(logged(LogFormat::Pod, "", &[b"a\rb\r", b"\n"]), ["0Z stdout F a\rb\n"]);
        assert_eq!(logged(LogFormat::Verbatim, "", &[b"a\r\n"]), ["0Z stdout F a\r\n"]);
    }

    #[test]
    fn a_cut_record_does_not_damage_the_next() {
        assert_eq!(logged(LogFormat::Pod, "cut", &[b"a\n"]), ["cut\n0Z stdout F a\n"]);
    }

    #[test]
    fn rotates_between_records_and_keeps_the_newest_files() {
        let line = |n: u32| format!("{{\"log\":\"{n}\\n\",\"stream\":\"stdout\",\"time\":\"{n}Z\"}}\n");
        let all = [[2, 3].map(line).concat(), [4, 5].map(line).concat(), line(6)];
        for (files_max, compress) in [(1, false), (3, false), (3, true)] {
            let settings = JsonLog { file_bytes_max: 100, files_max, compress, attributes: [].into() };
            let actual = logged(LogFormat::Json(settings), "", &[b"0\n1\n2\n3\n4\n5\n6\n"]);
            assert_eq!(actual, all[3 - files_max as usize..]);
        }
    }
}
