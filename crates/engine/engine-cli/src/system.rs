//! `system` and `info`.

mod df;

use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use coracle_engine::images::{CacheFilter, ImageFilter, LocalImages, Removed};
use coracle_format::{Template, binary_size};
use coracle_location::ClusterLocation;

use crate::lifecycle::{Prune, deleted, print_reclaimed};
use crate::{open, print, report};

/// The lines of `info`, and the fields that they show.
const INFO_LINES: [(&str, &str); 16] = [
    ("Containers", "Containers"),
    (" Running", "ContainersRunning"),
    (" Paused", "ContainersPaused"),
    (" Stopped", "ContainersStopped"),
    ("Images", "Images"),
    ("Server Version", "ServerVersion"),
    ("Storage Driver", "Driver"),
    ("Cgroup Driver", "CgroupDriver"),
    ("Cgroup Version", "CgroupVersion"),
    ("Kernel Version", "KernelVersion"),
    ("Operating System", "OperatingSystem"),
    ("OSType", "OSType"),
    ("Architecture", "Architecture"),
    ("CPUs", "NCPU"),
    ("Name", "Name"),
    ("Data Directory", "DockerRootDir"),
];

/// The subcommands of `coracle system`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Shows the disk space that images, containers, volumes and the build cache take.
    Df(df::Df),
    /// Removes stopped containers, unused networks, dangling images and the build cache.
    Prune(PruneAll),
    /// Prints what happens to containers, networks, volumes and images.
    Events(crate::events::Events),
    /// Describes the container engine and its host.
    Info(Info),
    /// Starts the containers whose restart policy asks for it after a reboot.
    Restore(ClusterLocation),
    /// Serves the Docker Engine API on a Unix socket, for Compose, Testcontainers and the `docker` client.
    Service(crate::service::Service),
}

impl Command {
    pub(crate) fn run(self) -> Result<ExitCode> {
        match self {
            Self::Df(options) => options.run(),
            Self::Prune(options) => options.run(),
            Self::Events(options) => options.run(),
            Self::Info(options) => options.run(),
            Self::Restore(location) => restore(&location),
            Self::Service(options) => options.run(),
        }
    }
}

#[derive(Debug, Args)]
pub struct Info {
    #[command(flatten)]
    location: ClusterLocation,
    /// `json`, or a Go template such as '{{.CgroupVersion}}'.
    #[arg(long, short, value_name = "TEMPLATE")]
    format: Option<String>,
}

impl Info {
    pub(crate) fn run(&self) -> Result<ExitCode> {
        let engine = open(&self.location)?;
        let info = engine.info()?;
        let text = match self.format.as_deref() {
            Some("json") => info.to_string(),
            Some(format) => Template::parse(format)?.render(&info)?,
            None => {
                let lines = INFO_LINES.map(|(title, field)| format!("{title}: {{{{.{field}}}}}\n")).concat();
                let lines = Template::parse(&lines)?.render(&info)?;
                let memory = info["MemTotal"].as_u64().unwrap_or(0);
                format!(
                    "{lines}Total Memory: {}\nError Log: {}",
                    binary_size(memory),
                    engine.error_log_path().display()
                )
            }
        };
        print(&(text + "\n")).map(|()| ExitCode::SUCCESS)
    }
}

#[derive(Debug, Args)]
pub struct PruneAll {
    #[command(flatten)]
    options: Prune,
    /// Removes every image that no container or pod uses, with a tag or not.
    #[arg(long, short)]
    all: bool,
    /// Removes unused anonymous volumes too.
    #[arg(long)]
    volumes: bool,
}

impl PruneAll {
    fn run(&self) -> Result<ExitCode> {
        let filters = &self.options.filter;
        ensure!(
            !self.volumes || filters.iter().all(|(key, _)| key != "until"),
            "--volumes conflicts with the filter until"
        );
        let engine = self.options.confirm(&format!(
            "all stopped containers, unused networks, {}{} images and the build cache",
            if self.volumes { "unused anonymous volumes, " } else { "" },
            if self.all { "unused" } else { "dangling" },
        ))?;
        let images = local_images(&self.options.location)?;
        let parse = |(key, value): &(String, String)| ImageFilter::parse(&format!("{key}={value}"), &images.store);
        let mut image_filters = filters.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
        image_filters.extend((!self.all).then_some(ImageFilter::Dangling(true)));
        let cache_filters = CacheFilter::parse_all(filters)?;
        let (ids, mut bytes) = engine.prune_containers(filters)?;
        print(&deleted("Containers", &ids))?;
        print(&deleted("Networks", &engine.prune_networks(filters)?.0))?;
        if self.volumes {
            let (names, freed) = engine.prune_volumes(filters)?;
            print(&deleted("Volumes", &names))?;
            bytes += freed;
        }
        let (removed, freed) = crate::images::nodes::prune(&self.options.location, &images, &image_filters)?;
        bytes += freed + images.prune_build_cache(&cache_filters, Default::default())?.1;
        let lines = removed.into_iter().map(|removed| match removed {
            Removed::Untagged(name) => format!("untagged: {name}"),
            Removed::Deleted(id) => format!("deleted: {id}"),
        });
        print_reclaimed(&deleted("Images", &lines.collect::<Vec<_>>()), bytes)
    }
}

fn local_images(location: &ClusterLocation) -> Result<LocalImages> {
    let data_dir = location.engine_dir(true)?;
    Ok(LocalImages::new(crate::images::open_store(&data_dir)?, data_dir.root()))
}

fn restore(location: &ClusterLocation) -> Result<ExitCode> {
    let mut code = ExitCode::SUCCESS;
    for (container, result) in open(location)?.restore()? {
        let name = &container.config().name;
        match result {
            Ok(()) => print(&format!("{name}\n"))?,
            Err(error) => {
                report(&anyhow::anyhow!("start {name}: {error}"));
                code = ExitCode::FAILURE;
            }
        }
    }
    Ok(code)
}
