//! `volume`.

use std::process::ExitCode;

use anyhow::Result;
use clap::{Args, Subcommand};
use coracle_engine::{Error, Volume};
use coracle_json::Value;
use coracle_location::ClusterLocation;

use crate::flags::values;
use crate::lifecycle::{Prune, deleted, print_reclaimed};
use crate::ps::join_labels;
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
        /// The kind of volume. There is only one.
        #[arg(long, short, default_value = "local", value_parser = ["local"])]
        driver: String,
        /// type=TYPE, device=SOURCE and o=OPTIONS make the volume a name for what mount(8) would mount with them.
        #[arg(long, short, value_name = "KEY=VALUE", value_parser = values::key_value)]
        opt: Vec<(String, String)>,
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
    /// Moves the local-path volume of a PVC to another node. Its pods run during the copy, and then restart there.
    Move(MoveOptions),
    /// Removes the anonymous volumes that no container mounts.
    Prune {
        #[command(flatten)]
        options: Prune,
        /// Removes unused named volumes too.
        #[arg(long, short)]
        all: bool,
    },
}

/// The flags of `volume move`, which the binary runs: the engine knows no cluster.
#[derive(Debug, Args)]
pub struct MoveOptions {
    /// Selects the cluster.
    #[command(flatten)]
    pub location: ClusterLocation,
    /// Name of the PVC. The other volumes of its pods move with it.
    pub claim: String,
    /// Namespace of the PVC [default: the context's, or `default`].
    #[arg(long, short, value_name = "NAME")]
    pub namespace: Option<String>,
    /// The node that gets the volume.
    #[arg(long, value_name = "NODE", required_unless_present = "cancel")]
    pub to: Option<String>,
    /// Ends a move that is under way, and removes the second copy.
    #[arg(long, conflicts_with_all = ["to", "dry_run"])]
    pub cancel: bool,
    /// What may be lost, and how long to wait.
    #[command(flatten)]
    pub eviction: EvictionFlags,
}

/// The flags that `volume move` and `node drain` share.
#[derive(Debug, Args)]
pub struct EvictionFlags {
    /// Also evicts pods without a controller. Those whose volumes move are created again.
    #[arg(long)]
    pub force: bool,
    /// Also evicts pods with emptyDir volumes, whose data is lost.
    #[arg(long)]
    pub delete_emptydir_data: bool,
    /// Allows a move without these: writable hostPath volumes, images that the target lacks, or the extended attributes and
    /// fractions of seconds that its disk does not keep.
    #[arg(long, value_name = "WHAT", value_delimiter = ',', value_parser = ["host-paths", "images", "attributes"])]
    pub leave_behind: Vec<String>,
    /// How long each step may take while pods are down, before they go back to their node [default: 2m if it is stuck, or else 10m].
    #[arg(long, value_name = "DURATION")]
    pub step_timeout: Option<jiff::SignedDuration>,
    /// Checks and prints what would be done.
    #[arg(long)]
    pub dry_run: bool,
    /// How long to wait, such as 10m [default: no limit]. A move that has begun continues.
    #[arg(long, value_name = "DURATION")]
    pub timeout: Option<jiff::SignedDuration>,
}

#[derive(Debug, Args)]
pub struct List {
    #[command(flatten)]
    location: ClusterLocation,
    /// Prints only names.
    #[arg(long, short)]
    quiet: bool,
    /// Selects by name, label, driver or dangling.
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
            Self::Move(_) => anyhow::bail!("`volume move` needs a cluster, and is not a command of the engine"),
            Self::Create { location, label, driver: _, opt, name } => {
                let labels = label.into_iter().collect();
                let options = opt.into_iter().collect();
                let volume = Volume { name: name.unwrap_or_default(), labels, options, ..Volume::default() };
                let volume = open(&location)?.create_volume_from(volume)?;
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
                    Ok(engine.inspect_volume(&engine.volume(name)?))
                })
            }
            Self::Prune { options, all } => {
                let engine =
                    options.confirm(if all { "all unused volumes" } else { "all unused anonymous volumes" })?;
                let filters = [options.filter, Vec::from_iter(all.then(|| ("all".into(), "true".into())))].concat();
                let (names, bytes) = engine.prune_volumes(&filters)?;
                print_reclaimed(&deleted("Volumes", &names), bytes)
            }
        }
    }
}

impl List {
    fn run(&self) -> Result<ExitCode> {
        let engine = open(&self.location)?;
        let rows = engine.find_volumes(&self.filter)?.into_iter().map(|volume| {
            let mut row = engine.inspect_volume(&volume);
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
