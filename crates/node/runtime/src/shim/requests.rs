//! Handles the runtime's requests in the shim.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use coracle_host::{Result, process, pty, unix};
use rustix::event::epoll::EventFlags;

use super::children::{Attached, Streams};
use super::events::{Shim, Source};
use super::io::Sink;
use super::{End, connect, pipe};
use crate::failure::Failure;
use crate::spec::{Call, Request, Response, RunState, ShimMessage};

/// Maximum number of clients attached to one container.
const ATTACHED_MAX: usize = 64;
/// Maximum number of concurrent execs in a pod.
const EXECS_MAX: usize = 512;

impl Shim {
    pub(super) fn requests(&mut self, connection: u64) {
        while let Some(socket) = self.connections.get(&connection) {
            match unix::receive(socket) {
                Ok(Some(message)) => self.request(connection, &message.bytes, message.descriptors),
                Err(error) if error.errno() == libc::EAGAIN => return,
                Ok(None) | Err(_) => return self.close_connection(connection),
            }
        }
    }

    fn request(&mut self, connection: u64, bytes: &[u8], files: Vec<OwnedFd>) {
        let Ok(Request { id, call }) = coracle_json::from_slice(bytes) else {
            return self.close_connection(connection);
        };
        let requester = (connection, id);
        let mut files = files.into_iter();
        let response = match call {
            Call::List => Response::States(self.states()),
            Call::Start { container, attach } => {
                let streams = take_streams(&mut files, attach);
                match self.start(&container, streams, files.next(), requester) {
                    Ok(()) => return,
                    Err(failure) => return self.refuse(requester, failure),
                }
            }
            Call::Exec { container, exec, arguments, tty, stdin, stdout, stderr, overrides } => {
                if !self.is_running(&container) {
                    Response::NotRunning(container)
                } else if self.execs.len() >= EXECS_MAX {
                    Response::Failed(format!("more than {EXECS_MAX} concurrent execs in the pod"))
                } else {
                    let streams = take_streams(&mut files, [stdin, stdout, stderr]);
                    match self.exec(&container, exec, (arguments, tty, overrides), streams, requester) {
                        Ok(()) => return,
                        Err(error) => return self.refuse(requester, error.into()),
                    }
                }
            }
            Call::Attach { container, stdin, stdout, stderr } => {
                return self.attach(&container, [stdin, stdout, stderr], requester);
            }
            Call::Connect { port } => return self.connect(port, requester),
            Call::Discard => self
                .discard_from(files.collect())
                .map_or_else(|error| Response::Failed(error.to_string()), |()| Response::Done),
            Call::Shutdown => return self.begin_shutdown(requester),
            other => self.simple(other),
        };
        self.respond((connection, id), response, &[]);
    }

