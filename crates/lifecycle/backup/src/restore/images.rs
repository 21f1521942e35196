//! Loads the images of a backup into this machine's store.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use anyhow::Result;
use coracle_bootstrap::DataDir;
use coracle_image::{BadImage, Error, ImageStore};

use crate::archive::Section;
use crate::wire::printable;
use crate::{Backup, Report, wait};

impl Backup {
    /// Loads the images of all nodes on this machine. A name that it has keeps its present image.
    pub fn restore_images(&self, data_dir: &DataDir, report: &mut Report) -> Result<()> {
        if self.summary.images.is_empty() {
            report.note(format!("{} holds no images", self.location));
        }
        self.load_images(data_dir, &|_| true, report)
    }

    /// Returns a line for each image that [`Self::restore_images`] would consider. It does not open the image store.
    #[must_use]
    pub fn describe_images(&self) -> Vec<String> {
        let tags = BTreeSet::from_iter(self.summary.images.iter().flat_map(|(_, tags)| tags));
        tags.iter().map(|tag| format!("load the image {}, unless that name exists", printable(tag))).collect()
    }

    /// Loads the images of the nodes that are wanted. An image that fails does not stop the others.
    pub(super) fn load_images(
        &self,
        data_dir: &DataDir,
        is_wanted: &dyn Fn(&str) -> bool,
        report: &mut Report,
    ) -> Result<()> {
        if !self.summary.images.iter().any(|(node, _)| is_wanted(node)) {
            return Ok(());
        }

        let store = wait(coracle_instance::configs::open_images(data_dir, Default::default()))?;
        let mut present = BTreeMap::new();
        for image in store.list() {
            present.extend(image.tags.iter().map(|tag| (tag.clone(), image.id.to_string())));
        }

        self.read_again(&mut |section, archive| {
            let Section::Images { node, mut tags } = section else { return Ok(()) };
            tags.retain(|tag| !present.contains_key(tag));
            if is_wanted(&node) && !tags.is_empty() {
                match load(&store, archive, &present, report) {
                    Ok(loaded) if loaded.is_empty() => {}
                    Ok(loaded) => {
                        report.note(format!("images from node {node}: {}", Vec::from_iter(loaded).join(", ")))
                    }
                    Err(error) => report.fail(format!("load {} of node {node}: {error:#}", tags.join(", "))),
                }
            }
            Ok(())
        })
    }
}

/// Returns the names that are new. `present` has the image of each name that is not.
fn load(
    store: &ImageStore,
    archive: &mut (dyn Read + Send),
    present: &BTreeMap<String, String>,
    report: &mut Report,
) -> Result<BTreeSet<String>> {
    let loaded = store.load_each(archive);
    for (tag, id) in present {
        if store.find(tag).is_some_and(|image| image.id.as_str() != id) {
            store.tag(id, tag)?;
        }
    }

    let mut images = Vec::new();
    for outcome in loaded? {
        match outcome {
            Ok(image) => images.push(image),
            // Another attempt would fail too, so the restore goes on without this image.
            Err(BadImage { name, error: Error::Corrupt(reason) }) => {
                report
                    .losses
                    .push(printable(&format!("image {name} is left out, so build or load it again: {reason}")));
            }
            Err(BadImage { name, error }) => report.fail(format!("load {}: {error}", printable(&name))),
        }
    }

    images.iter().try_for_each(|image| store.pin(image.id.as_str()))?;
    Ok(images.into_iter().flat_map(|image| image.tags).filter(|tag| !present.contains_key(tag)).collect())
}
