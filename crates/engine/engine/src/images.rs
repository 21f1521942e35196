//! The image store with Docker's rules: what may be removed, and what a name stands for.

mod build_cache;
mod clusters;
mod describe;
mod filter;
mod workloads;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use coracle_bootstrap::DataDir;
use coracle_image::{Digest, ImageRecord, ImageStore, Reference};
use coracle_runtime::pod_containers;

pub use self::build_cache::{CacheFilter, CacheLimits};
pub use self::clusters::{Cluster, Node, needed_by};
pub use self::describe::{created_time, image_history, inspect_image};
pub use self::filter::ImageFilter;
use crate::{Engine, Error, Result};

/// The images of a data directory, which containers and pods use.
#[derive(Clone)]
pub struct LocalImages {
    /// Holds the images.
    pub store: ImageStore,
    data_dir: DataDir,
    runtime_dir: PathBuf,
    engine: Engine,
}

/// One effect of removing an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Removed {
    /// This name is gone.
    Untagged(String),
    /// The image with this ID is gone.
    Deleted(String),
}

/// What the removal of one name or ID amounts to.
#[derive(Debug)]
pub struct Removal {
    /// Whether the image was given by one of its names, rather than by its ID.
    pub is_name: bool,
    /// That name, if the image has another name and so stays.
    pub only_name: Option<Reference>,
    /// The containers and pods that would lose their image.
    pub users: Vec<String>,
}

impl LocalImages {
    /// `store` must be that of `data_dir`.
    #[must_use]
    pub fn new(store: ImageStore, data_dir: &Path) -> Self {
        Self {
            store,
            data_dir: DataDir::new(data_dir),
            runtime_dir: data_dir.join("node/runtime"),
            engine: Engine::at(data_dir),
        }
    }

    /// Adds a name to an image, and keeps the image from the kubelet's garbage collection. Returns its new record.
    pub fn tag(&self, image: &str, name: &str) -> Result<ImageRecord> {
        let id = self.store.resolve(image)?.id;
        if familiar(name).starts_with("sha256:") {
            return Err(Error::Invalid(
                "refusing to create an ambiguous tag using digest algorithm as name".to_owned(),
            ));
        }
        self.store.tag(id.as_str(), name)?;
        self.store.pin(id.as_str())?;
        Ok(self.store.resolve(id.as_str())?)
    }

    /// Returns the image ID and a description of each container and pod that uses an image.
    pub fn users(&self) -> Result<Vec<(String, String)>> {
        let container = |(id, image): (String, ImageRecord)| (image.id.to_string(), format!("container {id:.12}"));
        let pods = pod_containers(&self.runtime_dir)?.into_iter().filter(|container| container.is_live);
        let pods = pods.flat_map(|container| {
            let user = format!("pod {}", container.pod);
            container.image_ids.into_iter().map(move |id| (id, user.clone()))
        });
        Ok(self.store.leases()?.into_iter().map(container).chain(pods).collect())
    }

    /// Removes the content that nothing uses. Returns the bytes freed.
    pub fn collect(&self) -> Result<u64> {
        let layers_of_pods = || -> coracle_image::Result<BTreeSet<Digest>> {
            Ok(pod_containers(&self.runtime_dir)?.into_iter().flat_map(|container| container.layers).collect())
        };
        Ok(self.store.try_collect(layers_of_pods)?)
    }

    /// Returns the tags of the repository `name`, each with its image.
    pub fn tags_of(&self, name: &str) -> Result<Vec<(ImageRecord, Reference)>> {
        let repository = Reference::parse(name)?.name();
        let mut tags = Vec::new();
        for image in self.store.list() {
            let references = image.tags.iter().filter_map(|tag| Reference::parse(tag).ok());
            tags.extend(references.filter(|tag| tag.name() == repository).map(|tag| (image.clone(), tag)));
        }
        Ok(tags)
    }

    /// Returns the images that `names` stand for in `save`, each with the tags to save it under. A name without a tag stands
    /// for all tags of its repository.
    pub fn to_save(&self, names: &[String]) -> Result<Vec<(ImageRecord, Vec<Reference>)>> {
        let mut images = BTreeMap::<Digest, (ImageRecord, Vec<Reference>)>::new();
        for name in names {
            let tags = if has_tag(name) { Vec::new() } else { self.tags_of(name).unwrap_or_default() };
            let mut selected: Vec<_> = tags.into_iter().map(|(image, tag)| (image, Some(tag))).collect();
            if selected.is_empty() {
                let image = self.store.resolve(name)?;
                let tag = Reference::parse(name).ok().filter(|tag| image.tags.contains(&tag.to_string()));
                selected.push((image, tag));
            }
            for (image, tag) in selected {
                let (_, tags) = images.entry(image.id.clone()).or_insert((image, Vec::new()));
                tags.extend(tag.filter(|tag| !tags.contains(tag)));
            }
        }
        Ok(images.into_values().collect())
    }

