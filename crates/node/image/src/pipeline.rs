//! Reads a stream on one thread and hashes it on another, ahead of its consumer. Decompressing a layer, hashing it and
//! writing its files each take a large share of the time, so they get a core each.

use std::io::{self, BufRead, ErrorKind, Read};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::thread::{Builder, scope};

use coracle_host::Context;

use crate::archive::unreadable;
use crate::compression::BUFFER_BYTES;
use crate::digest::Hasher;
use crate::{Digest, Result};

/// How many buffers may wait between two threads.
const QUEUE_BUFFERS_MAX: usize = 4;

/// The end of the pipeline.
pub(crate) struct Output {
    filled: Receiver<io::Result<Vec<u8>>>,
    /// Returns buffers for reuse. The queues bound their number.
    used: Sender<Vec<u8>>,
    buffer: Vec<u8>,
    position: usize,
}

/// Passes `stream` to `consume`. Returns its result and the digest of the whole stream, including what it left unread.
pub(crate) fn hashed<T>(
    stream: impl Read + Send,
    mut hasher: Hasher,
    consume: impl FnOnce(&mut Output) -> Result<T>,
) -> Result<(T, Digest)> {
    scope(|scope| {
        let (to_hash, unhashed) = sync_channel(QUEUE_BUFFERS_MAX);
        let (to_consume, filled) = sync_channel(QUEUE_BUFFERS_MAX);
        let (used, reusable) = channel();
        let hash = move || {
            for buffer in unhashed {
                if let io::Result::<Vec<u8>>::Ok(buffer) = &buffer {
                    hasher.update(buffer);
                }
                if to_consume.send(buffer).is_err() {
                    break;
                }
            }
            hasher.finish()
        };
        let thread = |name: &str| Builder::new().name(name.to_owned());
        let action = || "start a thread".to_owned();
        let hashing = thread("layer hash").spawn_scoped(scope, hash).context(action)?;
        thread("layer read").spawn_scoped(scope, move || fill(stream, &reusable, &to_hash)).context(action)?;
        // Dropping this ends both threads.
        let mut output = Output { filled, used, buffer: Vec::new(), position: 0 };
        let result = consume(&mut output)?;
        io::copy(&mut output, &mut io::sink()).map_err(unreadable)?;
        Ok((result, hashing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))))
    })
}

/// Sends the stream in buffers that are not empty, and then its error if it has one.
fn fill(mut stream: impl Read, reusable: &Receiver<Vec<u8>>, to: &SyncSender<io::Result<Vec<u8>>>) {
    loop {
        let mut buffer = reusable.try_recv().unwrap_or_default();
        buffer.resize(BUFFER_BYTES, 0);
        let mut length = 0;
        let mut end = None;
        while length < BUFFER_BYTES && end.is_none() {
            match stream.read(&mut buffer[length..]) {
                Ok(0) => end = Some(Ok(())),
                Ok(count) => length += count,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => end = Some(Err(error)),
            }
        }
        buffer.truncate(length);
        if length > 0 && to.send(Ok(buffer)).is_err() {
            return;
        }
        if let Some(end) = end {
            if let Err(error) = end {
                to.send(Err(error)).ok();
            }
            return;
        }
    }
}

impl BufRead for Output {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.position == self.buffer.len()
            && let Ok(next) = self.filled.recv()
        {
            self.used.send(std::mem::replace(&mut self.buffer, next?)).ok();
            self.position = 0;
        }
        Ok(&self.buffer[self.position..])
    }

    fn consume(&mut self, count: usize) {
        self.position += count;
    }
}

impl Read for Output {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(into)?;
        self.consume(count);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Error;

    #[test]
    fn hashes_what_is_left_unread_and_ends_when_either_side_fails() {
        let content: Vec<u8> = (0..20 * BUFFER_BYTES + 7).map(|index| (index % 251) as u8).collect();
        let start = |output: &mut Output| {
            let mut start = vec![0; BUFFER_BYTES + 1];
            output.read_exact(&mut start).map_err(unreadable).map(|()| start)
        };
        let (read, digest) = hashed(content.as_slice(), Hasher::default(), start).unwrap();
        assert!(content.starts_with(&read) && digest == Digest::of(&content));

        let refused = Error::Corrupt("refused".into());
        assert_eq!(hashed(io::repeat(0), Hasher::default(), |_| Err::<(), _>(refused.clone())), Err(refused));
        let directory = std::fs::File::open("/").unwrap();
        assert!(matches!(hashed(content.as_slice().chain(directory), Hasher::default(), start), Err(Error::Host(_))));
    }
}
