//! `exec`.

use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use coracle_engine::Streams;
use coracle_location::ClusterLocation;

use crate::flags::{EnvironmentFlags, values};
use crate::session::{self, DetachFlags, Session, Signal};

#[derive(Debug, Args)]
pub struct Exec {
    #[command(flatten)]
    location: ClusterLocation,
    /// Runs the command in the background, without its output.
    #[arg(long, short)]
    detach: bool,
    /// Attaches standard input.
    #[arg(long, short)]
    interactive: bool,
    /// Allocates a pseudo-terminal.
    #[arg(long, short)]
    tty: bool,
    #[command(flatten)]
    environment: EnvironmentFlags,
    /// User to run as, by name or number [default: the container's].
    #[arg(long, short, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Working directory [default: the container's].
    #[arg(long, short, value_name = "DIR", value_parser = values::absolute_path)]
    workdir: Option<String>,
    #[command(flatten)]
    keys: DetachFlags,
    /// The container, followed by the command and its arguments.
    #[arg(value_names = ["CONTAINER", "COMMAND"], required = true, trailing_var_arg = true, num_args = 2..)]
    arguments: Vec<String>,
}

impl Exec {
    pub(crate) fn run(mut self) -> Result<ExitCode> {
        let engine = crate::open(&self.location)?;
        let container = engine.container(&self.arguments.remove(0))?;
        let mut shim = engine.shim(&container)?;
        let exec = coracle_engine::Exec {
            arguments: self.arguments,
            environment: self.environment.entries()?,
            working_dir: self.workdir,
            user: self.user,
            tty: self.tty && !self.detach,
            terminal_size: session::terminal_size(),
            detached: self.detach,
        };
        let pid = container.status.pid;
        let engine_error = coracle_engine::Error::from;
        if self.detach {
            shim.exec(pid, exec, &Streams::default()).map_err(engine_error)?;
            return Ok(ExitCode::SUCCESS);
        }
        let session = Session::new(self.tty, self.interactive, &self.keys)?;
        let (mut streams, container_ends) =
            Streams::pipes([self.interactive, true, true].map(|used| used && !self.tty))?;
        let terminal = shim.exec(pid, exec, &container_ends).map_err(engine_error)?;
        drop(container_ends);
        if let Some(terminal) = &terminal {
            streams.stdin = self.interactive.then(|| terminal.try_clone()).transpose()?;
            streams.stdout = Some(terminal.try_clone()?);
        }
        // Any other signal ends this process, and the shim then hangs up the command.
        let handle_signal = |signal: Signal| {
            if let (Some(terminal), Some((width, height))) = (&terminal, session::terminal_size()) {
                coracle_host::pty::resize(terminal, width, height).ok();
            }
            signal == Signal::SIGWINCH
        };
        session.relay(streams, true, move || Ok(shim.wait_for_exec()?), handle_signal)
    }
}
