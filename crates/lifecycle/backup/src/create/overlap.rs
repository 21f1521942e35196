//! Lets one thread write what another is still producing.

use std::io::{self, BufRead, Cursor, Read, Write};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use anyhow::Result;
use tokio::runtime::Handle;

const BLOCK_BYTES: usize = 1 << 20;
const BLOCKS_MAX: usize = 8;

/// Runs `consume` on a thread, where it reads what `produce` writes. Returns the error of the one that failed first.
pub(super) fn overlap<T>(
    produce: impl FnOnce(&mut dyn Write) -> Result<T>,
    consume: impl FnOnce(&mut (dyn BufRead + Send)) -> Result<()> + Send,
) -> Result<T> {
    let (sender, receiver) = sync_channel(BLOCKS_MAX);
    let runtime = Handle::try_current().ok();
    std::thread::scope(|scope| {
        let consumer = scope.spawn(move || {
            let _context = runtime.as_ref().map(Handle::enter);
            consume(&mut Blocks { receiver, block: Cursor::default() })
        });

        let mut queue = Queue { sender, block: Vec::new(), is_closed: false };
        let produced = produce(&mut queue).and_then(|value| Ok(queue.flush().map(|()| value)?));
        drop(queue.sender);

        let consumed = consumer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        if produced.is_ok() || queue.is_closed { consumed.and(produced) } else { produced }
    })
}

/// Like `io::copy`, with one write for each block.
pub(super) fn copy_blocks(blocks: &mut dyn BufRead, out: &mut dyn Write) -> io::Result<()> {
    while let block @ [_, ..] = blocks.fill_buf()? {
        let count = out.write_all(block).map(|()| block.len())?;
        blocks.consume(count);
    }
    Ok(())
}

struct Queue {
    sender: SyncSender<Vec<u8>>,
    block: Vec<u8>,
    is_closed: bool,
}

impl Write for Queue {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.block.len() == BLOCK_BYTES {
            self.flush()?;
        }
        self.block.write(&bytes[..bytes.len().min(BLOCK_BYTES - self.block.len())])
    }

    fn flush(&mut self) -> io::Result<()> {
        let block = std::mem::replace(&mut self.block, Vec::with_capacity(BLOCK_BYTES));
        self.is_closed = self.sender.send(block).is_err();
        if self.is_closed { Err(io::ErrorKind::BrokenPipe.into()) } else { Ok(()) }
    }
}

struct Blocks {
    receiver: Receiver<Vec<u8>>,
    block: Cursor<Vec<u8>>,
}

impl BufRead for Blocks {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.block.fill_buf()?.is_empty()
            && let Ok(block) = self.receiver.recv()
        {
            self.block = Cursor::new(block);
        }
        self.block.fill_buf()
    }

    fn consume(&mut self, count: usize) {
        self.block.consume(count);
    }
}

impl Read for Blocks {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?;
        self.block.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    #[test]
    fn all_bytes_arrive_or_the_first_failure_is_reported() -> Result<()> {
        let content = b"seven b".repeat(2 * BLOCK_BYTES);
        let mut copy = Vec::new();
        overlap(|out| Ok(out.write_all(&content)?), |blocks| Ok(copy_blocks(blocks, &mut copy)?))?;
        assert!(copy == content);

        for length in [1, content.len()] {
            let result = overlap(|out| Ok(out.write_all(&content[..length])?), |_| bail!("disk"));
            assert_eq!(result.expect_err("full").to_string(), "disk");
        }
        let result = overlap::<()>(|_| bail!("node"), |blocks| Ok(blocks.read_exact(&mut [0])?));
        assert_eq!(result.expect_err("lost").to_string(), "node");
        Ok(())
    }
}
