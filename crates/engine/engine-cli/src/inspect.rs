//! `inspect`.

use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::{Args, ValueEnum};
use coracle_engine::{Engine, Error};
use coracle_json::Value;
use coracle_location::ClusterLocation;

use crate::{for_each, open, print};

#[derive(Debug, Args)]
pub struct Inspect {
    #[command(flatten)]
    location: ClusterLocation,
    /// `json`, or a Go template such as '{{.State.Pid}}'.
    #[arg(long, short, value_name = "TEMPLATE")]
    format: Option<String>,
    /// Looks only for objects of this type.
    #[arg(long = "type", value_name = "TYPE")]
    kind: Option<Kind>,
    /// Adds the sizes of containers.
    #[arg(long, short)]
    size: bool,
    /// Names or IDs of containers, images, networks or volumes.
    #[arg(value_name = "NAME", required = true)]
    names: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Kind {
    Container,
    Image,
    Network,
    Volume,
}

impl Inspect {
    pub(crate) fn run(&self) -> Result<ExitCode> {
        let engine = open(&self.location)?;
        print_objects(&self.names, self.format.as_deref(), |name| self.find(&engine, name))
    }

    fn find(&self, engine: &Engine, name: &str) -> Result<Value> {
        let allows = |kind| self.kind.is_none_or(|selected| selected == kind);
        match allows(Kind::Container).then(|| engine.container(name)) {
            None | Some(Err(Error::NoSuchContainer(_))) => {}
            Some(found) => return Ok(engine.inspect_container(&found?, self.size)?),
        }
        if allows(Kind::Image) {
            let images = engine.images()?;
            if images.resolve(name).is_ok() {
                return crate::images::inspect(&images, name);
            }
        }
        match allows(Kind::Network).then(|| engine.network(name)) {
            None | Some(Err(Error::NoSuchNetwork(_))) => {}
            // A volume comes before a network of the same name.
            Some(_) if allows(Kind::Volume) && engine.volume(name).is_ok() => {}
            Some(found) => return Ok(engine.inspect_network(&found?)?),
        }
        match allows(Kind::Volume).then(|| engine.volume(name)) {
            None | Some(Err(Error::NoSuchVolume(_))) => bail!("No such object: {name}"),
            Some(found) => Ok(engine.inspect_volume(&found?)),
        }
    }
}

/// Prints the objects that exist, and fails if any does not.
pub(crate) fn print_objects(
    names: &[String],
    format: Option<&str>,
    find: impl Fn(&str) -> Result<Value>,
) -> Result<ExitCode> {
    let mut objects = Vec::new();
    let code = for_each(names, |name| find(name).map(|object| objects.push(object)));
    print(&coracle_format::inspect(format, &objects)?).map(|()| code)
}
