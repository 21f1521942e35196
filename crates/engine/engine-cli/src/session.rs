//! Connects this process's streams, terminal and signals to a process in a container.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read as _, Write};
use std::os::fd::{AsFd as _, OwnedFd};
use std::process::ExitCode;
use std::sync::mpsc::{self, Sender};
use std::thread;

use anyhow::{Result, ensure};
use clap::Args;
use coracle_engine::{DetachKeys, Streams};
use coracle_tasks::spawn_thread;
use nix::sys::signal::SigSet;
pub(crate) use nix::sys::signal::Signal;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::termios::{self, OptionalActions, Termios};

const BUFFER_BYTES: usize = 32 << 10;
/// How much is read after an exec has exited. It exceeds the capacity of a pipe, and ends the output of background processes.
const DRAINED_BYTES_MAX: usize = 2 << 20;
const HANDLED_SIGNALS: [Signal; 7] = [
    Signal::SIGHUP,
    Signal::SIGINT,
    Signal::SIGQUIT,
    Signal::SIGTERM,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
    Signal::SIGWINCH,
];

#[derive(Debug, Args)]
pub(crate) struct DetachFlags {
    /// Keys that detach from a terminal: single characters and ctrl-KEY, separated by commas.
    #[arg(long, value_name = "KEYS", default_value = DetachKeys::DEFAULT, value_parser = DetachKeys::parse)]
    detach_keys: DetachKeys,
}

enum Event {
    Signal(Signal),
    Exited(Result<i32>),
    Detached,
    OutputFailed(&'static str, io::Error),
}

/// Restores the terminal's mode when dropped.
struct RawMode(Termios);

impl RawMode {
    fn enter() -> Result<Self> {
        let saved = termios::tcgetattr(io::stdin())?;
        let mut raw = saved.clone();
        raw.make_raw();
        termios::tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        Ok(Self(saved))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // The terminal may have been closed.
        termios::tcsetattr(io::stdin(), OptionalActions::Now, &self.0).ok();
    }
}

/// Fails if input for a container's terminal would not come from a terminal.
pub(crate) fn check_terminal(is_needed: bool) -> Result<()> {
    ensure!(!is_needed || io::stdin().is_terminal(), "the input device is not a TTY: leave out -t to pipe input");
    Ok(())
}

/// Returns the width and height of this process's terminal.
pub(crate) fn terminal_size() -> Option<(u16, u16)> {
    let size = termios::tcgetwinsize(io::stdout()).or_else(|_| termios::tcgetwinsize(io::stdin())).ok()?;
    Some((size.ws_col, size.ws_row))
}

/// An attachment that has not begun. Signals are held back from its creation, so that none is lost while the process starts.
pub(crate) struct Session {
    /// Set if the user types into the container's terminal.
    detach_keys: Option<DetachKeys>,
    signals: SigSet,
}

impl Session {
    pub fn new(tty: bool, has_stdin: bool, flags: &DetachFlags) -> Result<Self> {
        check_terminal(tty && has_stdin)?;
        let signals = SigSet::from_iter(HANDLED_SIGNALS);
        signals.thread_block()?;
        Ok(Self { detach_keys: (tty && has_stdin).then(|| flags.detach_keys.clone()), signals })
    }

