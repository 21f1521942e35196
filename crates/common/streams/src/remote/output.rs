//! Copies a command's output to its client, and decides when that output has ended.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{BoxRead, BoxWrite};

const CHUNK_BYTES: usize = 32 << 10;
/// How long to wait, in all, for output after the command has exited.
const LATE_WAIT_MAX: Duration = Duration::from_secs(10);
/// How much output is copied after the command has exited. The buffers between a runtime and the kubelet hold less.
const LATE_BYTES_MAX: usize = 16 << 20;
/// How much output is discarded after the client disconnects. The command may still be processing its input.
const DISCARDED_BYTES_MAX: usize = 1 << 20;

/// Copies one output of a command, and then closes both streams. Cancel `exited` when the command has exited.
///
/// A background process may hold the output open forever, so reading is limited after the exit. Writing is not limited,
/// so that a slow client gets all that the command has written.
#[coracle_tasks::boxed]
pub async fn copy_output(from: Option<BoxRead>, to: Option<BoxWrite>, exited: CancellationToken) {
    let Some(from) = from else { return };
    let mut source = Source { from, exited, wait_left: LATE_WAIT_MAX, bytes_left: LATE_BYTES_MAX };
    let mut to = to;
    let mut discarded = 0;
    let mut buffer = vec![0; CHUNK_BYTES];

    while let Some(count @ 1..) = source.read(&mut buffer).await {
        if let Some(sink) = &mut to
            && sink.write_all(&buffer[..count]).await.is_ok()
        {
            continue;
        }

        // Keep reading output that has no destination, so that the command does not block.
        to = None;
        discarded += count;
        if discarded > DISCARDED_BYTES_MAX {
            break;
        }
    }

    if let Some(mut sink) = to {
        let _ = sink.shutdown().await;
    }
}

/// An output of the command, and what is left of its limits.
struct Source {
    from: BoxRead,
    exited: CancellationToken,
    wait_left: Duration,
    bytes_left: usize,
}

impl Source {
    /// Returns `None` after an error or at a limit.
    async fn read(&mut self, buffer: &mut [u8]) -> Option<usize> {
        if let Some(read) = self.exited.run_until_cancelled(self.from.read(buffer)).await {
            return read.ok();
        }

        let begin = Instant::now();
        let count = tokio::time::timeout(self.wait_left, self.from.read(buffer)).await.ok()?.ok()?;
        self.wait_left = self.wait_left.saturating_sub(begin.elapsed());
        self.bytes_left = self.bytes_left.checked_sub(count)?;
        Some(count)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{duplex, repeat};

    use super::*;

    /// Returns how many bytes reach a client that begins to read long after the command has exited.
    async fn received_late(output: BoxRead) -> u64 {
        let (sink, mut client) = duplex(CHUNK_BYTES);
        let exited = CancellationToken::new();
        exited.cancel();
        tokio::spawn(copy_output(Some(output), Some(Box::pin(sink)), exited));

        tokio::time::sleep(10 * LATE_WAIT_MAX).await;
        tokio::io::copy(&mut client, &mut tokio::io::sink()).await.expect("read")
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_gets_all_output() {
        assert_eq!(received_late(Box::pin(repeat(0).take(100_000))).await, 100_000);
    }

    #[tokio::test(start_paused = true)]
    async fn a_background_process_does_not_keep_the_stream_open() {
        let (silent, _held) = duplex(1);
        assert_eq!(received_late(Box::pin(silent)).await, 0);
        assert_eq!(received_late(Box::pin(repeat(0))).await, LATE_BYTES_MAX as u64);
    }

    #[tokio::test]
    async fn stops_discarding_output_after_the_client_disconnects() {
        let (sink, _) = duplex(1);
        let (output, mut command) = duplex(CHUNK_BYTES);
        tokio::spawn(copy_output(Some(Box::pin(output)), Some(Box::pin(sink)), CancellationToken::new()));

        let bytes = vec![0; DISCARDED_BYTES_MAX];
        command.write_all(&bytes).await.expect("discarded");
        command.write_all(&bytes).await.expect_err("closed");
    }
}
