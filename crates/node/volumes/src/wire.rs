//! What the formats are made of: little-endian numbers, byte strings with a length, and streams of chunks.

use std::io::{self, BufWriter, ErrorKind, Read, Write};

/// The size of buffers, and so of most chunks.
pub const BUFFER_BYTES: usize = 256 << 10;
/// In place of a chunk's length: the writer has failed, and its message follows.
pub(crate) const FAILURE: u32 = u32::MAX;
const MESSAGE_BYTES_MAX: usize = 16 << 10;

/// Returns the error for input that is not in its format.
pub fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, message.into())
}

/// Like `read_exact`, with a message that users understand.
pub fn fill(input: &mut dyn Read, buffer: &mut [u8]) -> io::Result<()> {
    input.read_exact(buffer).map_err(|error| match error.kind() {
        ErrorKind::UnexpectedEof => truncated(),
        _ => error,
    })
}

/// Returns the error for input that ends too early.
pub fn truncated() -> io::Error {
    invalid("it is truncated")
}

/// Reads a fixed number of bytes.
pub fn get<const N: usize>(input: &mut dyn Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    fill(input, &mut bytes).map(|()| bytes)
}

/// Reads a number of 32 bits.
pub fn get_u32(input: &mut dyn Read) -> io::Result<u32> {
    get(input).map(u32::from_le_bytes)
}

/// Reads a number of 64 bits.
pub fn get_u64(input: &mut dyn Read) -> io::Result<u64> {
    get(input).map(u64::from_le_bytes)
}

/// Reads a byte string. Fails if it is longer than `bytes_max`.
pub fn get_bytes(input: &mut dyn Read, bytes_max: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; get_length(input, bytes_max)?];
    fill(input, &mut bytes).map(|()| bytes)
}

/// Reads a byte string into `buffer`. Fails if it does not fit.
pub(crate) fn get_bytes_into<'a>(input: &mut dyn Read, buffer: &'a mut [u8]) -> io::Result<&'a [u8]> {
    let length = get_length(input, buffer.len())?;
    fill(input, &mut buffer[..length])?;
    Ok(&buffer[..length])
}

fn get_length(input: &mut dyn Read, bytes_max: usize) -> io::Result<usize> {
    let length = get_u32(input)? as usize;
    if length > bytes_max {
        return Err(invalid(format!("it has a field of {length} bytes, where the limit is {bytes_max}")));
    }
    Ok(length)
}

/// Writes a byte string.
pub fn put_bytes(out: &mut dyn Write, bytes: &[u8]) -> io::Result<()> {
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    out.write_all(&length.to_le_bytes())?;
    out.write_all(bytes)
}

/// Makes text from a node or a tenant safe for a terminal.
pub fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Writes what `content` writes as chunks, and then their end.
pub fn put_chunks<T, E: From<io::Error>>(
    out: &mut dyn Write,
    content: impl FnOnce(&mut dyn Write) -> Result<T, E>,
) -> Result<T, E> {
    let mut chunks = BufWriter::with_capacity(BUFFER_BYTES, ChunkWriter(&mut *out));
    let result = content(&mut chunks).and_then(|value| Ok(chunks.flush().map(|()| value)?));
    // After a failure, what is buffered is discarded.
    drop(chunks.into_parts());
    let value = result?;
    out.write_all(&0_u32.to_le_bytes())?;
    Ok(value)
}

/// Ends the chunks of a failed [`put_chunks`], so that their reader fails with `message`.
pub fn put_failure(out: &mut dyn Write, message: &str) -> io::Result<()> {
    out.write_all(&FAILURE.to_le_bytes())?;
    put_bytes(out, &message.as_bytes()[..message.len().min(MESSAGE_BYTES_MAX)])
}

