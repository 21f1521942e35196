//! The audit log backend: a rotating file, written in batches by a dedicated thread.

use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use coracle_tasks::spawn_thread;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::config::{AuditConfig, AuditMode};

/// Queue capacity. When it is full, requests block, so that large requests cannot push out other events.
const QUEUE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// How long a request blocks on a stalled disk. After that, events are dropped with a warning.
const ENQUEUE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the writer waits to fill a batch, which bounds what a crash can lose.
const BATCH_DELAY: Duration = Duration::from_millis(20);
const BATCH_BYTES_MAX: usize = 1024 * 1024;
/// Buffer capacity that an idle writer keeps.
const IDLE_CAPACITY: usize = 64 * 1024;
const ROTATED_TIME: &str = "%Y-%m-%dT%H-%M-%S%.3f";

/// Tells whether a line has reached the file.
pub(super) struct Receipt(oneshot::Receiver<()>);

impl Receipt {
    /// Returns false if the line was dropped, the write failed, or the disk stalls.
    pub(super) async fn wait(self) -> bool {
        matches!(tokio::time::timeout(ENQUEUE_TIMEOUT, self.0).await, Ok(Ok(())))
    }
}

pub(super) struct LogWriter {
    pub(super) mode: AuditMode,
    queue: Arc<Queue>,
    writer: Option<JoinHandle<()>>,
    /// Cancelled when the writer has finished.
    ended: CancellationToken,
}

#[derive(Default)]
struct Queue {
    pending: Mutex<Pending>,
    changed: Condvar,
    emptied: Condvar,
}

#[derive(Default)]
struct Pending {
    lines: Vec<u8>,
    /// Of the requests that wait for `lines`.
    receipts: Vec<oneshot::Sender<()>>,
    closed: bool,
    /// A push timed out and nothing has been written since.
    is_stuck: bool,
}

impl LogWriter {
    pub(super) fn start(config: &AuditConfig) -> std::io::Result<Self> {
        let log = Log::open(config.clone())?;
        let queue = Arc::new(Queue::default());
        let lines = Arc::clone(&queue);
        let ended = CancellationToken::new();
        let running = ended.clone().drop_guard();
        let writer = spawn_thread("audit", move || {
            log.run(&lines);
            drop(running);
        })?;
        Ok(Self { mode: config.mode, queue, writer: Some(writer), ended })
    }

    /// Flushes the queued lines and stops the writer.
    pub(super) async fn close(&self) {
        self.queue.close();
        self.ended.cancelled().await;
    }

    /// Queues a line, which must include its newline. In a blocking mode, the caller must wait for the receipt.
    pub(super) fn send(&self, line: &[u8]) -> Option<Receipt> {
        let (sender, receiver) = (self.mode != AuditMode::Batch).then(oneshot::channel).unzip();
        if !self.queue.push(line, sender) {
            coracle_tasks::warn_limited!("audit log queue is full, dropped an event");
        }
        receiver.map(Receipt)
    }
}

impl Drop for LogWriter {
    fn drop(&mut self) {
        self.queue.close();
        if let Some(writer) = self.writer.take() {
            let _ = writer.join();
        }
    }
}

