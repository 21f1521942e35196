//! The root-only control socket through which commands manage the node's images.

use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use coracle_bootstrap::control::{ImageRow, MESSAGE_BYTES_MAX, Request, Response, check_no_users, socket_path};
use coracle_cri::ImageService as _;
use coracle_image::{Credentials, ImageRecord, ImageStore};
use coracle_instance::Scope;
use coracle_runtime::Runtime;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};

/// Minimum length of an image ID prefix; a shorter string could be an image name.
const ID_DIGITS_MIN: usize = 6;

/// Serves requests until the cluster stops.
pub(crate) fn serve(instance: &str, runtime: &Arc<Runtime>, scope: &Scope) -> Result<()> {
    let path = socket_path(instance);
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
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
                    tasks.spawn(respond(runtime.clone(), stream));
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

async fn respond(runtime: Arc<Runtime>, stream: UnixStream) {
    let (read, mut write) = stream.into_split();
    let mut line = String::new();
    let limit = u64::try_from(MESSAGE_BYTES_MAX).unwrap_or(u64::MAX);
    if BufReader::new(read.take(limit)).read_line(&mut line).await.is_err() {
        return;
    }
    let response = match coracle_json::from_str(&line) {
        Ok(request) => match handle(&runtime, request).await {
            Ok(images) => Response::Images(images),
            Err(error) => Response::Failed(format!("{error:#}")),
        },
        Err(error) => Response::Failed(format!("not a request: {error}")),
    };
    let mut bytes = coracle_json::to_vec(&response).expect("responses are plain data");
    bytes.push(b'\n');
    // The client may have disconnected.
    let _ = write.write_all(&bytes).await;
}

async fn handle(runtime: &Arc<Runtime>, request: Request) -> Result<Vec<ImageRow>> {
    let images = runtime.images().clone();
    match request {
        Request::ListImages => Ok(images.list().iter().flat_map(ImageRow::of).collect()),
        Request::LoadImage { path, name } => {
            let store = images.clone();
            let loaded = tokio::task::spawn_blocking(move || store.load(&path, name.as_deref())).await??;
            loaded.iter().try_for_each(|image| images.pin(image.id.as_str()))?;
            Ok(loaded.iter().flat_map(ImageRow::of).collect())
        }
        Request::PullImage { image, credentials } => {
            let id = pull(&images, &image, credentials).await?.id.to_string();
            images.pin(&id)?;
            Ok(vec![ImageRow { name: image, id, digest: String::new(), size: 0 }])
        }
        Request::RemoveImage { image, force } => {
            let image = full_id(&images, image);
            let record = images.find(&image).with_context(|| format!("image {image:?} is not on this node"))?;
            if !force && (record.tags.len() < 2 || record.is_id(&image)) {
                check_unused(runtime, &image, &record)?;
            }
            runtime.remove_image(&image).await?;
            Ok(Vec::new())
        }
        Request::TagImage { image, name } => {
            images.tag(&full_id(&images, image), &name)?;
            images.pin(&name)?;
            Ok(images.find(&name).iter().flat_map(ImageRow::of).collect())
        }
    }
}

/// Fails if a pod or a container of the engine uses the image.
fn check_unused(runtime: &Runtime, image: &str, record: &ImageRecord) -> Result<()> {
    let pods = runtime.pods_using_image(record.id.as_str()).into_iter().map(|pod| format!("pod {pod}"));
    let leases = runtime.images().leases()?.into_iter().filter(|(_, leased)| leased.id == record.id);
    let users: Vec<_> = pods.chain(leases.map(|(id, _)| format!("container {id:.12}"))).collect();
    Ok(check_no_users(image, &users)?)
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
    let records = images.list();
    let mut matches = records.iter().filter(|record| record.id.hex().starts_with(&image));
    match (matches.next(), matches.next()) {
        (Some(one), None) => one.id.to_string(),
        _ => image,
    }
}
