//! `volume`.

use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use coracle_engine::{Engine, Error, Volume};
use coracle_json::{Value, json};
use coracle_location::ClusterLocation;

use crate::flags::values;
use crate::lifecycle::{Prune, remove_all};
use crate::ps::{Filter, has_label, join_labels, matches};
use crate::{for_each, open, print};

const TABLE: &str = r"table {{.Driver}}\t{{.Name}}";
const HEADERS: [(&str, &str); 5] = [
    ("Driver", "DRIVER"),
    ("Name", "VOLUME NAME"),
    ("Scope", "SCOPE"),
    ("Mountpoint", "MOUNTPOINT"),
    ("Labels", "LABELS"),
];

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Lists volumes.
    #[command(alias = "list")]
    Ls(List),
    /// Creates a volume, unless it exists.
    Create {
        #[command(flatten)]
        location: ClusterLocation,
        /// Sets a label.
        #[arg(long, value_name = "KEY[=VALUE]", value_parser = values::key_value)]
        label: Vec<(String, String)>,
        /// Name of the volume [default: a random one].
        name: Option<String>,
    },
    /// Removes volumes that no container mounts, with their files.
    #[command(alias = "remove")]
    Rm {
        #[command(flatten)]
        location: ClusterLocation,
        /// Ignores missing volumes.
        #[arg(long, short)]
        force: bool,
        /// Names of volumes.
        #[arg(value_name = "VOLUME", required = true)]
        names: Vec<String>,
    },
    /// Prints the details of volumes.
    Inspect {
        #[command(flatten)]
        location: ClusterLocation,
        /// `json`, or a Go template such as '{{.Mountpoint}}'.
        #[arg(long, short, value_name = "TEMPLATE")]
        format: Option<String>,
        /// Names of volumes.
        #[arg(value_name = "VOLUME", required = true)]
        names: Vec<String>,
    },
    /// Removes the anonymous volumes that no container mounts.
    Prune {
        #[command(flatten)]
        options: Prune,
        /// Removes unused named volumes too.
        #[arg(long, short)]
        all: bool,
    },
}

#[derive(Debug, Args)]
pub struct List {
    #[command(flatten)]
    location: ClusterLocation,
    /// Prints only names.
    #[arg(long, short)]
    quiet: bool,
    /// Selects by name, label or dangling.
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = values::key_value)]
    filter: Vec<(String, String)>,
    /// `json`, a Go template, or `table` followed by a template.
    #[arg(long, value_name = "TEMPLATE")]
    format: Option<String>,
}

impl Command {
    pub(crate) fn run(self) -> Result<ExitCode> {
        match self {
            Self::Ls(options) => options.run(),
            Self::Create { location, label, name } => {
                let volume = open(&location)?.create_volume(&name.unwrap_or_default(), label.into_iter().collect())?;
                print(&format!("{}\n", volume.name)).map(|()| ExitCode::SUCCESS)
            }
            Self::Rm { location, force, names } => {
                let engine = open(&location)?;
                Ok(for_each(&names, |name| match engine.remove_volume(name) {
                    Err(error) if !force || !matches!(error, Error::NoSuchVolume(_)) => Err(error.into()),
                    _ => print(&format!("{name}\n")),
                }))
            }
            Self::Inspect { location, format, names } => {
                let engine = open(&location)?;
                crate::inspect::print_objects(&names, format.as_deref(), |name| {
                    Ok(details(&engine, &engine.volume(name)?))
                })
            }
            Self::Prune { options, all } => {
                let engine = open(&options.location)?;
                options.confirm(if all { "all unused volumes" } else { "all unused anonymous volumes" })?;
                let mut volumes = engine.volumes()?;
                volumes.retain(|volume| (all || volume.is_anonymous()) && is_unused(&engine, volume));
                let names: Vec<String> = volumes.into_iter().map(|volume| volume.name).collect();
                remove_all("Volumes", &names, |name| {
                    let size = coracle_host::fs::disk_usage(&engine.volume_path(name)).0;
                    engine.remove_volume(name).map(|()| size)
                })
            }
        }
    }
}

impl List {
    fn run(&self) -> Result<ExitCode> {
        let engine = open(&self.location)?;
        let filters = self.filter.iter().map(|(key, value)| Ok((key.as_str(), filter(&engine, key, value)?)));
        let filters = filters.collect::<Result<Vec<_>>>()?;
        let rows = engine.volumes()?.into_iter().filter(|volume| matches(&filters, volume)).map(|volume| {
            let mut row = details(&engine, &volume);
            row["Labels"] = Value::String(join_labels(&volume.labels));
            row
        });
        let format = match self.format.as_deref() {
            _ if self.quiet => "{{.Name}}",
            None | Some("table") => TABLE,
            Some(format) => format,
        };
        print(&coracle_format::list(format, &HEADERS, &rows.collect::<Vec<_>>())?).map(|()| ExitCode::SUCCESS)
    }
}

fn filter<'a>(engine: &'a Engine, key: &str, value: &'a str) -> Result<Filter<'a, Volume>> {
    Ok(match key {
        "name" => Box::new(move |volume| volume.name.contains(value)),
        "label" => Box::new(move |volume| has_label(&volume.labels, value)),
        "dangling" => {
            let expected = values::boolean(value)?;
            Box::new(move |volume| is_unused(engine, volume) == expected)
        }
        _ => bail!("invalid filter {key:?}: use name, label or dangling"),
    })
}

fn is_unused(engine: &Engine, volume: &Volume) -> bool {
    engine.volume_users(&volume.name).is_ok_and(|users| users.is_empty())
}

pub(crate) fn details(engine: &Engine, volume: &Volume) -> Value {
    json!({
        "CreatedAt": format!("{:.0}", crate::timestamp(volume.created_at)),
        "Driver": "local",
        "Labels": volume.labels,
        "Mountpoint": engine.volume_path(&volume.name),
        "Name": volume.name,
        "Options": null,
        "Scope": "local",
    })
}