impl Queue {
    fn pending(&self) -> MutexGuard<'_, Pending> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn close(&self) {
        self.pending().closed = true;
        self.changed.notify_one();
    }

    /// Returns false if the queue stays full for too long. Wakes the writer only for the first line and for a full
    /// batch.
    fn push(&self, line: &[u8], receipt: Option<oneshot::Sender<()>>) -> bool {
        let fits = |pending: &Pending| pending.lines.is_empty() || pending.lines.len() + line.len() <= QUEUE_BYTES_MAX;
        let is_blocked = |pending: &mut Pending| !pending.is_stuck && !fits(pending);
        let waited = self.emptied.wait_timeout_while(self.pending(), ENQUEUE_TIMEOUT, is_blocked);
        let (mut pending, _) = waited.unwrap_or_else(PoisonError::into_inner);
        if !fits(&pending) {
            pending.is_stuck = true;
            return false;
        }
        let first = pending.lines.is_empty();
        pending.lines.extend_from_slice(line);
        pending.receipts.extend(receipt);
        let many = pending.lines.len() >= BATCH_BYTES_MAX;
        drop(pending);
        if first || many {
            self.changed.notify_one();
        }
        true
    }

    /// Replaces `lines` with the next batch, and returns its receipts. Returns `None` once the queue is closed and empty.
    fn take(&self, lines: &mut Vec<u8>) -> Option<Vec<oneshot::Sender<()>>> {
        lines.clear();
        let mut pending = self.pending();
        if pending.lines.is_empty() {
            pending.lines.shrink_to(IDLE_CAPACITY);
            lines.shrink_to(IDLE_CAPACITY);
        }
        let idle = |pending: &mut Pending| pending.lines.is_empty() && !pending.closed;
        let pending = self.changed.wait_while(pending, idle).unwrap_or_else(PoisonError::into_inner);
        let open = |pending: &mut Pending| {
            !pending.closed && pending.receipts.is_empty() && pending.lines.len() < BATCH_BYTES_MAX
        };
        let gathered = self.changed.wait_timeout_while(pending, BATCH_DELAY, open);
        let (mut pending, _) = gathered.unwrap_or_else(PoisonError::into_inner);
        std::mem::swap(&mut pending.lines, lines);
        pending.is_stuck = false;
        self.emptied.notify_all();
        (!lines.is_empty() || !pending.closed).then(|| std::mem::take(&mut pending.receipts))
    }
}

struct Log {
    config: AuditConfig,
    file: Box<dyn Write + Send>,
    written: u64,
}

fn append(path: &PathBuf) -> std::io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(0o600).open(path)
}

impl Log {
    fn open(config: AuditConfig) -> std::io::Result<Self> {
        if config.path.as_os_str() == "-" {
            return Ok(Self { config, file: Box::new(std::io::stdout()), written: 0 });
        }
        if let Some(dir) = config.path.parent() {
            std::fs::create_dir_all(dir)?;
        }
        let file = append(&config.path)?;
        let written = file.metadata()?.len();
        let log = Self { config, file: Box::new(file), written };
        log.remove_old_files();
        Ok(log)
    }

    fn run(mut self, queue: &Queue) {
        let mut lines = Vec::new();
        let failures = coracle_tasks::Warning::new();
        while let Some(receipts) = queue.take(&mut lines) {
            let result = self.rotate_if_full(lines.len() as u64).and_then(|()| self.file.write_all(&lines));
            self.written += lines.len() as u64;
            if let Err(error) = result {
                // On a full disk every batch fails, and the server's own log may be on that disk.
                if failures.failed() {
                    tracing::error!(%error, path = %self.config.path.display(), "failed to write the audit log");
                }
                continue;
            }
            for receipt in receipts {
                // The request may have been cancelled.
                let _ = receipt.send(());
            }
        }
    }

    /// Returns the text before and after the timestamp in rotated file names, which follow upstream:
    /// `audit-2026-01-02T03-04-05.678.log`.
    fn name_parts(&self) -> (String, String) {
        let text = |part: Option<&OsStr>| part.map(|part| part.to_string_lossy().into_owned());
        let stem = text(self.config.path.file_stem());
        let extension = text(self.config.path.extension());
        (
            format!("{}-", stem.unwrap_or_default()),
            extension.map(|extension_name| format!(".{extension_name}")).unwrap_or_default(),
        )
    }

    /// Returns the rotated files with their rotation times, newest first.
    fn rotated(&self) -> Vec<(Timestamp, PathBuf)> {
        let (prefix, suffix) = self.name_parts();
        let dir = self.config.path.parent().filter(|dir| !dir.as_os_str().is_empty());
        let files = std::fs::read_dir(dir.unwrap_or(Path::new("."))).into_iter().flatten().flatten();
        let dated = files.filter_map(|file| {
            let name = file.file_name().into_string().ok()?;
            let time = DateTime::strptime(ROTATED_TIME, name.strip_prefix(&prefix)?.strip_suffix(&suffix)?).ok()?;
            Some((Offset::UTC.to_timestamp(time).ok()?, file.path()))
        });
        let mut dated: Vec<_> = dated.collect();
        dated.sort_by(|one, other| other.cmp(one));
        dated
    }

