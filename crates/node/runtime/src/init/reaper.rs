//! The first process of a container that asks for an init: it forwards signals to the program and reaps orphans.

use std::io::Read as _;

use coracle_host::caps::{self, Caps};
use coracle_host::process::{self, Cloned};
use coracle_host::{Context as _, Result};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::SignalFd;

use super::{Failure, identity, init_failed};
use crate::spec::ProcessSpec;

/// Forks, and returns in the child, which becomes the program. The parent exits with the program's exit code.
pub(super) fn fork(spec: &ProcessSpec) -> std::result::Result<(), Failure> {
    let (mut confined, writer) = std::io::pipe().map_err(|error| format!("create a pipe: {error}"))?;
    SigSet::all().thread_block().context(|| "block signals".to_owned()).map_err(init_failed)?;
    // For a container in the host's PID namespace.
    process::become_subreaper().map_err(init_failed)?;
    if let Cloned::Parent(pid) = process::clone_process(&[]).map_err(init_failed)? {
        process::set_name("init");
        super::with_label_after(spec.selinux_label.as_deref(), || identity::drop_privileges(spec))?;
        if spec.uid != 0 {
            // The program loses its capabilities when it is executed.
            caps::apply(Caps::default()).map_err(init_failed)?;
        }
        process::close_all_except(&[]).map_err(init_failed)?;
        process::exit_now(supervise(pid).unwrap_or(1))
    }
    drop(writer);
    // The program must not see a process that has more privileges than it has.
    confined.read_to_end(&mut Vec::new()).map_err(|error| format!("wait for the init process: {error}"))?;
    // In a group of its own, the program gets a terminal's signals once.
    rustix::process::setpgid(None, None).context(|| "create a process group".to_owned()).map_err(init_failed)?;
    if spec.tty {
        let taken = rustix::termios::tcsetpgrp(std::io::stdin(), rustix::process::getpid());
        taken.context(|| "take the terminal".to_owned()).map_err(init_failed)?;
    }
    process::reset_signals();
    Ok(())
}

fn supervise(program: i32) -> Result<i32> {
    let signals = SignalFd::new(&SigSet::all()).context(|| "create a signalfd".to_owned())?;
    loop {
        if let Some(exit) = std::iter::from_fn(process::reap).find(|exit| exit.pid == program) {
            return Ok(exit.code);
        }
        let number = signals.read_signal().ok().flatten().map(|signal| signal.ssi_signo.cast_signed());
        if let Some(number) = number.filter(|number| *number != Signal::SIGCHLD as i32) {
            // The program may have exited, which the next round finds out.
            process::kill(program, number).ok();
        }
    }
}
