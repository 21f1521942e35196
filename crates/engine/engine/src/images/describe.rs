//! Describes images as Docker does.

use coracle_image::{History, ImageRecord, ImageStore};
use coracle_json::{Value, json};
use jiff::Timestamp;

use super::familiar;
use crate::Result;

/// Describes an image as `docker image inspect` does.
pub fn inspect_image(store: &ImageStore, name: &str) -> Result<Value> {
    let image = store.resolve(name)?;
    let config = store.image_config(&image.id)?;
    // Templates expect these fields even if the image does not set them.
    let mut process =
        json!({"User": "", "WorkingDir": "", "Labels": null, "Volumes": null, "OnBuild": null, "ExposedPorts": null});
    for (field, value) in coracle_json::to_value(&config.config)?.as_object().into_iter().flatten() {
        let is_empty = value.as_array().is_some_and(|items| items.is_empty());
        process[field.as_str()] = if is_empty { Value::Null } else { value.clone() };
    }
    let [tags, digests] =
        [&image.tags, &image.digests].map(|names| names.iter().map(|it| familiar(it)).collect::<Vec<_>>());
    let lower: Vec<_> = store.layer_dirs(&image.layers).iter().rev().map(|dir| dir.display().to_string()).collect();
    Ok(json!({
        "Id": image.id,
        "RepoTags": tags,
        "RepoDigests": digests,
        "Parent": "",
        "Comment": config.history.last().map_or("", |entry| &entry.comment),
        "Created": config.created,
        "Author": config.author,
        "Config": process,
        "Architecture": config.architecture,
        "Variant": config.variant,
        "Os": config.os,
        "Size": store.layer_sizes(&image).iter().sum::<u64>(),
        "GraphDriver": {"Name": "overlay2", "Data": {"LowerDir": lower.join(":")}},
        "RootFS": {"Type": "layers", "Layers": config.rootfs.diff_ids},
    }))
}

/// Returns the steps that made an image, the oldest first, each with the bytes that it added.
pub fn image_history(store: &ImageStore, image: &ImageRecord) -> Result<Vec<(History, u64)>> {
    let config = store.image_config(&image.id)?;
    let mut sizes = store.layer_sizes(image).into_iter();
    let mut entries = config.history;
    if entries.is_empty() {
        entries = vec![History { created: config.created, ..History::default() }; config.rootfs.diff_ids.len()];
    }
    let with_size = |entry: History| {
        let size = if entry.empty_layer { 0 } else { sizes.next().unwrap_or_default() };
        (entry, size)
    };
    Ok(entries.into_iter().map(with_size).collect())
}

/// Parses the creation time of an image. One that is missing is the epoch.
#[must_use]
pub fn created_time(text: &str) -> Timestamp {
    text.parse().unwrap_or(Timestamp::UNIX_EPOCH)
}