    pub(super) fn respond(&mut self, (connection, id): (u64, u64), response: Response, files: &[BorrowedFd<'_>]) {
        self.send(connection, &ShimMessage::Response { id, response, cause: None }, files);
    }

    /// Responds to a start or an exec that has failed.
    pub(super) fn refuse(&mut self, (connection, id): (u64, u64), Failure { cause, message }: Failure) {
        self.send(
            connection,
            &ShimMessage::Response { id, response: Response::Failed(message), cause: Some(cause) },
            &[],
        );
    }

    /// Handles calls whose response has no payload.
    fn simple(&mut self, call: Call) -> Response {
        let result = match call {
            Call::Kill { container, signal, all } => self.kill(&container, signal, all),
            Call::KillExec { exec, signal } => match self.execs.get(&exec) {
                Some(exec) => exec.signal(signal),
                None => Ok(()),
            },
            Call::Resize { container, width, height } => {
                let found = self.containers.get(&container);
                let terminal = found.and_then(|container| container.terminal.as_ref());
                terminal.map_or(Ok(()), |terminal| pty::resize(terminal, width, height))
            }
            Call::ReopenLog { container } => match self.containers.get_mut(&container) {
                Some(found) => found.log.reopen(),
                None => return Response::NotRunning(container),
            },
            Call::Forget { container } => {
                if !self.is_running(&container) {
                    self.drain(&container);
                    self.containers.remove(&container);
                }
                Ok(())
            }
            _ => Ok(()),
        };
        result.map_or_else(|error| Response::Failed(error.to_string()), |()| Response::Done)
    }

    fn states(&self) -> Vec<(String, RunState)> {
        self.containers.iter().map(|(id, container)| (id.clone(), container.state.clone())).collect()
    }

    pub(super) fn is_running(&self, id: &str) -> bool {
        self.containers.get(id).is_some_and(|container| container.state.finished_at == 0)
    }

    pub(super) fn kill(&self, id: &str, signal: i32, all: bool) -> Result<()> {
        let Some(container) = self.containers.get(id).filter(|_| self.is_running(id)) else { return Ok(()) };
        process::kill(container.state.pid, signal)?;
        if all && signal == libc::SIGKILL {
            self.cgroups.group(&container.cgroup)?.kill()?;
        }
        Ok(())
    }

    fn kill_all(&self) {
        for id in self.containers.keys() {
            self.kill(id, libc::SIGKILL, true).ok();
        }
        for exec in self.execs.values() {
            exec.signal(libc::SIGKILL).ok();
        }
    }

    pub(super) fn begin_shutdown(&mut self, requester: (u64, u64)) {
        self.shutdown = Some(requester);
        self.kill_all();
        self.finish_shutdown();
    }

    pub(super) fn finish_shutdown(&mut self) {
        let Some((connection, id)) = self.shutdown else { return };
        if self.containers.keys().any(|container| self.is_running(container)) {
            return;
        }
        if let Some(pid) = self.pod_pid.take() {
            process::kill(pid, libc::SIGKILL).ok();
        }
        self.respond((connection, id), Response::Done, &[]);
        self.exiting = true;
    }

    fn connect(&mut self, port: u16, (connection, id): (u64, u64)) {
        match connect(port) {
            Ok(stream) => self.respond((connection, id), Response::Done, &[stream.as_fd()]),
            Err(reason) => self.respond((connection, id), Response::Failed(reason), &[]),
        }
    }

    fn attach(&mut self, container: &str, selected: [bool; 3], (connection, id): (u64, u64)) {
        if !self.is_running(container) {
            let response = Response::NotRunning(container.to_owned());
            return self.respond((connection, id), response, &[]);
        }
        match self.add_attached(container, selected) {
            Ok(files) => {
                let files = files.iter().map(AsFd::as_fd).collect::<Vec<_>>();
                self.respond((connection, id), Response::Done, &files);
            }
            Err(error) => {
                let response = Response::Failed(error.to_string());
                self.respond((connection, id), response, &[]);
            }
        }
    }

    /// Creates the pipes for a new attached client and returns the client's ends.
    fn add_attached(&mut self, id: &str, [stdin, stdout, stderr]: [bool; 3]) -> Result<Vec<OwnedFd>> {
        let mut client_ends = Vec::new();
        let mut attached = Attached::default();
        if stdin {
            let (read, write) = pipe(End::Read)?;
            let token = self.token(Source::AttachedInput(id.to_owned()));
            self.add(&read, token, EventFlags::IN)?;
            attached.input = Some(read);
            attached.input_token = Some(token);
            client_ends.push(write);
        }
        for (output, selected) in attached.outputs.iter_mut().zip([stdout, stderr]) {
            if selected {
                let (read, write) = pipe(End::Write)?;
                let token = self.token(Source::Attached(id.to_owned()));
                self.add(&write, token, EventFlags::empty())?;
                *output = Some(Sink::new(write, token));
                client_ends.push(read);
            }
        }
        let Some(container) = self.containers.get_mut(id) else {
            return Err(coracle_host::Error::new(format!("attach to {id}"), libc::ESRCH));
        };
        if container.attached.len() >= ATTACHED_MAX {
            return Err(coracle_host::Error::new(format!("attach to {id}"), libc::EUSERS));
        }
        // Docker's clients attach before the start, and a later attach shows only new output.
        for (output, sink) in container.outputs.iter_mut().zip(&mut attached.outputs).filter(|_| self.owner.is_none()) {
            if let (Some(output), Some(sink)) = (output, sink)
                && let unseen @ [_, ..] = output.lines.take_unseen()
            {
                sink.push(unseen);
            }
        }
        container.attached.push(attached);
        Ok(client_ends)
    }
}

fn take_streams(files: &mut impl Iterator<Item = OwnedFd>, selected: [bool; 3]) -> Streams {
    let [stdin, stdout, stderr] = selected.map(|selected| if selected { files.next() } else { None });
    Streams { stdin, stdout, stderr }
}
