//! Copies the streams of a process to and from a hijacked connection.

use std::io::{self, Write};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};

use coracle_engine::{DetachKeys, Streams};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{Errno, retry_on_intr};

use crate::error::Result;
use crate::http::Hijacked;

const BUFFER_BYTES: usize = 32 << 10;
/// How much is read after an exec has exited. It exceeds the capacity of a pipe, and ends the output of background processes.
const DRAINED_BYTES_MAX: usize = 2 << 20;

/// Writes output of a process. A multiplexed stream has a header before each piece. Source: Docker's `stdcopy`.
pub(crate) fn write_output(to: &mut dyn Write, is_multiplexed: bool, is_stderr: bool, bytes: &[u8]) -> io::Result<()> {
    if !is_multiplexed {
        return to.write_all(bytes);
    }
    to.write_all(&[&frame_header(is_stderr, bytes.len())?, bytes].concat())
}

/// Returns what precedes `length` bytes of output in a multiplexed stream.
pub(crate) fn frame_header(is_stderr: bool, length: usize) -> io::Result<[u8; 8]> {
    let [a, b, c, d] = u32::try_from(length).map_err(io::Error::other)?.to_be_bytes();
    Ok([1 + u8::from(is_stderr), 0, 0, 0, a, b, c, d])
}

/// Why a relay has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// All output is sent.
    Finished,
    /// The user has typed the detach keys.
    Detached,
    Disconnected,
}

pub(crate) struct Relay<'a> {
    pub connection: &'a mut Hijacked,
    /// Each is closed when it has ended.
    pub streams: &'a mut Streams,
    pub is_multiplexed: bool,
    pub keys: DetachKeys,
    /// Becomes readable when the process exits. Without it, the relay ends with the streams.
    pub exited: Option<BorrowedFd<'a>>,
}

impl Relay<'_> {
    pub fn run(mut self) -> Result<End> {
        for stream in self.streams.descriptors() {
            rustix::io::ioctl_fionbio(stream, true)?;
        }
        let has_output = self.streams.stdout.is_some() || self.streams.stderr.is_some();
        let (mut input, mut is_detached) = self.keys.filter(&std::mem::take(&mut self.connection.early_input));
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut drained = 0;
        let mut has_input_ended = false;
        while !is_detached {
            if has_input_ended && input.is_empty() {
                self.streams.stdin = None;
            }
            let [stdin, stdout, stderr] = self.streams.selected();
            if self.exited.is_none() && !stdout && !stderr && (has_output || !stdin) {
                return Ok(End::Finished);
            }
            let [exited, client, stdin, stdout, stderr] = self.poll(!has_input_ended && input.is_empty(), &input)?;
            if client.intersects(PollFlags::IN) {
                match rustix::io::read(&self.connection.client, buffer.as_mut_slice()) {
                    Ok(count @ 1..) => (input, is_detached) = self.keys.filter(&buffer[..count]),
                    Err(Errno::AGAIN) => {}
                    _ => has_input_ended = true,
                }
            } else if !client.is_empty() {
                return Ok(End::Disconnected);
            }
            self.write_input(&mut input, stdin);
            for (is_stderr, _) in [(false, stdout), (true, stderr)].iter().filter(|(_, events)| !events.is_empty()) {
                let Ok(count) = self.copy_output(*is_stderr, &mut buffer) else { return Ok(End::Disconnected) };
                drained += if exited.is_empty() { 0 } else { count };
            }
            if !exited.is_empty() && ((stdout | stderr).is_empty() || drained > DRAINED_BYTES_MAX) {
                return Ok(End::Finished);
            }
        }
        Ok(End::Detached)
    }

    /// The exit is polled first, so that output written before it is seen in the same call.
    fn poll(&self, wants_input: bool, input: &[u8]) -> Result<[PollFlags; 5]> {
        let only_if = |condition, flags| if condition { flags } else { PollFlags::empty() };
        let Streams { stdin, stdout, stderr } = &*self.streams;
        let sources = [
            (self.exited, PollFlags::IN),
            (Some(self.connection.client.as_fd()), only_if(wants_input, PollFlags::IN)),
            (stdin.as_ref().map(OwnedFd::as_fd), only_if(!input.is_empty(), PollFlags::OUT)),
            (stdout.as_ref().map(OwnedFd::as_fd), PollFlags::IN),
            (stderr.as_ref().map(OwnedFd::as_fd), PollFlags::IN),
        ];
        let present = sources.iter().filter_map(|(source, flags)| Some(PollFd::from_borrowed_fd((*source)?, *flags)));
        let mut polled: Vec<_> = present.collect();
        retry_on_intr(|| poll(&mut polled, None))?;
        let mut events = polled.iter().map(PollFd::revents);
        Ok(sources.map(|(source, _)| source.and_then(|_| events.next()).unwrap_or(PollFlags::empty())))
    }

    /// Input for a process that takes none is dropped.
    fn write_input(&mut self, input: &mut Vec<u8>, events: PollFlags) {
        if events.intersects(PollFlags::ERR | PollFlags::HUP) {
            self.streams.stdin = None;
        }
        match self.streams.stdin.as_ref().filter(|_| !input.is_empty()).map(|stdin| rustix::io::write(stdin, input)) {
            Some(Ok(count)) => drop(input.drain(..count)),
            Some(Err(Errno::AGAIN)) => {}
            _ => input.clear(),
        }
    }

    /// Returns the number of bytes. Fails if the client is gone.
    fn copy_output(&mut self, is_stderr: bool, buffer: &mut [u8]) -> io::Result<usize> {
        let stream = if is_stderr { &mut self.streams.stderr } else { &mut self.streams.stdout };
        let count = read_output(stream, buffer);
        if count > 0 {
            write_output(self.connection, self.is_multiplexed, is_stderr, &buffer[..count])?;
        }
        Ok(count)
    }
}

