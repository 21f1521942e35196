//! Gives the Dockerfile builder images, downloads and containers.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use coracle_dockerfile::{self as dockerfile, Backend, BackendResult, Command, GitSource, Network, Options};
use coracle_engine::{Config, DISABLE_LABEL, MOUNT_POINTS, Mount, MountSource, NetworkMode, Relabel, Security, Step};
use coracle_image::{Digest, Error, ImageRecord, Platform, Pulled, Reference};
use tokio::runtime::Handle;

use crate::{Builder, Event, Sink, git, ssh, try_each};

pub(crate) struct EngineBackend<'a> {
    builder: &'a Builder<'a>,
    options: &'a Options,
    runtime: Handle,
    /// Whether a command had bind mounts, whose copies are garbage afterwards.
    has_bind_mounts: AtomicBool,
}

impl<'a> EngineBackend<'a> {
    pub fn new(builder: &'a Builder<'a>, options: &'a Options) -> Self {
        Self { builder, options, runtime: Handle::current(), has_bind_mounts: AtomicBool::new(false) }
    }

    pub fn has_left_garbage(&self) -> bool {
        self.has_bind_mounts.load(Ordering::Relaxed)
    }

    /// Returns the registry's image, or without a connection the one that it had at the last build.
    fn pull(&self, name: &str, platform: &Platform) -> BackendResult<ImageRecord> {
        let Builder { images, settings, sink, cancel, .. } = self.builder;
        let reference = Reference::parse(name)?;
        let last = images.last_base(&reference, platform);
        if let Some(last) = last.as_ref().filter(|_| reference.digest.is_some()) {
            return Ok(last.image.clone());
        }

        let candidates = (settings.credentials)(name);
        sink.event(Event::Pulling(&reference));
        let progress = sink.pull_progress(name);
        let pull = try_each(&candidates, |it| images.pull_base(&reference, platform, last.as_ref(), it, &progress));
        let result = cancel.block_on(&self.runtime, pull)?;
        drop(progress);
        sink.event(result.as_ref().map_or(Event::PullFailed(&reference), |pulled| Event::Pulled(&reference, pulled)));

        match (result, last) {
            (Ok(pulled), _) => Ok(pulled.image),
            (Err(Error::Registry(reason)), Some(Pulled { image, digest, .. })) if !settings.pull => {
                sink.event(Event::Warning(&format!("using the last known digest of {name}, {digest}: {reason}")));
                Ok(image)
            }
            (Err(error), _) => Err(error.during(&format!("failed to pull and unpack image \"{reference}\"")).into()),
        }
    }

    /// Fails if the command asks for more than the caller has permitted.
    fn network(&self, command: &Command) -> BackendResult<NetworkMode> {
        let settings = &self.builder.settings;
        match command.network {
            _ if command.is_privileged && !settings.allows_insecure => {
                Err("RUN --security=insecure must be allowed by building with --allow security.insecure".into())
            }
            Network::Host if !settings.allows_host_network && settings.network != NetworkMode::Host => {
                Err("RUN --network=host must be allowed by building with --network=host or --allow network.host".into())
            }
            Network::Host => Ok(NetworkMode::Host),
            Network::None => Ok(NetworkMode::None),
            Network::Default => Ok(settings.network.clone()),
        }
    }
}

