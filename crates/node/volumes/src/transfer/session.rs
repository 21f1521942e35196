//! The node's end of a session: the chunks that wait between a job and the requests of its client.

use std::collections::VecDeque;
use std::io::{self, Cursor, ErrorKind, Read, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use coracle_tasks::locked;

use super::message::{CHUNK_BYTES, Response};
use crate::VolumeId;

/// A client that sends no request for this long is gone.
const IDLE_TIME_MAX: Duration = Duration::from_secs(120);
/// How long a job waits for its client while pods are frozen.
const URGENT_TIME_MAX: Duration = Duration::from_secs(60);
/// How long a request waits for the job.
const POLL_TIME_MAX: Duration = Duration::from_secs(5);
/// The chunk that the client has not confirmed yet, and the next.
const OUTPUT_CHUNKS_MAX: usize = 2;

#[derive(Default)]
pub(super) struct Session {
    /// Those whose removal ends its job.
    pub volumes: Vec<VolumeId>,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    input: Option<Cursor<Vec<u8>>>,
    next_input: u64,
    output: VecDeque<Arc<Vec<u8>>>,
    first_output: u64,
    /// Set when the job has ended.
    outcome: Option<Response>,
    progress: u64,
    last_request: Option<Instant>,
    is_urgent: bool,
    is_closed: bool,
}

impl State {
    fn check(&mut self) -> io::Result<()> {
        self.is_closed |= self.last_request.is_some_and(|at| at.elapsed() > IDLE_TIME_MAX);
        match self.is_closed {
            true => Err(io::Error::new(ErrorKind::BrokenPipe, "the client is gone or does not read")),
            false => Ok(()),
        }
    }
}

impl Session {
    pub fn new(volumes: Vec<VolumeId>) -> Self {
        Self { volumes, ..Self::default() }
    }

    pub fn keep_alive(&self) {
        locked(&self.state).last_request = Some(Instant::now());
    }

    pub fn close(&self) {
        self.change(|state| state.is_closed = true);
    }

    /// Responds to a request for a chunk of the output.
    pub fn read(&self, number: u64) -> (Response, Arc<Vec<u8>>) {
        self.change(|state| {
            if number == state.first_output + 1 && state.output.pop_front().is_some() {
                state.first_output = number;
            }
        });

        let state = self.poll(|state| !state.output.is_empty() || state.outcome.is_some());
        match state.output.front() {
            _ if number != state.first_output => (out_of_order(), Arc::default()),
            Some(chunk) => (Response::Done, chunk.clone()),
            None => (state.outcome.clone().unwrap_or(Response::Busy(state.progress)), Arc::default()),
        }
    }

    /// Responds to a request that carries a chunk of the input.
    pub fn write(&self, number: u64, chunk: Cursor<Vec<u8>>) -> Response {
        let mut state = self.poll(|state| state.input.is_none() || state.outcome.is_some());
        if number < state.next_input {
            return Response::Done;
        }
        if number > state.next_input {
            return out_of_order();
        }
        if state.input.is_some() || state.outcome.is_some() {
            return state.outcome.clone().unwrap_or(Response::Busy(state.progress));
        }

        state.input = Some(chunk);
        state.next_input += 1;
        self.changed.notify_all();
        Response::Done
    }

    /// Records that the job is at work. Fails once the client is gone.
    pub fn progress(&self) -> io::Result<()> {
        let mut state = locked(&self.state);
        state.progress += 1;
        state.check()
    }

    /// While this is set, a client that is alive but does not read is given up too.
    pub fn set_urgent(&self, is_urgent: bool) {
        locked(&self.state).is_urgent = is_urgent;
    }

    /// Records how the job has ended, and returns when the client no longer needs the session.
    pub fn finish(&self, result: &io::Result<()>) {
        self.change(|state| state.outcome = Some(result.as_ref().map_or_else(Response::of_error, |()| Response::Done)));
        drop(self.wait_for_client(|_| false));
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut locked(&self.state));
        self.changed.notify_all();
    }

    fn poll(&self, is_ready: impl Fn(&State) -> bool) -> MutexGuard<'_, State> {
        self.poll_for(POLL_TIME_MAX, is_ready)
    }

    fn poll_for(&self, time_max: Duration, is_ready: impl Fn(&State) -> bool) -> MutexGuard<'_, State> {
        let must_wait = |state: &mut State| !state.is_closed && !is_ready(state);
        let waited = self.changed.wait_timeout_while(locked(&self.state), time_max, must_wait);
        waited.unwrap_or_else(PoisonError::into_inner).0
    }

    fn wait_for_client(&self, is_ready: fn(&State) -> bool) -> io::Result<MutexGuard<'_, State>> {
        let began = Instant::now();
        loop {
            let mut state = self.poll(is_ready);
            state.is_closed |= state.is_urgent && began.elapsed() > URGENT_TIME_MAX;
            state.check()?;
            if is_ready(&state) {
                return Ok(state);
            }
        }
    }
}

fn out_of_order() -> Response {
    Response::Failed("the chunks of the transfer are out of order".to_owned())
}

/// The input and output of a job.
pub(super) struct JobStream<'a> {
    session: &'a Session,
    input: Cursor<Vec<u8>>,
    output: Vec<u8>,
}

impl<'a> JobStream<'a> {
    pub fn new(session: &'a Session) -> Self {
        Self { session, input: Cursor::default(), output: Vec::new() }
    }

    /// Returns whether the client has written something within `time_max`.
    pub fn has_input_within(&self, time_max: Duration) -> bool {
        let is_ready = |state: &State| state.input.is_some();
        self.input.position() < self.input.get_ref().len() as u64
            || is_ready(&self.session.poll_for(time_max, is_ready))
    }
}

impl Read for JobStream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.input.position() == self.input.get_ref().len() as u64 {
            let chunk = self.session.wait_for_client(|state| state.input.is_some())?.input.take();
            self.input = chunk.unwrap_or_default();
            self.session.changed.notify_all();
        }
        self.session.progress()?;
        self.input.read(buffer)
    }
}

impl Write for JobStream<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.output.len() == CHUNK_BYTES {
            self.flush()?;
            self.output.reserve_exact(CHUNK_BYTES);
        }
        self.output.write(&bytes[..bytes.len().min(CHUNK_BYTES - self.output.len())])
    }

    fn flush(&mut self) -> io::Result<()> {
        if !self.output.is_empty() {
            let mut state = self.session.wait_for_client(|state| state.output.len() < OUTPUT_CHUNKS_MAX)?;
            state.output.push_back(Arc::new(std::mem::take(&mut self.output)));
            self.session.changed.notify_all();
        }
        Ok(())
    }
}