/// Drops the output of a process without a client, until `exited` is readable.
pub(crate) fn discard_output(streams: &mut Streams, exited: BorrowedFd<'_>) -> Result<()> {
    streams.stdin = None;
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let sources = [exited].into_iter().chain(streams.descriptors());
        let mut polled: Vec<_> = sources.map(|source| PollFd::from_borrowed_fd(source, PollFlags::IN)).collect();
        retry_on_intr(|| poll(&mut polled, None))?;
        if !polled[0].revents().is_empty() {
            return Ok(());
        }
        read_output(&mut streams.stdout, &mut buffer);
        read_output(&mut streams.stderr, &mut buffer);
    }
}

/// Reads from a non-blocking stream, and closes it at its end.
fn read_output(stream: &mut Option<OwnedFd>, buffer: &mut [u8]) -> usize {
    match stream.as_ref().map(|stream| rustix::io::read(stream, buffer)) {
        Some(Ok(count @ 1..)) => return count,
        Some(Err(Errno::AGAIN)) => {}
        // A terminal whose other end is closed gives EIO.
        _ => *stream = None,
    }
    0
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Read as _;
    use std::os::unix::net::UnixStream;

    use super::*;

    /// Runs a relay against `peer`, which gets the client's socket and the process's ends of stdin, stdout and stderr.
    /// What it returns stays open until the relay has ended.
    fn relay<T: Send>(keys: &str, peer: impl FnOnce(UnixStream, [File; 3]) -> T + Send) -> End {
        let (ours, client) = UnixStream::pair().expect("sockets");
        let (mut streams, ends) = Streams::pipes([true; 3]).expect("pipes");
        let ends = [ends.stdin, ends.stdout, ends.stderr].map(|end| File::from(end.expect("a pipe")));
        std::thread::scope(|scope| {
            let _peer = scope.spawn(|| peer(client, ends));
            let connection = &mut Hijacked::for_test(ours);
            let keys = DetachKeys::parse(keys).expect("keys");
            Relay { connection, streams: &mut streams, is_multiplexed: true, keys, exited: None }.run().expect("an end")
        })
    }

    #[test]
    fn sends_output_after_the_client_has_closed_its_half() {
        let end = relay("", |mut client, [stdin, stdout, mut stderr]| {
            client.write_all(b"in").and_then(|()| client.shutdown(std::net::Shutdown::Write)).expect("input");
            assert_eq!(io::read_to_string(stdin).expect("input"), "in");
            stderr.write_all(b"err").expect("output");
            drop((stdout, stderr));
            let mut output = Vec::new();
            client.read_to_end(&mut output).expect("output");
            assert_eq!(output, b"\x02\0\0\0\0\0\0\x03err");
        });
        assert_eq!(end, End::Finished);
    }

    #[test]
    fn ends_when_the_client_vanishes_although_the_process_does_not_read() {
        let end = relay("", |mut client, ends| {
            client.write_all(&[0; 100 << 10]).expect("more input than a pipe holds");
            ends
        });
        assert_eq!(end, End::Disconnected);
    }

    #[test]
    fn detaches() {
        let end = relay("ctrl-x", |mut client, _ends| {
            client.write_all(b"\x18").expect("input");
            client.read_to_end(&mut Vec::new()).expect("the end");
        });
        assert_eq!(end, End::Detached);
    }
}
