//! What `reset` leaves of a data directory: all that commands have stored there, and nothing that pods have.

use anyhow::Result;
use coracle_bootstrap::DataDir;
use coracle_engine::images::LocalImages;
use coracle_image::{Config, ImageRecord, ImageStore};
use coracle_well_known::names::DEMO_IMAGE;

/// The images that are the cluster's. They must be found before its records of pulls are deleted.
pub(super) struct Engine {
    data_dir: DataDir,
    store: Option<ImageStore>,
    of_cluster: Vec<ImageRecord>,
}

impl Engine {
    /// Returns `None` if the directory has no container, volume or image of the user.
    pub fn find(data_dir: &DataDir) -> Result<Option<Self>> {
        let dir = data_dir.node().join("images");
        let store = dir.exists().then(|| ImageStore::open(Config { dir, ..Config::default() })).transpose()?;
        let kubelet = data_dir.node().join("kubelet");
        // Without its record, an image that needed a pull secret would be open to the next cluster's pods.
        let is_public = |image: &ImageRecord| coracle_kubelet::is_image_public(&kubelet, "", image.id.as_str());
        let images = store.iter().flat_map(ImageStore::list);
        let is_named = coracle_bootstrap::named::name_of(data_dir.root()).is_some();
        let (own, of_cluster): (Vec<_>, Vec<_>) =
            images.partition(|image| is_of_user(image, is_named) && is_public(image));

        let has_entries = |dir| data_dir.root().join(dir).read_dir().is_ok_and(|mut entries| entries.next().is_some());
        let is_used = !own.is_empty() || has_entries("engine/containers") || has_entries("engine/volumes");
        Ok(is_used.then(|| Self { data_dir: data_dir.clone(), store, of_cluster }))
    }

    /// Removes the cluster's images. A container's lease keeps the content that it needs.
    pub fn remove_cluster_images(&self) -> Result<()> {
        let Some(store) = &self.store else { return Ok(()) };
        self.of_cluster.iter().try_for_each(|image| store.remove(image.id.as_str()))?;
        LocalImages::new(store.clone(), self.data_dir.root()).collect()?;
        Ok(())
    }

    pub fn print_note(&self) {
        let root = crate::commands::up::shell_word(&self.data_dir.root().to_string_lossy());
        say!("The containers, volumes and images that were stored in it were kept.");
        say!("  To use them, add --data-dir {root} to a command such as `coracle volume ls`.");
        say!("  To remove them, run `coracle reset --yes --keep-engine=false --data-dir {root}`.");
    }
}

/// What was pushed to a named cluster's registry goes with that. Any other data directory is also an engine's, where the
/// user may have built an image with such a name.
fn is_of_user(image: &ImageRecord, is_named_cluster: bool) -> bool {
    let is_own_name = |name: &String| name != DEMO_IMAGE && !(is_named_cluster && name.starts_with("localhost:"));
    image.pinned && !image.copied && image.tags.iter().any(is_own_name)
}
