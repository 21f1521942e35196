//! Reads and follows one container's log.

use std::io::SeekFrom;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use coracle_files::{WatchFlags, Watcher};
use jiff::Timestamp;
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncSeekExt};
use tokio::sync::{Semaphore, mpsc, watch};

use super::line;

/// The size of the read buffer.
const CHUNK_BYTES: usize = 64 << 10;
/// Longer lines are dropped.
const LINE_BYTES_MAX: usize = 1 << 20;
/// The polling interval when inotify is unavailable, because the kernel limits the number of watches.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Further followers poll. Each takes an inotify instance, of which root and all its pods have 128 by default.
const WATCHERS_MAX: usize = 32;

static WATCHERS: Semaphore = Semaphore::const_new(WATCHERS_MAX);

/// Source: `PodLogOptions`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LogQuery {
    pub(crate) follow: bool,
    pub(crate) timestamps: bool,
    pub(crate) since: Option<Timestamp>,
    pub(crate) tail_lines: Option<u64>,
    pub(crate) limit_bytes: Option<u64>,
    /// `Some(true)` selects only stderr, and `Some(false)` only stdout.
    pub(crate) stderr: Option<bool>,
}

/// Sends a log in chunks up to its present end or, with `follow`, until `ended` returns true. `changes` signals when
/// to call `ended` again.
pub(crate) async fn stream(
    path: PathBuf,
    query: LogQuery,
    ended: impl Fn() -> bool + Send + 'static,
    mut changes: watch::Receiver<u64>,
    sender: mpsc::Sender<Bytes>,
) -> std::io::Result<()> {
    let mut file = File::open(&path).await?;
    let size = file.metadata().await?.len();
    let start = match query.tail_lines {
        Some(lines) => start_of_tail(&mut file, size, lines).await?,
        None => 0,
    };
    file.seek(SeekFrom::Start(start)).await?;
    // Lines that are written during the request would exceed `tail_lines`.
    let mut file = file.take(if query.follow { u64::MAX } else { size - start });
    let mut reader = Reader { query, sender, rest: Vec::new(), sent: 0, continues: false };
    let mut buffer = vec![0; CHUNK_BYTES];
    let permit = WATCHERS.try_acquire().ok().filter(|_| reader.query.follow);
    let mut watcher = permit.as_ref().and_then(|_| watcher(&path));
    loop {
        changes.mark_unchanged();
        // Check both before reading: after an exit or a rotation, nothing more is written to this file.
        let finished = !reader.query.follow || ended();
        let next = if reader.query.follow { next_file(&path, file.get_ref()).await } else { None };
        loop {
            let count = file.read(&mut buffer).await?;
            if count == 0 {
                break;
            }
            if !reader.take(&buffer[..count]).await {
                return Ok(());
            }
        }
        if let Some(next) = next {
            file = next.take(u64::MAX);
            watcher = permit.as_ref().and_then(|_| self::watcher(&path));
            continue;
        }
        if finished {
            return Ok(());
        }
        tokio::select! {
            () = wait_for_change(watcher.as_ref()) => {}
            // The pod's worker is gone, so fall back to polling.
            result = changes.changed() => if result.is_err() { tokio::time::sleep(POLL_INTERVAL).await },
            () = reader.sender.closed() => return Ok(()),
        }
    }
}

/// Watches for writes to the log and for its rotation.
fn watcher(path: &Path) -> Option<Watcher> {
    Watcher::new(&[(path, WatchFlags::MODIFY), (path.parent()?, WatchFlags::CREATE | WatchFlags::MOVED_TO)]).ok()
}

async fn wait_for_change(watcher: Option<&Watcher>) {
    match watcher {
        Some(watcher) => watcher.changed().await,
        None => tokio::time::sleep(POLL_INTERVAL).await,
    }
}

/// Returns the file that follows `file` if it has been rotated or removed. A slow reader may be several files behind.
async fn next_file(path: &Path, file: &File) -> Option<File> {
    let current = identity(file).await?;
    let newest = File::open(path).await.ok()?;
    if identity(&newest).await? == current {
        return None;
    }
    // List after opening the newest file, so that none in between is missed.
    let mut after = None;
    for older in super::rotated(path) {
        let Ok(older) = File::open(older).await else { continue };
        if identity(&older).await? == current {
            after = None;
        } else if after.is_none() {
            after = Some(older);
        }
    }
    Some(after.unwrap_or(newest))
}

