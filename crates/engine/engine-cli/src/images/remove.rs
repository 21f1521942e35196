//! `rmi`, `image prune` and `builder prune`.

use std::io::Write as _;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use coracle_engine::Error;
use coracle_engine::images::{ImageFilter, Removed};
use coracle_format::human_size;
use coracle_location::ClusterLocation;

use super::for_each;
use super::store::Store;

#[derive(Debug, Args)]
pub struct RemoveOptions {
    #[command(flatten)]
    location: ClusterLocation,
    /// Removes an image that is in use or in several repositories. Its containers and pods keep running.
    #[arg(long, short)]
    force: bool,
    /// Names or IDs. A name removes the image only if it is its last.
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
}

#[derive(Debug, Args)]
pub struct PruneOptions {
    #[command(flatten)]
    location: ClusterLocation,
    /// Removes unused images that have a tag too.
    #[arg(long, short)]
    all: bool,
    /// until=TIME, label=KEY[=VALUE] or label!=KEY[=VALUE]. May be repeated.
    #[arg(long)]
    filter: Vec<String>,
    /// Does not prompt for confirmation.
    #[arg(long, short)]
    force: bool,
}

#[derive(Debug, Args)]
pub struct PruneCacheOptions {
    #[command(flatten)]
    location: ClusterLocation,
    /// Accepted for compatibility: the whole cache is always removed.
    #[arg(long, short)]
    all: bool,
    /// Does not prompt for confirmation.
    #[arg(long, short)]
    force: bool,
}

pub(super) fn remove(options: &RemoveOptions) -> Result<ExitCode> {
    let images = Store::open(&options.location)?.local();
    let code = for_each(&options.images, |name| {
        match images.remove(name, options.force) {
            Err(Error::Image(coracle_image::Error::NotFound(message))) if options.force => {
                complain!("coracle: {message}");
            }
            removed => print(&removed?, ["Untagged", "Deleted"]),
        }
        Ok(())
    });
    images.collect()?;
    Ok(code)
}

fn print(removed: &[Removed], [untagged, deleted]: [&str; 2]) {
    for effect in removed {
        match effect {
            Removed::Untagged(name) => output!("{untagged}: {name}\n"),
            Removed::Deleted(id) => output!("{deleted}: {id}\n"),
        }
    }
}

pub(super) fn prune(options: &PruneOptions) -> Result<()> {
    let images = Store::open(&options.location)?.local();
    let filters = options.filter.iter().map(|text| ImageFilter::parse(text, &images.store));
    let mut filters = filters.collect::<Result<Vec<_>, _>>()?;
    filters.extend((!options.all).then_some(ImageFilter::Dangling(true)));
    let subject = if options.all { "all images that no container or pod uses" } else { "all dangling images" };
    if !options.force && !confirm(subject)? {
        return Ok(());
    }
    let (removed, freed) = super::nodes::prune(&options.location, &images, &filters)?;
    if !removed.is_empty() {
        output!("Deleted Images:\n");
        print(&removed, ["untagged", "deleted"]);
        output!("\n");
    }
    output!("Total reclaimed space: {}\n", human_size(freed));
    Ok(())
}

pub(super) fn prune_cache(options: &PruneCacheOptions) -> Result<()> {
    let images = Store::open(&options.location)?.local();
    if options.force || confirm("all build cache")? {
        output!("Total reclaimed space: {}\n", human_size(images.prune_build_cache(&[], Default::default())?.1));
    }
    Ok(())
}

fn confirm(subject: &str) -> Result<bool> {
    write!(std::io::stderr(), "WARNING! This will remove {subject}.\nAre you sure you want to continue? [y/N] ")?;
    let mut response = String::new();
    std::io::stdin().read_line(&mut response)?;
    Ok(["y", "yes"].contains(&response.trim().to_ascii_lowercase().as_str()))
}
