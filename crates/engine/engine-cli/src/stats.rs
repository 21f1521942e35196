//! `stats`.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Args;
use coracle_engine::{Container, Engine, Usage};
use coracle_format::{binary_size, human_size};
use coracle_json::{Value, json};
use coracle_location::ClusterLocation;

use crate::{open, print, short_id};

const INTERVAL: Duration = Duration::from_secs(1);
const CLEAR_SCREEN: &str = "\x1b[2J\x1b[H";
const TABLE: &str =
    r"table {{.ID}}\t{{.Name}}\t{{.CPUPerc}}\t{{.MemUsage}}\t{{.MemPerc}}\t{{.NetIO}}\t{{.BlockIO}}\t{{.PIDs}}";
const HEADERS: [(&str, &str); 9] = [
    ("Container", "CONTAINER"),
    ("ID", "CONTAINER ID"),
    ("Name", "NAME"),
    ("CPUPerc", "CPU %"),
    ("MemUsage", "MEM USAGE / LIMIT"),
    ("MemPerc", "MEM %"),
    ("NetIO", "NET I/O"),
    ("BlockIO", "BLOCK I/O"),
    ("PIDs", "PIDS"),
];

#[derive(Debug, Args)]
pub struct Stats {
    #[command(flatten)]
    location: ClusterLocation,
    /// Includes stopped containers.
    #[arg(long, short)]
    all: bool,
    /// Prints one sample and exits.
    #[arg(long)]
    no_stream: bool,
    /// Prints IDs in full.
    #[arg(long)]
    no_trunc: bool,
    /// `json`, a Go template, or `table` followed by a template.
    #[arg(long, value_name = "TEMPLATE")]
    format: Option<String>,
    /// Names, IDs or unique ID prefixes [default: all running containers].
    #[arg(value_name = "CONTAINER")]
    containers: Vec<String>,
}

impl Stats {
    pub(crate) fn run(&self) -> Result<ExitCode> {
        let engine = open(&self.location)?;
        let format = self.format.as_deref().filter(|format| *format != "table").unwrap_or(TABLE);
        let clears = !self.no_stream && std::io::stdout().is_terminal();
        let mut previous: Option<BTreeMap<String, (Instant, Duration)>> = None;
        loop {
            let mut rows = Vec::new();
            let mut current = BTreeMap::new();
            for (index, container) in self.select(&engine)?.iter().enumerate() {
                let usage = engine.usage(container)?;
                let earlier = previous.as_ref().and_then(|previous| previous.get(container.id()));
                let cpus =
                    earlier.map_or(0.0, |(time, cpu)| usage.cpu.saturating_sub(*cpu).div_duration_f64(time.elapsed()));
                current.insert(container.id().to_owned(), (Instant::now(), usage.cpu));
                rows.push(self.row(self.containers.get(index), container, &usage, cpus));
            }
            // The CPU rate needs two samples.
            if previous.replace(current).is_some() || (self.no_stream && rows.is_empty()) {
                let table = coracle_format::list(format, &HEADERS, &rows)?;
                print(&format!("{}{table}", if clears { CLEAR_SCREEN } else { "" }))?;
                if self.no_stream {
                    return Ok(ExitCode::SUCCESS);
                }
            }
            std::thread::sleep(INTERVAL);
        }
    }

    fn select(&self, engine: &Engine) -> Result<Vec<Container>> {
        if !self.containers.is_empty() {
            return self.containers.iter().map(|name| Ok(engine.container(name)?)).collect();
        }
        let mut containers = crate::all_containers(engine)?;
        containers.retain(|container| self.all || container.status.phase.is_active());
        Ok(containers)
    }

    fn row(&self, argument: Option<&String>, container: &Container, usage: &Usage, cpus: f64) -> Value {
        let id = if self.no_trunc { container.id() } else { short_id(container.id()) };
        let memory_share = usage.memory as f64 / usage.memory_limit.max(1) as f64;
        json!({
            "BlockIO": format!("{} / {}", human_size(usage.read_bytes), human_size(usage.written_bytes)),
            "CPUPerc": format!("{:.2}%", cpus * 100.0),
            "Container": argument.map_or(id, String::as_str),
            "ID": id,
            "MemPerc": format!("{:.2}%", memory_share * 100.0),
            "MemUsage": format!("{} / {}", binary_size(usage.memory), binary_size(usage.memory_limit)),
            "Name": container.config().name,
            "NetIO": format!("{} / {}", human_size(usage.received_bytes), human_size(usage.sent_bytes)),
            "PIDs": usage.threads.to_string(),
        })
    }
}