    /// Finds out what removing `name`, a name or the ID of `image`, would do.
    pub fn removal(&self, image: &ImageRecord, name: &str) -> Result<Removal> {
        let is_name = !image.is_id(name) && self.store.find(name).is_some();
        let reference = Reference::parse(name).ok().filter(|_| is_name);
        let only_name = reference.filter(|it| {
            image.tags.iter().any(|tag| *tag != it.to_string()) || (it.digest.is_some() && image.digests.len() > 1)
        });
        let users = self.users()?.into_iter().filter(|(id, _)| only_name.is_none() && id == image.id.as_str());
        Ok(Removal { is_name, users: users.map(|(_, user)| user).collect(), only_name })
    }

    /// Removes a name, and the image if that was its last or an ID. Without `force`, fails if the image is in use or in
    /// several repositories. The image of a running container only loses its name. [`Self::collect`] frees the space.
    pub fn remove(&self, name: &str, force: bool) -> Result<Vec<Removed>> {
        let image = self.store.resolve(name)?;
        let Removal { is_name, only_name, users } = self.removal(&image, name)?;
        if let Some(reference) = only_name {
            self.store.remove(name)?;
            return Ok(vec![Removed::Untagged(reference.familiar())]);
        }
        if let Some(container) = self.running_user(&image)?.filter(|_| force || !is_name) {
            if !is_name {
                let problem = format!("image is being used by running container {container:.12}");
                return Err(Error::Conflict(format!(
                    "conflict: unable to delete {:.12} (cannot be forced) - {problem}",
                    image.id.hex()
                )));
            }
            self.store.untag(&image.id)?;
            return Ok(untagged(&image).collect());
        }

        let repositories: BTreeSet<_> = image.tags.iter().filter_map(|tag| Some(tag.rsplit_once(':')?.0)).collect();
        let problem = match users.first() {
            Some(user) if !force => format!("image is being used by {user}"),
            None if !force && repositories.len() > 1 => "image is referenced in multiple repositories".to_owned(),
            _ => return self.delete(&[image]),
        };
        let name = if is_name { name.to_owned() } else { format!("{:.12}", image.id.hex()) };
        Err(Error::Conflict(format!("conflict: unable to delete {name} (must be forced) - {problem}")))
    }

    /// Removes the images that pass all filters and that no container or pod uses, apart from those `needed` by
    /// [`Self::clusters`]. Returns the bytes freed too.
    pub fn prune(&self, filters: &[ImageFilter], needed: &BTreeSet<Digest>) -> Result<(Vec<Removed>, u64)> {
        let used = BTreeSet::from_iter(self.users()?.into_iter().map(|(id, _)| id));
        let mut unused = self.store.list();
        unused.retain(|image| !needed.contains(&image.id) && !used.contains(image.id.as_str()));
        unused.retain(|image| {
            let config = self.store.image_config(&image.id).unwrap_or_default();
            let name = image.tags.first().map(|tag| familiar(tag)).unwrap_or_default();
            filters.iter().all(|filter| filter.matches(image, &config, &name))
        });
        let removed = self.delete(&unused)?;

        // A partial download has no label, name or age that a filter could select.
        let is_unfiltered = filters.iter().all(|filter| matches!(filter, ImageFilter::Dangling(_)));
        let of_downloads = if is_unfiltered { self.store.remove_partial_downloads()? } else { 0 };
        Ok((removed, of_downloads + self.collect()?))
    }

    fn delete(&self, images: &[ImageRecord]) -> Result<Vec<Removed>> {
        self.store.remove_all(images)?;
        Ok(images.iter().flat_map(|image| untagged(image).chain([Removed::Deleted(image.id.to_string())])).collect())
    }

    /// Returns the ID of a running container that has the image.
    fn running_user(&self, image: &ImageRecord) -> Result<Option<String>> {
        let mut users = self.store.leases()?.into_iter().filter(|(_, leased)| leased.id == image.id).map(|(id, _)| id);
        Ok(users.find(|id| self.engine.load(id).is_ok_and(|container| container.status.phase.is_active())))
    }
}

fn untagged(image: &ImageRecord) -> impl Iterator<Item = Removed> {
    image.tags.iter().chain(&image.digests).map(|name| Removed::Untagged(familiar(name)))
}

/// Returns a stored name as Docker prints it.
#[must_use]
pub fn familiar(name: &str) -> String {
    Reference::parse(name).map_or_else(|_| name.to_owned(), |reference| reference.familiar())
}

/// Returns whether an image name states a tag or a digest.
#[must_use]
pub fn has_tag(name: &str) -> bool {
    name.rsplit('/').next().is_some_and(|last| last.contains(':'))
}
