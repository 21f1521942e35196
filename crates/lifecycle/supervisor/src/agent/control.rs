//! The root-only control socket through which `coracle image pull` has the node pull an image, and `coracle status`
//! asks a worker what hangs.

use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use coracle_bootstrap::control::{MESSAGE_BYTES_MAX, PulledImage, Request, Response, socket_path};
use coracle_image::{Credentials, ImageRecord, ImageStore};
use coracle_instance::Scope;
use coracle_runtime::Runtime;
use coracle_status::self_test::SelfTest;
use coracle_tasks::Task;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};

/// Serves requests until the cluster stops.
pub(crate) fn serve(
    instance: &str,
    runtime: &Arc<Runtime>,
    self_test: Option<Arc<SelfTest>>,
    scope: &Scope,
) -> Result<()> {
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
                    Task::request("control request", respond(runtime.clone(), self_test.clone(), stream))
                        .spawn_tracked(&tasks);
                }
                Err(error) => {
                    tracing::warn!(%error, "control socket");
                    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                }
            }
        }
    };
    scope.spawn("control socket", accept);
    Ok(())
}

async fn respond(runtime: Arc<Runtime>, self_test: Option<Arc<SelfTest>>, stream: UnixStream) {
    let (read, mut write) = stream.into_split();
    let mut line = String::new();
    let limit = u64::try_from(MESSAGE_BYTES_MAX).unwrap_or(u64::MAX);
    if BufReader::new(read.take(limit)).read_line(&mut line).await.is_err() {
        return;
    }
    let response = match coracle_json::from_str(&line) {
        Ok(Request::Health) => Response::Stuck(coracle_tasks::stuck_loops()),
        Ok(Request::SelfTest) => match self_test {
            Some(test) => Response::Tested(test.run().await),
            None => Response::Failed("a separate component has no self-test".to_owned()),
        },
        Ok(Request::PullImage { image, credentials }) => match pull_and_pin(&runtime, &image, credentials).await {
            Ok(image) => Response::Images([image]),
            Err(error) => Response::Failed(format!("{error:#}")),
        },
        Err(error) => Response::Failed(format!("not a request: {error}")),
    };
    let mut bytes = coracle_json::to_vec(&response).expect("responses are plain data");
    bytes.push(b'\n');
    // The client may have disconnected.
    let _ = write.write_all(&bytes).await;
}

async fn pull_and_pin(runtime: &Runtime, image: &str, credentials: Vec<Credentials>) -> Result<PulledImage> {
    let id = pull(runtime.images(), image, credentials).await?.id.to_string();
    runtime.images().pin(&id)?;
    Ok(PulledImage { id })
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
