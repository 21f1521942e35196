//! A node's half of the provisioner. It needs only a kubelet's rights on its own Node.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use async_trait::async_trait;
use coracle_api_types::Object as _;
use coracle_client::{Api, Client, Informer, ListParams, Patch, PatchParams};
use coracle_driver::{Failure, Queue, Reconcile, Request, enqueue_mapped};
use coracle_tasks::locked;
use k8s_openapi::api::core::v1::Node;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::failed;
use crate::requests::{Operation, Outcome, Results, requests_of, results_of, results_patch};

/// A slow disk must not hold up the others.
const WORKERS: usize = 8;
/// How often a removal looks whether the volume is still being read.
const READERS_INTERVAL: Duration = Duration::from_secs(1);
/// The key that publishes the results. The others are names of directories.
const PUBLISH: &str = "/results";

/// Configuration of a node's half.
#[derive(Debug, Clone)]
pub struct Config {
    /// The name of this node's Node object, which must have [`crate::DIRECTORY_ANNOTATION`].
    pub node_name: String,
    /// Holds one directory per volume.
    pub volumes_dir: PathBuf,
}

/// Creates, resizes and removes the directories that the control plane asks for, until `stop` is cancelled.
pub async fn run(config: Config, client: Client, stop: CancellationToken) -> Result<(), Infallible> {
    let volumes_dir = config.volumes_dir.clone();
    if let Ok(Err(error)) = coracle_tasks::spawn_blocking(move || coracle_volumes::check_disk(&volumes_dir)).await {
        tracing::error!("PVCs of local-path cannot be used on this node: {error}");
    }

    let own = ListParams::default().fields(&format!("metadata.name={}", config.node_name));
    let nodes = Informer::<Node>::start(Api::all(&client), own, stop.clone());
    let tasks = TaskTracker::new();
    let queue = Queue::new();
    enqueue_mapped(&tasks, &stop, &nodes, &queue, |change| {
        let [old, new] = [&change.old, &change.new].map(|node| node.as_deref().map(requests_of).unwrap_or_default());
        let added = new.into_iter().filter(|(name, operation)| old.get(name) != Some(operation));
        added.map(|(name, _)| name).chain([PUBLISH.to_owned()]).collect()
    });
    let directories = Directories { config, client, nodes, queue: queue.clone(), results: Mutex::default() };
    coracle_driver::run(directories, queue, WORKERS, stop).await;
    tasks.close();
    tasks.wait().await;
    Ok(())
}

struct Directories {
    config: Config,
    client: Client,
    nodes: Informer<Node>,
    queue: Queue<String>,
    results: Mutex<Results>,
}

#[async_trait]
impl Reconcile for Directories {
    type Key = String;

    fn name(&self) -> &str {
        "local-path-directories"
    }

    async fn reconcile(&self, request: Request<String>) -> Result<Option<Duration>, Failure> {
        let Some(node) = self.nodes.get("", &self.config.node_name) else { return Ok(None) };
        if request.key == PUBLISH {
            return self.publish(&node).await.map(|()| None);
        }
        let Some(operation) = requests_of(&node).remove(&request.key) else { return Ok(None) };
        let volumes_dir = self.config.volumes_dir.clone();
        let name = request.key.clone();
        let error = coracle_tasks::spawn_blocking(move || {
            let path = coracle_well_known::volume_dirs::path(&volumes_dir, &name);
            // Also for a removal, which would seem to succeed.
            let checked = coracle_volumes::check_disk_of(&volumes_dir, &name);
            checked.and_then(|()| execute(&path, operation)).err().map(|error| (path, error))
        });
        let error = match error.await {
            Ok(Some((_, error))) if error.kind() == std::io::ErrorKind::WouldBlock => {
                return Ok(Some(READERS_INTERVAL));
            }
            Ok(failure) => failure.map(|(path, error)| format!("{}: {error}", path.display())),
            Err(error) => Some(error.to_string()),
        };
        locked(&self.results).insert(request.key, Outcome::new(operation, error.as_deref()));
        self.queue.add(PUBLISH.to_owned());
        error.map_or(Ok(None), |error| Err(failed("update", "directory", error)))
    }
}

impl Directories {
    async fn publish(&self, node: &Node) -> Result<(), Failure> {
        let requests = requests_of(node);
        let results = {
            let mut results = locked(&self.results);
            // A worker may have seen a newer Node than this one, so what is dropped here is done again if it is wanted.
            results.retain(|name, outcome| {
                let is_wanted = requests.get(name) == Some(&outcome.operation);
                if !is_wanted {
                    self.queue.add(name.clone());
                }
                is_wanted
            });
            results.clone()
        };
        if results == results_of(node) {
            return Ok(());
        }
        let api = Api::<Node>::all(&self.client);
        let patch = Patch::Merge(results_patch(&results));
        let patched = api.patch(node.name(), &patch, &PatchParams::default()).await;
        patched.map(drop).map_err(|error| Failure::new("patch", "nodes", &error))
    }
}

fn execute(path: &Path, operation: Operation) -> std::io::Result<()> {
    match operation {
        Operation::Create(bytes) => coracle_volumes::create_volume_dir(path, bytes),
        Operation::Resize(bytes) => coracle_volumes::set_quota(path, bytes),
        Operation::Remove => coracle_volumes::remove_volume_dir(path),
        Operation::Discard if path.read_dir().is_ok_and(|mut entries| entries.next().is_none()) => {
            coracle_volumes::remove_volume_dir(path)
        }
        Operation::Discard => Ok(()),
    }
}
