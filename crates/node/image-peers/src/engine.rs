//! Gives a cluster the images of its user's engine. Pods run copies, so either side can be removed without the other.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use coracle_image::{Config, Digest, Error, ImageRecord, ImageStore, Platform, Reference, Result};
use coracle_tasks::{blocking, locked, warn_limited};

use crate::choice::{Offer, Present, choose};

const FOLLOW_INTERVAL: Duration = Duration::from_secs(5);

/// Which image a name means if commands have put one into each store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Precedence {
    /// The one that was created last.
    Newer,
    /// The cluster's.
    Cluster,
}

/// The image store of the engine, which need not exist, as a cluster sees it.
pub struct EngineImages {
    own: ImageStore,
    dir: PathBuf,
    precedence: Precedence,
    is_public: Box<dyn Fn(&str, &str) -> bool + Send + Sync>,
    /// The tags that other nodes have asked for since the last round of [`Self::follow`].
    requested: Mutex<BTreeSet<String>>,
    /// Replicas wait for one copy.
    copying: tokio::sync::Mutex<()>,
}

impl EngineImages {
    /// `own` is the cluster's store, and `dir` the engine's. `is_public` takes a name and an ID in the latter, and says
    /// whether pods need no pull secret for that image.
    #[must_use]
    pub fn new(
        own: ImageStore,
        dir: PathBuf,
        precedence: Precedence,
        is_public: Box<dyn Fn(&str, &str) -> bool + Send + Sync>,
    ) -> Self {
        Self { own, dir, precedence, is_public, requested: Mutex::default(), copying: Default::default() }
    }

    /// Makes `name` mean what it does in the engine, and returns that image's ID, or `None` if the engine has none to offer.
    #[coracle_tasks::boxed]
    pub async fn update(&self, name: &str) -> Result<Option<Digest>> {
        match blocking(|| self.find(name)) {
            Some((_, image)) if blocking(|| self.has(name, &image)) => return Ok(Some(image.id)),
            Some(_) => {}
            None => return Ok(None),
        }

        let _copying = self.copying.lock().await;
        // The name may have moved during the wait.
        let Some((source, image)) = blocking(|| self.find(name)) else { return Ok(None) };
        let reference = Reference::parse(name).ok().filter(|_| !image.is_id(name));
        // A tag beside a digest was not resolved, so it may stand for another image.
        let reference = reference.map(|it| Reference { tag: it.tag.filter(|_| it.digest.is_none()), ..it });
        let own = self.own.clone();
        let copy = move || own.copy_from_store(&source, &image, reference.as_slice()).map(|()| Some(image.id));
        coracle_tasks::spawn_blocking(copy)
            .await
            .map_err(|error| Error::Corrupt(format!("the copy was interrupted: {error}")))?
    }

    /// Copies the engine's image if the cluster has none of that name. A failure is only logged.
    pub async fn preload(&self, name: &str) {
        if blocking(|| self.own.find(name)).is_none() {
            self.refresh(name).await;
        }
    }

    /// Keeps the tags that pods have used current, for the Node's status and for backups. Never returns.
    #[coracle_tasks::boxed]
    pub async fn follow(self: Arc<Self>) {
        let mut seen = None;
        loop {
            tokio::time::sleep(FOLLOW_INTERVAL).await;
            let mut names = std::mem::take(&mut *locked(&self.requested));
            let changed_at = blocking(|| self.changed_at());
            if std::mem::replace(&mut seen, changed_at) != changed_at {
                names.extend(blocking(|| self.own.list()).into_iter().filter(|it| it.copied).flat_map(|it| it.tags));
            }

            for name in names {
                self.refresh(&name).await;
            }
        }
    }

    /// Returns the engine's store and its image, if that is what `name` is to mean. Blocks.
    pub(crate) fn find(&self, name: &str) -> Option<(ImageStore, ImageRecord)> {
        self.changed_at()?;
        let source = match ImageStore::open(Config { dir: self.dir.clone(), ..Config::default() }) {
            Ok(source) => source,
            Err(error) => {
                warn_limited!(%error, "failed to open the engine's images");
                return None;
            }
        };
        let image = source.find(name).map(|it| source.repaired(it));
        let image = image.filter(|it| it.pinned && !it.foreign && source.has_archives(it))?;
        // The pull may have needed the user's credentials, and was not made in this cluster's context.
        if self.precedence == Precedence::Cluster && is_from_registry(name, &image) {
            return None;
        }

        let own = self.own.find(name).filter(|it| it.pinned && !it.copied);
        if !(self.is_public)(name, image.id.as_str()) || (own.is_some() && self.precedence == Precedence::Cluster) {
            return None;
        }

        // An image that was built for another platform may run in an emulator.
        let offer = Offer { architecture: String::new(), ..Offer::of(&source, &image).ok()? };
        let present = own.and_then(|own| Some(Present { offer: Offer::of(&self.own, &own).ok()?, is_own: true }));
        choose(present.as_ref(), &[offer], &Platform::native().architecture, true).map(|_| (source, image))
    }

    /// Has [`Self::follow`] copy an image that a pod on another node uses.
    pub(crate) fn request(&self, name: &str) {
        locked(&self.requested).extend(Reference::parse_tag(name).ok().map(|tag| tag.to_string()));
    }

    async fn refresh(&self, name: &str) {
        if let Err(error) = self.update(name).await {
            warn_limited!(%error, object = name, "failed to copy an image of the engine");
        }
    }

    fn has(&self, name: &str, image: &ImageRecord) -> bool {
        self.own.find(name).is_some_and(|own| own.id == image.id && self.own.image_config(&own.id).is_ok())
    }

    /// Returns `None` without a store. Its index is replaced by a rename, which changes the directory.
    fn changed_at(&self) -> Option<SystemTime> {
        self.dir.metadata().and_then(|metadata| metadata.modified()).ok()
    }
}

/// Returns whether `name` is a name of the image in a registry, or the ID of an image that has one.
fn is_from_registry(name: &str, image: &ImageRecord) -> bool {
    let repository = Reference::parse(name).ok().filter(|_| !image.is_id(name)).map(|it| format!("{}@", it.name()));
    image.digests.iter().any(|digest| repository.as_ref().is_none_or(|prefix| digest.starts_with(prefix)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tells_the_names_of_a_registry_from_those_of_commands() {
        let id = format!("sha256:{}", "a".repeat(64));
        let record = coracle_json::json!({"id": id.as_str(), "manifest": id.as_str(), "size": 0, "layers": [], "tags": [],
            "digests": [format!("registry.test/private@{id}")]});
        let image: ImageRecord = coracle_json::from_str(&record.to_string()).expect("a record");

        let names = ["registry.test/private:1", &id, "built:1"];
        assert_eq!(names.map(|name| is_from_registry(name, &image)), [true, true, false]);
    }
}
