//! `ps` and `port`.

mod ports;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use coracle_engine::{Container, Engine, MountSource};
use coracle_format::{human_duration, human_size};
use coracle_json::{Value, json};
use coracle_location::ClusterLocation;

use crate::flags::values;
use crate::{open, print, short_id, timestamp};

const TABLE: &str = r"table {{.ID}}\t{{.Image}}\t{{.Command}}\t{{.RunningFor}}\t{{.Status}}\t{{.Ports}}\t{{.Names}}";
const HEADERS: [(&str, &str); 14] = [
    ("ID", "CONTAINER ID"),
    ("Image", "IMAGE"),
    ("Command", "COMMAND"),
    ("CreatedAt", "CREATED AT"),
    ("RunningFor", "CREATED"),
    ("Ports", "PORTS"),
    ("State", "STATE"),
    ("Status", "STATUS"),
    ("Size", "SIZE"),
    ("Names", "NAMES"),
    ("Labels", "LABELS"),
    ("Mounts", "MOUNTS"),
    ("LocalVolumes", "LOCAL VOLUMES"),
    ("Networks", "NETWORKS"),
];
const COMMAND_WIDTH_MAX: usize = 20;

#[derive(Debug, Args)]
pub struct Ps {
    #[command(flatten)]
    location: ClusterLocation,
    /// Includes stopped containers.
    #[arg(long, short)]
    all: bool,
    /// Prints only IDs.
    #[arg(long, short)]
    quiet: bool,
    /// Selects by id, name, label, status, health, exited, ancestor, before, since, volume, network, expose, publish or restart-policy.
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = values::key_value)]
    filter: Vec<(String, String)>,
    /// `json`, a Go template, or `table` followed by a template.
    #[arg(long, value_name = "TEMPLATE")]
    format: Option<String>,
    /// Lists only the newest containers, in any state.
    #[arg(long, short = 'n', value_name = "NUMBER")]
    last: Option<usize>,
    /// Lists only the newest container, in any state.
    #[arg(long, short)]
    latest: bool,
    /// Prints IDs and commands in full.
    #[arg(long)]
    no_trunc: bool,
    /// Adds the size of each container's writable layer.
    #[arg(long, short)]
    size: bool,
}

impl Ps {
    pub(crate) fn run(&self) -> Result<ExitCode> {
        let engine = open(&self.location)?;
        let limit = self.last.or(self.latest.then_some(1));
        let all = self.all || limit.is_some();
        let mut containers = engine.filter_containers(crate::all_containers(&engine)?, all, &self.filter)?;
        containers.truncate(limit.unwrap_or(usize::MAX));
        let format = match self.format.as_deref() {
            _ if self.quiet => "{{.ID}}".to_owned(),
            None | Some("table") => format!("{TABLE}{}", if self.size { r"\t{{.Size}}" } else { "" }),
            Some(format) => format.to_owned(),
        };
        let has_size = self.size || format.contains(".Size");
        let rows = containers.iter().map(|container| self.row(&engine, container, has_size));
        print(&coracle_format::list(&format, &HEADERS, &rows.collect::<Result<Vec<_>>>()?)?).map(|()| ExitCode::SUCCESS)
    }

    fn row(&self, engine: &Engine, container: &Container, has_size: bool) -> Result<Value> {
        let config = container.config();
        let now = coracle_host::info::now_nanos();
        let mut command = config.arguments().join(" ");
        if !self.no_trunc && command.chars().count() > COMMAND_WIDTH_MAX {
            command = command.chars().take(COMMAND_WIDTH_MAX - 1).chain(['…']).collect();
        }
        let size = has_size.then(|| engine.sizes(container)).transpose()?;
        let size = size.map(|(own, total)| format!("{} (virtual {})", human_size(own), human_size(total)));
        let volumes = config.mounts.iter().filter(|mount| matches!(mount.source, MountSource::Volume { .. }));
        let created = timestamp(container.record.created_at).to_zoned(jiff::tz::TimeZone::system());
        Ok(json!({
            "Command": format!("{command:?}"),
            "CreatedAt": created.strftime("%F %T %z %Z").to_string(),
            "ID": if self.no_trunc { container.id() } else { short_id(container.id()) },
            "Image": config.image,
            "Labels": join_labels(&config.labels),
            "LocalVolumes": volumes.count().to_string(),
            "Mounts": config.mounts.iter().filter_map(|mount| mount.source.name()).collect::<Vec<_>>().join(","),
            "Names": config.name,
            "Networks": config.network_names().join(","),
            "Ports": ports(container),
            "RunningFor": format!("{} ago", elapsed(container.record.created_at, now)),
            "Size": size.unwrap_or_else(|| "0B".to_owned()),
            "State": container.status.phase.name(),
            "Status": container.status_text(),
        }))
    }
}

pub(crate) fn join_labels(labels: &BTreeMap<String, String>) -> String {
    labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

fn elapsed(since: i64, now: i64) -> String {
    human_duration(Duration::from_nanos(now.saturating_sub(since).try_into().unwrap_or(0)))
}

fn ports(container: &Container) -> String {
    let exposed = container.status.address.is_some().then_some(&container.config().exposed_ports);
    ports::join(exposed.into_iter().flatten(), &container.status.ports)
}

#[derive(Debug, Args)]
pub struct Port {
    #[command(flatten)]
    location: ClusterLocation,
    /// Name, ID or unique ID prefix.
    container: String,
    /// Prints only the host's side of this port of the container.
    #[arg(value_name = "PORT[/udp]")]
    port: Option<String>,
}

impl Port {
    pub(crate) fn run(&self) -> Result<ExitCode> {
        let container = open(&self.location)?.container(&self.container)?;
        let selected =
            self.port.as_ref().map(|port| if port.contains('/') { port.clone() } else { format!("{port}/tcp") });
        let lines = container.status.ports.iter().filter_map(|binding| {
            let address = format!("{}\n", binding.host_address());
            match &selected {
                Some(port) => (*port == binding.exposed_port()).then_some(address),
                None => Some(format!("{} -> {address}", binding.exposed_port())),
            }
        });
        match (lines.collect::<String>(), &selected) {
            (text, Some(port)) if text.is_empty() => bail!("no public port '{port}' published for {}", self.container),
            (text, _) => print(&text).map(|()| ExitCode::SUCCESS),
        }
    }
}
