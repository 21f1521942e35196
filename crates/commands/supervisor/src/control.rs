//! The root-only control socket through which commands manage the node's images.

use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use coracle_bootstrap::control::{ImageRow, MESSAGE_BYTES_MAX, Request, Response, socket_path};
use coracle_cri::ImageService as _;
use coracle_image::{Credentials, ImageRecord, ImageStore};
use coracle_runtime::Runtime;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};

use crate::cluster::Scope;

/// Minimum length of an image ID prefix; a shorter string could be an image name.
const ID_DIGITS_MIN: usize = 6;

/// Serves requests until the cluster stops.
pub(crate) fn serve(instance: &str, runtime: &Arc<Runtime>, scope: &Scope) -> Result<()> {
    let path = socket_path(instance);
    if let Some(folder) = path.parent() {
        std::fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
    }
    // The data directory lock guarantees that no other process listens on this socket.
    let _ = std::fs::remove_file(&path);
    let listener = UnixListener::bind(&path).with_context(|| format!("listen on {}", path.display()))?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))?;
    let runtime = runtime.clone();
    let tasks = scope.tasks.clone();
    let accept = async move {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    tasks.spawn(answer(runtime.clone(), stream));
                }
                Err(error) => {
                    tracing::warn!(%error, "control socket");
                    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                }
            }
        }
    };
    scope.tasks.spawn(scope.stop.clone().run_until_cancelled_owned(accept));
    Ok(())
}

async fn answer(runtime: Arc<Runtime>, stream: UnixStream) {
    let (read, mut write) = stream.into_split();
    let mut line = String::new();
    let limit = u64::try_from(MESSAGE_BYTES_MAX).unwrap_or(u64::MAX);
    if BufReader::new(read.take(limit)).read_line(&mut line).await.is_err() {
        return;
    }
    let answer = match coracle_json::from_str(&line) {
        Ok(request) => match handle(&runtime, request).await {
            Ok(images) => Response::Images(images),
            Err(error) => Response::Failed(format!("{error:#}")),
        },
        Err(error) => Response::Failed(format!("not a request: {error}")),
    };
    let mut bytes = coracle_json::to_vec(&answer).expect("answers are plain data");
    bytes.push(b'\n');
    // The client may have disconnected.
    let _ = write.write_all(&bytes).await;
}

async fn handle(runtime: &Arc<Runtime>, request: Request) -> Result<Vec<ImageRow>> {
    let images = runtime.images().clone();
    match request {
        Request::ListImages => Ok(images.list().iter().flat_map(rows).collect()),
        Request::LoadImage { path, name } => {
            let store = images.clone();
            let loaded = tokio::task::spawn_blocking(move || store.load(&path, name.as_deref())).await??;
            loaded.iter().try_for_each(|image| images.pin(image.id.as_str()))?;
            Ok(loaded.iter().flat_map(rows).collect())
        }
        Request::PullImage { image, credentials } => {
            let id = pull(&images, &image, credentials).await?.id.to_string();
            images.pin(&id)?;
            Ok(vec![ImageRow { name: image, id, digest: String::new(), size: 0 }])
        }
        Request::RemoveImage { image, force } => {
            let image = full_id(&images, image);
            let record = images.find(&image).with_context(|| format!("image {image:?} is not on this node"))?;
            let pods = runtime.pods_using_image(record.id.as_str());
            let goes = record.tags.len() < 2 || record.is_id(&image);
            if let (true, false, Some(pod)) = (goes, force, pods.first()) {
                let others = match pods.len() {
                    1 => ": delete it first".to_owned(),
                    more => format!(" and {} more: delete them first", more - 1),
                };
                anyhow::bail!("image {image:?} is used by pod {pod}{others}, or add --force");
            }
            runtime.remove_image(&image).await?;
            Ok(Vec::new())
        }
        Request::TagImage { image, name } => {
            images.tag(&full_id(&images, image), &name)?;
            images.pin(&name)?;
            Ok(images.find(&name).iter().flat_map(rows).collect())
        }
    }
}

/// Tries the caller's credentials in turn. A caller without any gets the node's.
async fn pull(images: &ImageStore, image: &str, mut candidates: Vec<Credentials>) -> Result<ImageRecord> {
    if candidates.is_empty() {
        candidates = images.config().node_credentials.lookup(image).await;
    }
    let mut candidates = candidates.into_iter();
    let mut result = images.pull(image, &candidates.next().unwrap_or_default()).await;
    while let (Err(_), Some(credentials)) = (&result, candidates.next()) {
        result = images.pull(image, &credentials).await;
    }
    Ok(result?)
}

/// Expands an unambiguous ID prefix, as shown by `image ls`, to the full ID.
fn full_id(images: &ImageStore, image: String) -> String {
    let is_hex = image.len() >= ID_DIGITS_MIN && image.bytes().all(|byte| byte.is_ascii_hexdigit());
    if !is_hex || images.find(&image).is_some() {
        return image;
    }
    let known = images.list();
    let mut fits = known.iter().filter(|record| record.id.hex().starts_with(&image));
    match (fits.next(), fits.next()) {
        (Some(one), None) => one.id.to_string(),
        _ => image,
    }
}

/// Returns the digest in the repository of `name`, which may be that of a multi-platform index, or else the manifest
/// digest.
fn digest_of(record: &ImageRecord, name: &str) -> String {
    let repository = name.rsplit_once(':').map_or(name, |(repository, _)| repository);
    let found = record.digests.iter().filter_map(|digest| digest.split_once('@'));
    let own = found.into_iter().find(|(known, _)| *known == repository);
    own.map_or_else(|| record.manifest.to_string(), |(_, digest)| digest.to_owned())
}

fn rows(record: &ImageRecord) -> Vec<ImageRow> {
    let row = |name: &str| ImageRow {
        name: name.to_owned(),
        id: record.id.to_string(),
        digest: digest_of(record, name),
        size: record.size,
    };
    if record.tags.is_empty() { vec![row("")] } else { record.tags.iter().map(|tag| row(tag)).collect() }
}