impl Backend for EngineBackend<'_> {
    fn image(&self, name: &str, platform: &Platform) -> BackendResult<ImageRecord> {
        let Builder { images, settings, .. } = self.builder;
        let suits = |image: &ImageRecord| {
            (images.suits(image, platform) && !image.foreign)
                || images.image_config(&image.id).is_ok_and(|config| platform.accepts(&config))
        };
        let may_be_any = self.options.platform.is_none() && platform.is_native();
        let image = match images.find(name).filter(|image| !settings.pull || image.is_id(name)) {
            Some(local) if suits(&local) || local.is_id(name) => local,
            // The user may have built it for an emulator, or only to copy files from it.
            Some(local) if may_be_any && !local.foreign => self.pull(name, platform).unwrap_or(local),
            Some(_) => {
                let explain = |error| format!("the local image {name} is not for {platform}: {error}");
                self.pull(name, platform).map_err(explain)?
            }
            None => self.pull(name, platform)?,
        };

        if let Some(reason) = platform.mismatch(name, &images.image_config(&image.id)?) {
            self.builder.sink.event(Event::Warning(&reason));
        }
        Ok(image)
    }

    fn download(&self, url: &str, checksum: Option<&Digest>, file: File) -> BackendResult<()> {
        let header = authorization(url, self.options);
        let download = self.builder.images.download(url, header.as_deref(), checksum, file);
        Ok(self.builder.cancel.block_on(&self.runtime, download)??)
    }

    fn check_out(&self, source: &GitSource, dir: &Path) -> BackendResult<String> {
        Ok(self.builder.cancel.block_on(&self.runtime, git::check_out(source, dir, self.options))??)
    }

    fn run(&self, command: Command) -> BackendResult<i32> {
        let Builder { engine, settings, sink, cancel, .. } = self.builder;
        let network = self.network(&command)?;
        let mut mounts = Vec::new();
        let mut agents = Vec::new();
        for mount in command.mounts {
            let source = match mount.source {
                dockerfile::MountSource::Tmpfs { size } => {
                    MountSource::Tmpfs { size, mode: None, exec: true, uid: None, gid: None }
                }
                dockerfile::MountSource::Bind(path) => {
                    self.has_bind_mounts.store(true, Ordering::Relaxed);
                    MountSource::Bind(path)
                }
                dockerfile::MountSource::SshAgent { agent, socket, permissions } => {
                    agents.push(ssh::forward(agent, &socket, permissions, &self.runtime)?);
                    MountSource::Bind(socket)
                }
            };
            let mut mount = Mount::new(source, mount.target, mount.read_only);
            // All sources are the builder's own. Those beside the step's changes, such as secrets, are for it alone.
            let is_own = matches!(&mount.source, MountSource::Bind(path) if path.parent() == command.upper.parent());
            mount.options.relabel = Some(if is_own { Relabel::Private } else { Relabel::Shared });
            mounts.push(mount);
        }
        // No policy lets a confined process connect to a socket of the host.
        let labels = if agents.is_empty() { Vec::new() } else { vec![DISABLE_LABEL.to_owned()] };
        let config = Config {
            command: command.arguments,
            environment: command.environment,
            user: command.user,
            working_dir: command.working_dir,
            // A container that joins another's network has that one's name.
            hostname: if matches!(network, NetworkMode::Container(_)) { String::new() } else { command.hostname },
            mounts,
            networks: if network == NetworkMode::Bridge { settings.networks.clone() } else { Vec::new() },
            network,
            extra_hosts: settings.extra_hosts.clone(),
            shm_size: settings.shm_size,
            resources: settings.resources.clone(),
            ulimits: settings.ulimits.clone(),
            security: Security { privileged: command.is_privileged, labels, ..Security::default() },
            ..Config::default()
        };
        let [mut stdout, mut stderr] =
            [false, true].map(|is_stderr| Output { sink: *sink, step: command.step, is_stderr });
        let step = Step { layers: command.layers, upper: command.upper, work: command.work, config };
        let code = engine.run_step(step, &mut stdout, &mut stderr, cancel.as_fd())?;
        if !cancel.is_canceled() {
            sink.event(Event::Exited { step: command.step, code });
        }
        Ok(code)
    }

    fn mount_points(&self) -> Vec<PathBuf> {
        MOUNT_POINTS.iter().map(PathBuf::from).collect()
    }

    fn report(&self, event: dockerfile::Event<'_>) {
        self.builder.sink.event(match event {
            dockerfile::Event::Started { step, stage, number, total, text } => {
                Event::Started { step, stage, number, total, text }
            }
            dockerfile::Event::Cached { step } => Event::Cached { step },
            dockerfile::Event::Finished { step, error } => Event::Finished { step, error },
            dockerfile::Event::Warning(text) => Event::Warning(text),
        });
    }

    fn cancel(&self) {
        self.builder.cancel.cancel();
    }

    fn is_canceled(&self) -> bool {
        self.builder.cancel.is_canceled()
    }
}

/// One output stream of a command.
struct Output<'a> {
    sink: &'a dyn Sink,
    step: usize,
    is_stderr: bool,
}

impl Write for Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.sink.event(Event::Output { step: self.step, is_stderr: self.is_stderr, bytes });
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the header for a download. Source: Docker's documentation of build secrets, "HTTP authentication for ADD".
pub(crate) fn authorization(url: &str, options: &Options) -> Option<String> {
    let host = host_of(url);
    let token = || Some(format!("Bearer {}", secret(options, &format!("HTTP_AUTH_TOKEN_{host}"))?));
    secret(options, &format!("HTTP_AUTH_HEADER_{host}")).or_else(token)
}

pub(crate) fn secret(options: &Options, id: &str) -> Option<String> {
    // If the client is gone, the build is canceled anyway.
    options.secret(id).ok()?.map(|content| String::from_utf8_lossy(&content).trim().to_owned())
}

/// Returns the host of a URL, without its port.
pub(crate) fn host_of(url: &str) -> &str {
    let authority = url.split(['/', '?', '#']).nth(2).unwrap_or_default().rsplit('@').next().unwrap_or_default();
    authority.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).map_or(authority, |(host, _)| host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_goes_only_to_the_host_that_it_names() {
        let secrets = [("HTTP_AUTH_TOKEN_files.example".to_owned(), b"t\n".to_vec())].into();
        let header = |url| authorization(url, &Options { secrets: Clone::clone(&secrets), ..Options::default() });
        assert_eq!(header("https://me@files.example:8443/a").as_deref(), Some("Bearer t"));
        for url in ["https://files.example@other.example/", "https://other.example#@files.example", "http://[::1]/"] {
            assert_eq!(header(url), None, "{url}");
        }
    }
}
