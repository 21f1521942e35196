//! Connects the Dockerfile builder to registries, the container engine and the terminal.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;

use anyhow::Result;
use coracle_dockerfile::{Backend, BackendResult, Command, Event, MountSource, Network};
use coracle_engine::{Engine, MOUNT_POINTS, NetworkMode, Step};
use coracle_image::{Digest, ImageRecord};
use tokio::runtime::Handle;

use super::build::{NetworkFlag, Options};
use super::progress::Output;
use super::store::Store;
use super::transfer::{Login, pull_with};

/// How much of a command's output a quiet build keeps, for the case that it fails.
const TAIL_BYTES_MAX: usize = 64 << 10;

pub(super) struct EngineBackend<'a> {
    store: &'a Store,
    options: &'a Options,
    engine: Engine,
    output: Output,
    /// Whether a command had bind mounts, whose copies are garbage afterwards.
    pub has_bind_mounts: bool,
}

impl<'a> EngineBackend<'a> {
    pub fn new(store: &'a Store, options: &'a Options) -> Result<Self> {
        let output = if options.quiet { Output::Quiet } else { Output::Stderr };
        Ok(Self { store, options, engine: Engine::open(store.data_dir.root())?, output, has_bind_mounts: false })
    }

    fn step(&self, command: Command) -> Step {
        let Command { layers, upper, work, arguments, environment, user, working_dir, mounts, network } = command;
        let mounts = mounts.into_iter().map(|mount| coracle_engine::Mount {
            source: match mount.source {
                MountSource::Bind(path) => coracle_engine::MountSource::Bind(path),
                MountSource::Tmpfs { size } => coracle_engine::MountSource::Tmpfs { size, mode: None, exec: true },
            },
            target: mount.target,
            read_only: mount.read_only,
        });
        let network = match (network, self.options.network) {
            (Network::Default, NetworkFlag::Default) => NetworkMode::Bridge,
            (Network::Host, _) | (Network::Default, NetworkFlag::Host) => NetworkMode::Host,
            (Network::None, _) | (Network::Default, NetworkFlag::None) => NetworkMode::None,
        };
        let (mounts, extra_hosts) = (mounts.collect(), self.options.add_host.clone());
        Step { layers, upper, work, arguments, environment, user, working_dir, mounts, network, extra_hosts }
    }
}

impl Backend for EngineBackend<'_> {
    fn image(&mut self, name: &str) -> BackendResult<ImageRecord> {
        let images = &self.store.images;
        match images.find(name).filter(|_| !self.options.pull) {
            Some(image) => Ok(image),
            None => Ok(Handle::current().block_on(pull_with(images, name, &Login::default(), self.output))?),
        }
    }

    fn download(&mut self, url: &str, checksum: Option<&Digest>, file: File) -> BackendResult<()> {
        Ok(Handle::current().block_on(self.store.images.download(url, checksum, file))?)
    }

    fn run(&mut self, command: Command) -> BackendResult<i32> {
        if command.network == Network::Host && !matches!(self.options.network, NetworkFlag::Host) {
            return Err("RUN --network=host must be allowed by building with --network=host".into());
        }
        self.has_bind_mounts |= command.mounts.iter().any(|mount| matches!(mount.source, MountSource::Bind(_)));
        let step = self.step(command);
        if self.output != Output::Quiet {
            return Ok(self.engine.run_step(step, &mut io::stderr(), &mut io::stderr())?);
        }
        let (mut stdout, mut stderr) = (Tail::default(), Tail::default());
        let code = self.engine.run_step(step, &mut stdout, &mut stderr)?;
        if code != 0 {
            io::stderr().write_all(&stdout.0.into_iter().chain(stderr.0).collect::<Vec<_>>())?;
        }
        Ok(code)
    }

    fn mount_points(&self) -> Vec<PathBuf> {
        MOUNT_POINTS.iter().map(PathBuf::from).collect()
    }

    fn report(&mut self, event: Event<'_>) {
        match event {
            Event::Started { stage: "", number, total, text } => {
                self.output.line(&format!("[{number}/{total}] {text}"))
            }
            Event::Started { stage, number, total, text } => {
                self.output.line(&format!("[{stage} {number}/{total}] {text}"))
            }
            Event::Cached => self.output.line("CACHED"),
            Event::Warning(text) => Output::Stderr.line(&format!("coracle: warning: {text}")),
        }
    }
}

/// Keeps the end of what is written to it.
#[derive(Default)]
struct Tail(VecDeque<u8>);

impl Write for Tail {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.extend(bytes);
        self.0.drain(..self.0.len().saturating_sub(TAIL_BYTES_MAX));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
