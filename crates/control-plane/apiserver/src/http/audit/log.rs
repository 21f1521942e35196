//! The file of the audit log: bounded, rotating, written by a thread of its own, many lines at once.

use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use tokio_util::sync::CancellationToken;

use crate::config::AuditConfig;

/// Lines that wait to be written. When full, requests wait: nobody hides what he does behind large requests.
const QUEUE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// A disk that takes no lines for so long holds up nobody any longer: they are dropped and told of in the log of the program.
const ROOM_TIME_MAX: Duration = Duration::from_secs(5);
/// How long the writer waits for more lines once there is one: a crash loses no older ones.
const GATHERING_TIME: Duration = Duration::from_millis(20);
const GATHERED_BYTES_MAX: usize = 1024 * 1024;
/// Room that the writer keeps when it has nothing to do.
const KEPT_BYTES_MAX: usize = 64 * 1024;
const ROTATED_TIME: &str = "%Y-%m-%dT%H-%M-%S%.3f";

pub(super) struct Lines {
    queue: Arc<Queue>,
    writer: Option<JoinHandle<()>>,
    /// The writer has written its last line.
    ended: CancellationToken,
}

#[derive(Default)]
struct Queue {
    waiting: Mutex<Waiting>,
    changed: Condvar,
    emptied: Condvar,
}

#[derive(Default)]
struct Waiting {
    lines: Vec<u8>,
    closed: bool,
    /// Somebody waited for room in vain, and nothing was written since.
    is_stuck: bool,
}

impl Lines {
    pub(super) fn start(config: &AuditConfig) -> std::io::Result<Self> {
        let log = Log::open(config.clone())?;
        let queue = Arc::new(Queue::default());
        let lines = Arc::clone(&queue);
        let ended = CancellationToken::new();
        let running = ended.clone().drop_guard();
        let writer = std::thread::Builder::new().name("audit".to_owned()).spawn(move || {
            log.run(&lines);
            drop(running);
        })?;
        Ok(Self { queue, writer: Some(writer), ended })
    }

    /// Writes the lines that wait, and no later ones.
    pub(super) async fn close(&self) {
        self.queue.close();
        self.ended.cancelled().await;
    }

    /// Takes a line with its end.
    pub(super) fn send(&self, line: &[u8]) {
        if !self.queue.push(line) {
            tracing::warn!("the audit log is behind; a line was dropped");
        }
    }
}

impl Drop for Lines {
    fn drop(&mut self) {
        self.queue.close();
        if let Some(writer) = self.writer.take() {
            let _ = writer.join();
        }
    }
}

impl Queue {
    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn close(&self) {
        self.waiting().closed = true;
        self.changed.notify_one();
    }

    /// False when there is no room for too long. Only the first line wakes the writer, and those that are many.
    fn push(&self, line: &[u8]) -> bool {
        let fits = |waiting: &Waiting| waiting.lines.is_empty() || waiting.lines.len() + line.len() <= QUEUE_BYTES_MAX;
        let waits = |waiting: &mut Waiting| !waiting.is_stuck && !fits(waiting);
        let waited = self.emptied.wait_timeout_while(self.waiting(), ROOM_TIME_MAX, waits);
        let (mut waiting, _) = waited.unwrap_or_else(PoisonError::into_inner);
        if !fits(&waiting) {
            waiting.is_stuck = true;
            return false;
        }
        let first = waiting.lines.is_empty();
        waiting.lines.extend_from_slice(line);
        let many = waiting.lines.len() >= GATHERED_BYTES_MAX;
        drop(waiting);
        if first || many {
            self.changed.notify_one();
        }
        true
    }

    /// Puts all lines that gathered into `lines`, in place of what was there. False when there will be no more.
    fn take(&self, lines: &mut Vec<u8>) -> bool {
        lines.clear();
        let mut waiting = self.waiting();
        if waiting.lines.is_empty() {
            waiting.lines.shrink_to(KEPT_BYTES_MAX);
            lines.shrink_to(KEPT_BYTES_MAX);
        }
        let idle = |waiting: &mut Waiting| waiting.lines.is_empty() && !waiting.closed;
        let waiting = self.changed.wait_while(waiting, idle).unwrap_or_else(PoisonError::into_inner);
        let open = |waiting: &mut Waiting| !waiting.closed && waiting.lines.len() < GATHERED_BYTES_MAX;
        let gathered = self.changed.wait_timeout_while(waiting, GATHERING_TIME, open);
        let (mut waiting, _) = gathered.unwrap_or_else(PoisonError::into_inner);
        std::mem::swap(&mut waiting.lines, lines);
        waiting.is_stuck = false;
        self.emptied.notify_all();
        !lines.is_empty() || !waiting.closed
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
        if let Some(folder) = config.path.parent() {
            std::fs::create_dir_all(folder)?;
        }
        let file = append(&config.path)?;
        let written = file.metadata()?.len();
        let log = Self { config, file: Box::new(file), written };
        log.forget_old();
        Ok(log)
    }

    fn run(mut self, queue: &Queue) {
        let mut lines = Vec::new();
        while queue.take(&mut lines) {
            let result = self.make_room(lines.len() as u64).and_then(|()| self.file.write_all(&lines));
            self.written += lines.len() as u64;
            if let Err(error) = result {
                tracing::error!(%error, path = %self.config.path.display(), "write the audit log");
            }
        }
    }

