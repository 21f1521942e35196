//! Handles the requests of `coracle image` while no node runs.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use coracle_bootstrap::DataDir;
use coracle_bootstrap::control::{ImageRow, Request, check_no_users};

use super::store::{Store, open_store};
use super::transfer::try_each;

/// Returns what the node would.
pub(crate) async fn handle(data_dir: DataDir, request: &Request) -> Result<Vec<ImageRow>> {
    let store = Store { images: open_store(&data_dir)?, data_dir };
    let images = &store.images;
    match request {
        Request::ListImages => Ok(images.list().iter().flat_map(ImageRow::of).collect()),
        Request::LoadImage { path, name } => {
            let loaded = store.collect_on_error(images.load(path, name.as_deref()).map_err(Into::into))?;
            loaded.iter().try_for_each(|image| images.pin(image.id.as_str()))?;
            Ok(loaded.iter().flat_map(ImageRow::of).collect())
        }
        Request::PullImage { image, credentials } => {
            let id = try_each(credentials, |credentials| images.pull(image, credentials)).await?.id.to_string();
            images.pin(&id)?;
            Ok(vec![ImageRow { name: image.clone(), id, digest: String::new(), size: 0 }])
        }
        Request::RemoveImage { image, force } => remove(&store, image, *force).map(|()| Vec::new()),
        Request::TagImage { image, name } => {
            images.tag(images.resolve(image)?.id.as_str(), name)?;
            images.pin(name)?;
            Ok(images.find(name).iter().flat_map(ImageRow::of).collect())
        }
    }
}

fn remove(store: &Store, image: &str, force: bool) -> Result<()> {
    let record = match store.images.resolve(image) {
        Err(coracle_image::Error::NotFound(_)) => bail!("image {image:?} is not on this node"),
        other => other?,
    };
    let is_name = !record.is_id(image) && store.images.find(image).is_some();
    if !force && (record.tags.len() < 2 || !is_name) {
        let users = store.users()?.into_iter().filter(|(id, _)| id == record.id.as_str());
        let users: BTreeSet<_> = users.map(|(_, user)| user).collect();
        check_no_users(image, &Vec::from_iter(users))?;
    }
    store.images.remove(if is_name { image } else { record.id.as_str() })?;
    store.collect().map(drop)
}