async fn identity(file: &File) -> Option<(u64, u64)> {
    use std::os::unix::fs::MetadataExt;
    let metadata = file.metadata().await.ok()?;
    Some((metadata.dev(), metadata.ino()))
}

/// Returns the offset of the last `lines` complete lines in the first `size` bytes.
async fn start_of_tail(file: &mut File, size: u64, lines: u64) -> std::io::Result<u64> {
    if lines == 0 {
        return Ok(size);
    }
    let mut remaining = lines;
    let mut end = size;
    let mut buffer = vec![0; CHUNK_BYTES];
    while end > 0 {
        let length = end.min(CHUNK_BYTES as u64);
        let start = end - length;
        file.seek(SeekFrom::Start(start)).await?;
        let chunk = &mut buffer[..usize::try_from(length).unwrap_or(0)];
        file.read_exact(chunk).await?;
        for (index, &byte) in chunk.iter().enumerate().rev() {
            if byte != b'\n' {
                continue;
            }
            if remaining == 0 {
                return Ok(start + index as u64 + 1);
            }
            remaining -= 1;
        }
        end = start;
    }
    Ok(0)
}

struct Reader {
    query: LogQuery,
    sender: mpsc::Sender<Bytes>,
    rest: Vec<u8>,
    sent: u64,
    /// The previous entry was partial, so this one gets no timestamp.
    continues: bool,
}

impl Reader {
    /// Renders and sends the complete lines read so far. Returns whether to continue.
    async fn take(&mut self, bytes: &[u8]) -> bool {
        self.rest.extend_from_slice(bytes);
        let mut out = Vec::new();
        let mut done = 0;
        while let Some(end) = self.rest[done..].iter().position(|&byte| byte == b'\n') {
            let line = &self.rest[done..=done + end];
            render(line, &self.query, &mut self.continues, &mut out);
            done += end + 1;
        }
        self.rest.drain(..done);
        if self.rest.len() > LINE_BYTES_MAX {
            self.rest.clear();
        }
        self.send(out).await
    }

    async fn send(&mut self, mut out: Vec<u8>) -> bool {
        if let Some(limit) = self.query.limit_bytes {
            let left = usize::try_from(limit.saturating_sub(self.sent)).unwrap_or(usize::MAX);
            out.truncate(left);
        }
        self.sent += out.len() as u64;
        let full = self.query.limit_bytes.is_some_and(|limit| self.sent >= limit);
        if !out.is_empty() && self.sender.send(Bytes::from(out)).await.is_err() {
            return false;
        }
        !full
    }
}

fn render(line: &[u8], query: &LogQuery, continues: &mut bool, out: &mut Vec<u8>) {
    let Some(entry) = line::parse(line) else { return };
    if query.stderr.is_some_and(|stderr| stderr != entry.stderr) {
        return;
    }
    if let Some(since) = query.since
        && entry.time.parse::<Timestamp>().is_ok_and(|time| time < since)
    {
        return;
    }
    if query.timestamps && !*continues {
        out.extend_from_slice(entry.time.as_bytes());
        out.push(b' ');
    }
    out.extend_from_slice(entry.text);
    *continues = !entry.ends_line;
}

#[cfg(test)]
mod tests {
    use super::*;
    use expect_test::{Expect, expect};

    const LOG: &str = "2026-11-20T13:00:00.1Z stdout F one\n2026-11-20T13:00:01.1Z stderr P tw\n\
        2026-11-20T13:00:01.2Z stderr F o\n2026-11-20T13:00:02.1Z stdout F three\n";

    async fn check(query: LogQuery, expected: Expect) {
        let dir = tempfile::tempdir().expect("create directory");
        let path = dir.path().join("0.log");
        std::fs::write(&path, LOG).expect("write");
        let (sender, mut receiver) = mpsc::channel(16);
        let (_changes, changed) = watch::channel(0);
        stream(path, query, || true, changed, sender).await.expect("stream");
        let mut all = Vec::new();
        while let Some(chunk) = receiver.recv().await {
            all.extend_from_slice(&chunk);
        }
        expected.assert_eq(&String::from_utf8_lossy(&all));
    }

