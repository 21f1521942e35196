//! `rmi`, `image prune` and `builder prune`.

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Args;
use coracle_format::human_size;
use coracle_image::{ImageRecord, Reference};
use coracle_location::ClusterLocation;

use super::filter::Filter;
use super::store::Store;
use super::{familiar, for_each, short_id};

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
    let store = Store::open(&options.location)?;
    let users = store.users()?;
    let code = for_each(&options.images, |name| match store.images.resolve(name) {
        Err(coracle_image::Error::NotFound(message)) if options.force => {
            eprintln!("coracle: {message}");
            Ok(())
        }
        image => remove_one(&store, &image?, name, &users, options.force),
    });
    store.collect()?;
    Ok(code)
}

/// What the removal of one name or ID amounts to.
pub(super) struct Removal<'a> {
    /// Whether the image was given by one of its names, rather than by its ID.
    pub is_name: bool,
    /// That name, if the image has another tag and so stays.
    pub only_name: Option<Reference>,
    /// The containers and pods that would lose their image.
    pub users: Vec<&'a str>,
}

impl<'a> Removal<'a> {
    /// `users` are those of [`Store::users`].
    pub fn of(store: &Store, image: &ImageRecord, name: &str, users: &'a [(String, String)]) -> Self {
        let is_name = !image.is_id(name) && store.images.find(name).is_some();
        let reference = Reference::parse(name).ok().filter(|_| is_name);
        let only_name = reference.filter(|it| image.tags.iter().any(|tag| *tag != it.to_string()));
        let users = users.iter().filter(|(id, _)| only_name.is_none() && id == image.id.as_str());
        Self { is_name, users: users.map(|(_, user)| user.as_str()).collect(), only_name }
    }
}

fn remove_one(store: &Store, image: &ImageRecord, name: &str, users: &[(String, String)], force: bool) -> Result<()> {
    let Removal { is_name, only_name, users } = Removal::of(store, image, name, users);
    if let Some(reference) = only_name {
        store.images.remove(name)?;
        output!("Untagged: {}\n", reference.familiar());
        return Ok(());
    }
    let conflict =
        format!("conflict: unable to delete {} (must be forced)", if is_name { name } else { short_id(&image.id) });
    let repositories: BTreeSet<_> = image.tags.iter().filter_map(|tag| Some(tag.rsplit_once(':')?.0)).collect();
    match users.first() {
        _ if force => {}
        Some(user) => bail!("{conflict} - image is being used by {user}"),
        None if repositories.len() > 1 => bail!("{conflict} - image is referenced in multiple repositories"),
        None => {}
    }
    delete(store, image, ["Untagged", "Deleted"])
}

fn delete(store: &Store, image: &ImageRecord, [untagged, deleted]: [&str; 2]) -> Result<()> {
    store.images.remove(image.id.as_str())?;
    image.tags.iter().chain(&image.digests).for_each(|name| output!("{untagged}: {}\n", familiar(name)));
    output!("{deleted}: {}\n", image.id);
    Ok(())
}

pub(super) fn prune(options: &PruneOptions) -> Result<()> {
    let store = Store::open(&options.location)?;
    let mut filters =
        options.filter.iter().map(|text| Filter::parse(text, &store.images)).collect::<Result<Vec<_>>>()?;
    filters.extend((!options.all).then_some(Filter::Dangling(true)));
    let subject = if options.all { "all images that no container or pod uses" } else { "all dangling images" };
    if !options.force && !confirm(subject)? {
        return Ok(());
    }
    let (users, mut images) = (store.users()?, store.images.list());
    images.retain(|image| {
        let config = store.images.image_config(&image.id).unwrap_or_default();
        let name = image.tags.first().map(|tag| familiar(tag)).unwrap_or_default();
        users.iter().all(|(id, _)| id != image.id.as_str())
            && filters.iter().all(|it| it.matches(image, &config, &name))
    });
    if !images.is_empty() {
        output!("Deleted Images:\n");
        images.iter().try_for_each(|image| delete(&store, image, ["untagged", "deleted"]))?;
        output!("\n");
    }
    output!("Total reclaimed space: {}\n", human_size(store.collect()?));
    Ok(())
}

pub(super) fn prune_cache(options: &PruneCacheOptions) -> Result<()> {
    let store = Store::open(&options.location)?;
    if options.force || confirm("all build cache")? {
        let freed = store.images.prune_build_cache()? + store.collect()?;
        output!("Total reclaimed space: {}\n", human_size(freed));
    }
    Ok(())
}

fn confirm(subject: &str) -> Result<bool> {
    eprint!("WARNING! This will remove {subject}.\nAre you sure you want to continue? [y/N] ");
    let mut response = String::new();
    std::io::stdin().read_line(&mut response)?;
    Ok(["y", "yes"].contains(&response.trim().to_ascii_lowercase().as_str()))
}