    /// What stands before and behind the time in the names of rotated files: `audit-2026-01-02T03-04-05.678.log`, as upstream's.
    fn name_parts(&self) -> (String, String) {
        let text = |part: Option<&OsStr>| part.map(|part| part.to_string_lossy().into_owned());
        let (stem, extension) = (text(self.config.path.file_stem()), text(self.config.path.extension()));
        (format!("{}-", stem.unwrap_or_default()), extension.map(|own| format!(".{own}")).unwrap_or_default())
    }

    /// Rotated files with the times of their rotation, the newest first.
    fn rotated(&self) -> Vec<(Timestamp, PathBuf)> {
        let (before, behind) = self.name_parts();
        let folder = self.config.path.parent().filter(|folder| !folder.as_os_str().is_empty());
        let files = std::fs::read_dir(folder.unwrap_or(Path::new("."))).into_iter().flatten().flatten();
        let dated = files.filter_map(|file| {
            let name = file.file_name().into_string().ok()?;
            let time = DateTime::strptime(ROTATED_TIME, name.strip_prefix(&before)?.strip_suffix(&behind)?).ok()?;
            Some((Offset::UTC.to_timestamp(time).ok()?, file.path()))
        });
        let mut dated: Vec<_> = dated.collect();
        dated.sort_by(|one, other| other.cmp(one));
        dated
    }

    /// Begins a new file unless `bytes` more fit into this one.
    fn make_room(&mut self, bytes: u64) -> std::io::Result<()> {
        if self.written == 0
            || self.written + bytes <= self.config.file_bytes_max
            || self.config.path.as_os_str() == "-"
        {
            return Ok(());
        }
        // Behind all others, whatever the clock says: no file is replaced, and the oldest goes first.
        let next = self.rotated().first().and_then(|(newest, _)| newest.checked_add(Duration::from_millis(1)).ok());
        let time = next.unwrap_or(Timestamp::MIN).max(Timestamp::now()).strftime(ROTATED_TIME);
        let (before, behind) = self.name_parts();
        match std::fs::rename(&self.config.path, self.config.path.with_file_name(format!("{before}{time}{behind}"))) {
            // Somebody else took it away.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            renamed => renamed?,
        }
        self.file = Box::new(append(&self.config.path)?);
        self.written = 0;
        self.forget_old();
        Ok(())
    }

    /// Removes rotated files that are too many or too old.
    fn forget_old(&self) {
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
    fn files_rotate_and_the_oldest_goes() {
        let folder = tempfile::tempdir().expect("folder");
        let path = folder.path().join("audit.log");
        let config = AuditConfig { file_bytes_max: 10, rotated_files_max: 2, ..AuditConfig::new(path.clone()) };
        let lines = Lines::start(&config).expect("log");
        for number in 0..6 {
            assert!(lines.queue.push(format!("line number {number}\n").as_bytes()));
            while !std::fs::read_to_string(&path).unwrap_or_default().contains(&number.to_string()) {
                std::thread::yield_now();
            }
        }
        drop(lines);
        let read = |name: String| std::fs::read_to_string(folder.path().join(name)).expect("a file");
        let texts: Vec<String> = names(folder.path()).into_iter().map(read).collect();
        assert_eq!(texts, ["line number 3\n", "line number 4\n", "line number 5\n"]);
    }

    fn names(folder: &Path) -> Vec<String> {
        let files = std::fs::read_dir(folder).expect("folder").flatten();
        let mut names: Vec<String> = files.filter_map(|file| file.file_name().into_string().ok()).collect();
        names.sort();
        names
    }

    #[test]
    fn large_lines_push_out_no_others() {
        let folder = tempfile::tempdir().expect("folder");
        let lines = Lines::start(&AuditConfig::new(folder.path().join("audit.log"))).expect("log");
        let large = vec![b'a'; QUEUE_BYTES_MAX / 8];
        assert!((0..40).all(|_| lines.queue.push(&large)));
    }

    #[test]
    fn a_disk_that_takes_nothing_does_not_hold_up_each_line() {
        let queue = Queue::default();
        *queue.waiting() = Waiting { lines: vec![b'a'; QUEUE_BYTES_MAX], is_stuck: true, ..Waiting::default() };
        let started = std::time::Instant::now();
        assert!(!queue.push(b"b"));
        assert!(started.elapsed() < ROOM_TIME_MAX);
        assert!(queue.take(&mut Vec::new()) && queue.push(b"b"));
        assert!(!queue.waiting().is_stuck, "the next one that finds no room waits again");
    }

    #[test]
    fn old_files_go_by_age() {
        let folder = tempfile::tempdir().expect("folder");
        let path = folder.path().join("audit.log");
        let files = ["audit-2001-02-03T04-05-06.789.log", "audit-9000-02-03T04-05-06.789.log", "audit-notes.log"];
        files.iter().for_each(|name| drop(File::create(folder.path().join(name)).expect("file")));
        let config = AuditConfig { age_max: Some(Duration::from_secs(24 * 3600)), ..AuditConfig::new(path) };
        Log::open(config).expect("log");
        assert_eq!(names(folder.path()), [files[1], files[2], "audit.log"]);
    }
}