    #[tokio::test]
    async fn applies_log_options() {
        let query = LogQuery::default();
        check(
            query.clone(),
            expect![[r#"
            one
            two
            three
        "#]],
        )
        .await;
        check(
            LogQuery { tail_lines: Some(1), follow: true, ..query.clone() },
            expect![[r#"
            three
        "#]],
        )
        .await;
        check(LogQuery { tail_lines: Some(0), ..query.clone() }, expect![""]).await;
        check(LogQuery { limit_bytes: Some(1), ..query.clone() }, expect!["o"]).await;
        check(
            LogQuery { stderr: Some(false), timestamps: true, ..query.clone() },
            expect![[r#"
            2026-11-20T13:00:00.1Z one
            2026-11-20T13:00:02.1Z three
        "#]],
        )
        .await;
        let since = "2026-11-20T13:00:02Z".parse().ok();
        check(
            LogQuery { since, ..query },
            expect![[r#"
            three
        "#]],
        )
        .await;
    }

    #[tokio::test]
    async fn a_tail_has_its_number_of_lines_while_the_log_grows() {
        let dir = tempfile::tempdir().expect("create directory");
        let path = dir.path().join("0.log");
        let line = "2026-11-20T13:00:00.1Z stdout F x\n";
        // More than fits the channel, so that the reader waits before it reaches the end.
        let lines = 4 * CHUNK_BYTES / line.len();
        let (written, unwritten) = line.split_at(10);
        std::fs::write(&path, line.repeat(lines + 5) + written).expect("write");
        let (sender, mut receiver) = mpsc::channel(1);
        let (_changes, changed) = watch::channel(0);
        let query = LogQuery { tail_lines: Some(lines as u64), ..LogQuery::default() };
        let reading = tokio::spawn(stream(path.clone(), query, || false, changed, sender));
        let mut received = receiver.recv().await.expect("a chunk").len();
        let mut log = std::fs::File::options().append(true).open(&path).expect("open");
        std::io::Write::write_all(&mut log, [unwritten, line].concat().as_bytes()).expect("write");
        while let Some(chunk) = receiver.recv().await {
            received += chunk.len();
        }
        reading.await.expect("join").expect("read");
        assert_eq!(received, lines * "x\n".len());
    }

    /// Lines arrive as they are written, across rotations, and the stream ends with the container.
    #[tokio::test]
    async fn follows_a_log_across_rotations() {
        let dir = tempfile::tempdir().expect("create directory");
        let path = dir.path().join("0.log");
        std::fs::write(&path, LOG).expect("write");
        let (sender, mut receiver) = mpsc::channel(16);
        let (changes, changed) = watch::channel(0);
        let finished = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
        let ended = {
            let finished = finished.clone();
            move || finished.load(std::sync::atomic::Ordering::SeqCst)
        };
        let query = LogQuery { follow: true, tail_lines: Some(1), ..LogQuery::default() };
        let following = tokio::spawn(stream(path.clone(), query, ended, changed, sender));
        let mut next = async || String::from_utf8(receiver.recv().await.expect("a chunk").to_vec()).expect("text");
        assert_eq!(next().await, "three\n");
        let line = |text: &str| format!("2026-11-20T13:00:03.1Z stdout F {text}\n");
        std::fs::write(&path, format!("{LOG}{}", line("four"))).expect("write");
        assert_eq!(next().await, "four\n");
        std::fs::rename(&path, dir.path().join("0.log.1")).expect("rename");
        std::fs::write(&path, line("five")).expect("write");
        assert_eq!(next().await, "five\n");
        let writing = std::fs::File::options().append(true).open(&path).expect("open");
        std::fs::rename(&path, dir.path().join("0.log.2")).expect("rename");
        std::io::Write::write_all(&mut &writing, line("six").as_bytes()).expect("write");
        std::fs::write(dir.path().join("0.log.3"), line("seven")).expect("write");
        std::fs::write(&path, line("eight")).expect("write");
        let mut rest = String::new();
        while !rest.ends_with("eight\n") {
            rest.push_str(&next().await);
        }
        assert_eq!(rest, "six\nseven\neight\n", "expected the rest of the old file and every rotated file");
        finished.store(true, std::sync::atomic::Ordering::SeqCst);
        changes.send_modify(|count| *count += 1);
        following.await.expect("join").expect("followed");
        assert_eq!(receiver.recv().await, None);
    }
}