    /// Copies the streams until `wait` returns or the user detaches. `handle_signal` returns `false` to exit. With
    /// `outlives_process`, the outputs may stay open after the exit.
    pub fn relay(
        self,
        streams: Streams,
        outlives_process: bool,
        wait: impl FnOnce() -> Result<i32> + Send + 'static,
        mut handle_signal: impl FnMut(Signal) -> bool,
    ) -> Result<ExitCode> {
        let _raw_mode = self.detach_keys.as_ref().map(|_| RawMode::enter()).transpose()?;
        let (sender, events) = mpsc::channel();
        let (exited, exit_notifier) = io::pipe()?;
        let mut outputs = Vec::new();
        let own = [io::stdout().as_fd().try_clone_to_owned()?, io::stderr().as_fd().try_clone_to_owned()?];
        for ((name, from), to) in [("stdout", streams.stdout), ("stderr", streams.stderr)].into_iter().zip(own) {
            let Some(from) = from else { continue };
            let exited = outlives_process.then(|| exited.try_clone()).transpose()?;
            let copy =
                move || copy_output(&from, to.into(), exited).err().map(|error| Event::OutputFailed(name, error));
            outputs.push(spawn(&sender, copy)?);
        }
        if let Some(to) = streams.stdin {
            let keys = self.detach_keys.unwrap_or_default();
            spawn(&sender, move || copy_input(to.into(), keys).then_some(Event::Detached))?;
        }
        spawn(&sender, move || Some(Event::Exited(wait())))?;
        let signals = self.signals;
        spawn_thread("signals", move || {
            while signals.wait().is_ok_and(|signal| sender.send(Event::Signal(signal)).is_ok()) {}
        })?;
        loop {
            match events.recv()? {
                Event::Signal(signal) if handle_signal(signal) => {}
                Event::Signal(signal) => return Ok(crate::exit_code(128 + signal as i32)),
                Event::Detached => return Ok(ExitCode::SUCCESS),
                Event::OutputFailed(name, error) => return output_failed(name, error),
                Event::Exited(code) => {
                    drop(exit_notifier);
                    // A stalled reader of the remaining output must not make this process immune to signals.
                    signals.thread_unblock()?;
                    outputs.into_iter().for_each(|output| drop(output.join()));
                    return match events.try_iter().find(|event| matches!(event, Event::OutputFailed(..))) {
                        Some(Event::OutputFailed(name, error)) => output_failed(name, error),
                        _ => code.map(crate::exit_code),
                    };
                }
            }
        }
    }
}

/// A closed pipe is reported, because the process in the container keeps running.
fn output_failed(stream: &str, error: io::Error) -> Result<ExitCode> {
    if error.kind() != io::ErrorKind::BrokenPipe {
        return Err(error.into());
    }
    crate::report(&anyhow::anyhow!("write /dev/{stream}: broken pipe"));
    Ok(ExitCode::FAILURE)
}

fn spawn(
    sender: &Sender<Event>,
    work: impl FnOnce() -> Option<Event> + Send + 'static,
) -> io::Result<thread::JoinHandle<()>> {
    let sender = sender.clone();
    spawn_thread("session", move || drop(work().map(|event| sender.send(event))))
}

/// Copies until end of file, or until `exited` is closed and nothing more is pending.
fn copy_output(from: &OwnedFd, mut to: File, exited: Option<io::PipeReader>) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut drained = 0;
    while drained < DRAINED_BYTES_MAX {
        // The exit is polled first, so that output written before it is seen in the same call.
        let sources = exited.iter().map(|exited| exited.as_fd()).chain([from.as_fd()]);
        let mut polled: Vec<_> = sources.map(|source| PollFd::from_borrowed_fd(source, PollFlags::IN)).collect();
        rustix::io::retry_on_intr(|| poll(&mut polled, None))?;
        if polled.pop().is_some_and(|output| output.revents().is_empty()) {
            break;
        }
        let count = match rustix::io::read(from, buffer.as_mut_slice()) {
            // A terminal whose other end is closed gives EIO.
            Ok(0) | Err(Errno::IO) => break,
            other => other?,
        };
        to.write_all(&buffer[..count])?;
        drained += if polled.iter().any(|exit| !exit.revents().is_empty()) { count } else { 0 };
    }
    Ok(())
}

/// Copies until either end is closed. Returns whether the user has typed the detach keys.
fn copy_input(mut to: File, mut keys: DetachKeys) -> bool {
    let mut buffer = vec![0; BUFFER_BYTES];
    while let Ok(count @ 1..) = io::stdin().read(&mut buffer) {
        let (forwarded, is_detached) = keys.filter(&buffer[..count]);
        if to.write_all(&forwarded).is_err() || is_detached {
            return is_detached;
        }
    }
    false
}