/// Like [`put_chunks`], but if `content` fails for a reason of its own, the reader gets its message and the stream can
/// continue. The outer error is that of `out`.
pub fn put_chunks_or_failure<T>(
    out: &mut dyn Write,
    content: impl FnOnce(&mut dyn Write) -> io::Result<T>,
) -> io::Result<io::Result<T>> {
    let mut watched = Watched { out, has_failed: false };
    match put_chunks(&mut watched, content) {
        Ok(value) => Ok(Ok(value)),
        Err(error) if watched.has_failed => Err(error),
        Err(error) => put_failure(watched.out, &error.to_string()).map(|()| Err(error)),
    }
}

/// Writes each read of `input` as a chunk, and then their end. If `input` fails, so does the reader of the chunks.
pub(crate) fn copy_as_chunks(input: &mut dyn Read, out: &mut dyn Write) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match input.read(&mut buffer) {
            Ok(0) => return put_bytes(out, &[]),
            Ok(count) => put_bytes(out, &buffer[..count])?,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return put_failure(out, &error.to_string()).and(Err(error)),
        }
    }
}

/// Returns whether an error of [`Chunks`] is the message of [`put_failure`], after which the stream continues.
pub fn is_failure(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<Failure>())
}

/// Reads the rest of some [`Chunks`]. Returns `false` if that rest ends with a failure of their writer.
pub fn skip(chunks: &mut dyn Read) -> io::Result<bool> {
    match io::copy(chunks, &mut io::sink()) {
        Err(error) if is_failure(&error) => Ok(false),
        result => result.map(|_| true),
    }
}

#[derive(Debug)]
struct Failure(String);

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Failure {}

struct Watched<'a> {
    out: &'a mut dyn Write,
    has_failed: bool,
}

impl Write for Watched<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write_all(bytes).map(|()| bytes.len()).inspect_err(|_| self.has_failed = true)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct ChunkWriter<'a>(&'a mut dyn Write);

impl Write for ChunkWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(BUFFER_BYTES)];
        if !chunk.is_empty() {
            put_bytes(self.0, chunk)?;
        }
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads what [`put_chunks`] wrote, and nothing after it.
pub struct Chunks<R> {
    input: R,
    /// What is left of the current chunk; `None` after the last.
    left: Option<usize>,
}

impl<R: Read> Chunks<R> {
    /// Begins at the first chunk.
    pub fn new(input: R) -> Self {
        Self { input, left: Some(0) }
    }
}

impl<R: Read> Read for Chunks<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.left == Some(0) {
            self.left = match get_u32(&mut self.input)? {
                0 => None,
                FAILURE => {
                    let message = get_bytes(&mut self.input, MESSAGE_BYTES_MAX)?;
                    self.left = None;
                    return Err(io::Error::other(Failure(printable(&String::from_utf8_lossy(&message)))));
                }
                length => Some(length as usize),
            };
        }
        let Some(left) = self.left.filter(|_| !buffer.is_empty()) else { return Ok(0) };
        let wanted = left.min(buffer.len());
        let count = self.input.read(&mut buffer[..wanted])?;
        self.left = Some(left - count);
        if count == 0 { Err(truncated()) } else { Ok(count) }
    }
}

/// Fails unless `input` is at its end.
pub fn expect_end(input: &mut dyn Read) -> io::Result<()> {
    if input.read(&mut [0])? == 0 { Ok(()) } else { Err(invalid("it has data after its end")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> Result<String, String> {
        io::read_to_string(Chunks::new(bytes)).map_err(|error| error.to_string())
    }

    #[test]
    fn chunks_tell_their_end_from_a_failure_and_from_a_lost_connection() -> io::Result<()> {
        let mut whole = Vec::new();
        let mut failed = Vec::new();
        put_chunks(&mut whole, |out| out.write_all(b"text"))?;
        assert_eq!(read(&[&whole[..], b"what follows"].concat()), Ok("text".to_owned()));
        for length in 0..whole.len() {
            assert_eq!(read(&whole[..length]), Err("it is truncated".to_owned()));
        }
        put_chunks(&mut failed, |out| out.write_all(b"half").and(Err::<(), _>(invalid("")))).expect_err("fails");
        put_failure(&mut failed, "no\x1b[2Jdisk")?;
        assert_eq!(read(&failed), Err("no [2Jdisk".to_owned()));
        Ok(())
    }
}
