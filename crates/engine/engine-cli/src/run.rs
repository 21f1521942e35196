//! `run`, `create`, `start` and `attach`.

use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::{ArgAction, Args, ValueEnum};
use coracle_engine::{Config, Container, Engine, Started, Streams, Waiter};
use coracle_image::{ImageRecord, ImageStore, Platform};
use coracle_location::ClusterLocation;

use crate::flags::{ContainerFlags, values};
use crate::session::{self, DetachFlags, Session, Signal};
use crate::{Targets, open, print};

#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub struct Create {
    #[command(flatten)]
    location: ClusterLocation,
    /// When to pull the image.
    #[arg(long, value_name = "WHEN", default_value = "missing")]
    pull: Pull,
    /// Platform of the image. It must be that of this machine.
    #[arg(long)]
    platform: Option<String>,
    /// Does not show the progress of a pull.
    #[arg(long, short)]
    quiet: bool,
    /// Writes the container's ID to a new file.
    #[arg(long, value_name = "FILE")]
    cidfile: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) flags: ContainerFlags,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Pull {
    Always,
    Missing,
    Never,
}

#[derive(Debug, Args)]
pub struct Run {
    /// Runs the container in the background and prints its ID.
    #[arg(long, short)]
    detach: bool,
    /// Attaches only to this stream [default: stdout and stderr].
    #[arg(long, short, value_name = "STREAM", conflicts_with = "detach", ignore_case = true)]
    attach: Vec<Stream>,
    #[command(flatten)]
    client: ClientFlags,
    #[command(flatten)]
    create: Create,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Stream {
    Stdin,
    Stdout,
    Stderr,
}

#[derive(Debug, Args)]
pub struct Start {
    /// Attaches to the output, forwards signals, and exits with the container's code.
    #[arg(long, short)]
    attach: bool,
    /// Attaches to standard input too.
    #[arg(long, short)]
    interactive: bool,
    #[command(flatten)]
    client: ClientFlags,
    #[command(flatten)]
    targets: Targets,
}

#[derive(Debug, Args)]
pub struct Attach {
    #[command(flatten)]
    location: ClusterLocation,
    /// Does not attach standard input.
    #[arg(long)]
    no_stdin: bool,
    #[command(flatten)]
    client: ClientFlags,
    /// Name, ID or unique ID prefix.
    container: String,
}

#[derive(Debug, Args)]
struct ClientFlags {
    /// Forwards signals to the container.
    #[arg(long, value_name = "BOOL", action = ArgAction::Set, value_parser = values::boolean)]
    #[arg(num_args = 0..=1, require_equals = true, default_value = "true", default_missing_value = "true")]
    sig_proxy: bool,
    #[command(flatten)]
    detach: DetachFlags,
}

pub(crate) fn create(options: Create) -> Result<ExitCode> {
    let (_, container) = create_container(options, |config| {
        config.stdin_once = config.open_stdin;
        Ok(())
    })?;
    print(&format!("{}\n", container.id())).map(|()| ExitCode::SUCCESS)
}

pub(crate) fn run(options: Run) -> Result<ExitCode> {
    let Run { detach, attach, client, create } = options;
    let has_output = |stream| attach.is_empty() || attach.contains(&stream);
    let (engine, container) = create_container(create, |config| {
        config.stdin_once = config.open_stdin && !detach;
        session::check_terminal(config.tty && config.stdin_once)
    })?;
    if detach {
        engine.start(&container, [false; 3], None)?;
        return print(&format!("{}\n", container.id())).map(|()| ExitCode::SUCCESS);
    }
    let selected = [container.config().open_stdin, has_output(Stream::Stdout), has_output(Stream::Stderr)];
    start_attached(&engine, &container, selected, &client)
}

fn create_container(options: Create, adjust: impl FnOnce(&mut Config) -> Result<()>) -> Result<(Engine, Container)> {
    options.platform.as_deref().map_or(Ok(()), coracle_dockerfile::check_platform)?;
    let mut config = options.flags.into_config()?;
    for (name, value) in crate::images::docker_config::proxies() {
        if !config.environment.iter().any(|entry| entry.split('=').next() == Some(name.as_str())) {
            config.environment.push(format!("{name}={value}"));
        }
    }
    adjust(&mut config)?;
    let engine = open(&options.location)?;
    let images = engine.images()?;
    let platform = options.platform.is_some().then(Platform::native);
    let image = find_image(&options.location, &images, &config.image, platform.as_ref(), options.pull, options.quiet)?;
    if let Some(reason) = Platform::native().mismatch(&config.image, &images.image_config(&image.id)?) {
        anyhow::ensure!(platform.is_none(), "{reason}");
        complain!("coracle: warning: {reason}");
    }
    engine.check_startable(&config)?;
    let id_file =
        options.cidfile.as_ref().map(|path| File::create_new(path).with_context(|| format!("create {path:?}")));
    let id_file = id_file.transpose()?;
    let created = engine.create(config, &images, &image);
    if let (Err(_), Some(path)) = (&created, &options.cidfile) {
        std::fs::remove_file(path).ok();
    }
    let container = created?;
    for warning in
        engine.warnings(container.config())?.into_iter().chain(engine.reboot_warning(container.config().restart))
    {
        complain!("coracle: warning: {warning}");
    }
    if let Some(mut file) = id_file {
        file.write_all(container.id().as_bytes()).context("write --cidfile")?;
    }
    Ok((engine, container))
}

fn find_image(
    location: &ClusterLocation,
    images: &ImageStore,
    name: &str,
    platform: Option<&Platform>,
    pull: Pull,
    is_quiet: bool,
) -> Result<ImageRecord> {
    match (images.resolve(name), pull) {
        (_, Pull::Always) => {}
        (Err(coracle_image::Error::NotFound(_)), _) if name == "cluster" => anyhow::bail!(
            "this command makes a container: `coracle up --name NAME --detach` creates a cluster. For an image of that name, \
             write cluster:latest"
        ),
        (Ok(local), Pull::Missing) if platform.is_some_and(|platform| !images.suits(&local, platform)) => {}
        (Err(coracle_image::Error::NotFound(_)), Pull::Missing) if is_quiet => {}
        (Err(coracle_image::Error::NotFound(_)), Pull::Missing) => {
            complain!("Unable to find image '{}' locally", coracle_image::Reference::parse(name)?.familiar());
        }
        (found, _) => return Ok(found?),
    }
    crate::runtime()?.block_on(crate::images::pull(location, name, platform, is_quiet))
}

pub(crate) fn start(options: &Start) -> Result<ExitCode> {
    if !options.attach && !options.interactive {
        return options.targets.apply(|engine, container| engine.start(container, [false; 3], None).map(drop));
    }
    let [name] = options.targets.containers.as_slice() else { anyhow::bail!("only one container can be attached") };
    let engine = open(&options.targets.location)?;
    let container = engine.container(name)?;
    let selected = [options.interactive && container.config().open_stdin, true, true];
    start_attached(&engine, &container, selected, &options.client)
}

pub(crate) fn attach(options: &Attach) -> Result<ExitCode> {
    let engine = open(&options.location)?;
    let container = engine.container(&options.container)?;
    let selected = [!options.no_stdin && container.config().open_stdin, true, true];
    let session = Session::new(container.config().tty, selected[0], &options.client.detach)?;
    attach_running(&engine, &container, selected, session, &options.client)
}

fn start_attached(
    engine: &Engine,
    container: &Container,
    selected: [bool; 3],
    client: &ClientFlags,
) -> Result<ExitCode> {
    let session = Session::new(container.config().tty, selected[0], &client.detach)?;
    match engine.start(container, for_container(container, selected), session::terminal_size())? {
        Some(Started { streams, waiter }) => relay(engine, container, session, (streams, waiter), client),
        None => attach_running(engine, &engine.container(container.id())?, selected, session, client),
    }
}

fn attach_running(
    engine: &Engine,
    container: &Container,
    selected: [bool; 3],
    session: Session,
    client: &ClientFlags,
) -> Result<ExitCode> {
    let mut shim = engine.shim(container)?;
    let waiter = engine.waiter(container)?.context("the container has just exited")?;
    let streams = shim.attach(for_container(container, selected))?;
    if let Some(size) = session::terminal_size() {
        shim.resize(size)?;
    }
    drop(shim);
    relay(engine, container, session, (streams, waiter), client)
}

/// A terminal has no separate stream for errors.
fn for_container(container: &Container, [stdin, stdout, stderr]: [bool; 3]) -> [bool; 3] {
    [stdin, stdout, stderr && !container.config().tty]
}

fn relay(
    engine: &Engine,
    container: &Container,
    session: Session,
    (streams, waiter): (Streams, Waiter),
    client: &ClientFlags,
) -> Result<ExitCode> {
    // Failures here mean that the container has exited, which the waiter reports.
    let handle_signal = |signal: Signal| {
        let Ok(current) = engine.container(container.id()) else { return true };
        if signal == Signal::SIGWINCH && container.config().tty {
            if let (Some(size), Ok(mut shim)) = (session::terminal_size(), engine.shim(&current)) {
                shim.resize(size).ok();
            }
        } else if client.sig_proxy && signal != Signal::SIGWINCH {
            engine.kill(&current, signal as i32).ok();
        }
        client.sig_proxy || signal == Signal::SIGWINCH
    };
    session.relay(streams, false, move || Ok(waiter.wait()?), handle_signal)
}