    /// Rotates the file unless `bytes` more fit in it.
    fn rotate_if_full(&mut self, bytes: u64) -> std::io::Result<()> {
        if self.written == 0
            || self.written + bytes <= self.config.file_bytes_max
            || self.config.path.as_os_str() == "-"
        {
            return Ok(());
        }
        // Sort after all existing files even if the clock went back, so that none is overwritten and the oldest is
        // removed first.
        let next = self.rotated().first().and_then(|(newest, _)| newest.checked_add(Duration::from_millis(1)).ok());
        let time = next.unwrap_or(Timestamp::MIN).max(Timestamp::now()).strftime(ROTATED_TIME);
        let (prefix, suffix) = self.name_parts();
        match std::fs::rename(&self.config.path, self.config.path.with_file_name(format!("{prefix}{time}{suffix}"))) {
            // The file was moved or deleted externally.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            renamed => renamed?,
        }
        self.file = Box::new(append(&self.config.path)?);
        self.written = 0;
        self.remove_old_files();
        Ok(())
    }

    /// Removes rotated files that exceed the count or age limit.
    fn remove_old_files(&self) {
        let oldest = self.config.age_max.and_then(|age| Timestamp::now().checked_sub(age).ok());
        for (index, (time, path)) in self.rotated().into_iter().enumerate() {
            if index >= self.config.rotated_files_max || oldest.is_some_and(|oldest| time < oldest) {
                let _ = std::fs::remove_file(path);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotates_files_and_removes_the_oldest() {
        let dir = tempfile::tempdir().expect("temp dir");
        let path = dir.path().join("audit.log");
        let config = AuditConfig { file_bytes_max: 10, rotated_files_max: 2, ..AuditConfig::new(path.clone()) };
        let lines = LogWriter::start(&config).expect("log");
        for number in 0..6 {
            assert!(lines.queue.push(format!("line number {number}\n").as_bytes(), None));
            while !std::fs::read_to_string(&path).unwrap_or_default().contains(&number.to_string()) {
                std::thread::yield_now();
            }
        }
        drop(lines);
        let read = |name: String| std::fs::read_to_string(dir.path().join(name)).expect("a file");
        let strings: Vec<String> = names(dir.path()).into_iter().map(read).collect();
        assert_eq!(strings, ["line number 3\n", "line number 4\n", "line number 5\n"]);
    }

    fn names(dir: &Path) -> Vec<String> {
        let files = std::fs::read_dir(dir).expect("temp dir").flatten();
        let mut names: Vec<String> = files.filter_map(|file| file.file_name().into_string().ok()).collect();
        names.sort();
        names
    }

    #[test]
    fn large_lines_are_not_dropped() {
        let dir = tempfile::tempdir().expect("temp dir");
        let lines = LogWriter::start(&AuditConfig::new(dir.path().join("audit.log"))).expect("log");
        let large = vec![b'a'; QUEUE_BYTES_MAX / 8];
        assert!((0..40).all(|_| lines.queue.push(&large, None)));
    }

    #[test]
    fn stalled_disk_does_not_block_every_line() {
        let queue = Queue::default();
        *queue.pending() = Pending { lines: vec![b'a'; QUEUE_BYTES_MAX], is_stuck: true, ..Pending::default() };
        let started = std::time::Instant::now();
        assert!(!queue.push(b"b", None));
        assert!(started.elapsed() < ENQUEUE_TIMEOUT);
        assert!(queue.take(&mut Vec::new()).is_some() && queue.push(b"b", None));
        assert!(!queue.pending().is_stuck, "the next push to a full queue blocks again");
    }

    #[test]
    fn removes_rotated_files_by_age() {
        let dir = tempfile::tempdir().expect("temp dir");
        let path = dir.path().join("audit.log");
        let files = ["audit-2001-02-03T04-05-06.789.log", "audit-9000-02-03T04-05-06.789.log", "audit-notes.log"];
        files.iter().for_each(|name| drop(File::create(dir.path().join(name)).expect("file")));
        let config = AuditConfig { age_max: Some(Duration::from_secs(24 * 3600)), ..AuditConfig::new(path) };
        Log::open(config).expect("log");
        assert_eq!(names(dir.path()), [files[1], files[2], "audit.log"]);
    }
}
