//! Helpers that create many objects and wait for them.

use std::collections::HashSet;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use coracle_api_meta::Gvr;
use coracle_client::{Client, DynamicApi, ListParams, WatchEvent, WatchStream, WriteParams};
use coracle_json::{Value, json};
use futures::{StreamExt as _, TryStreamExt as _, stream};

const REQUESTS_IN_FLIGHT_MAX: usize = 32;
/// A wait fails if nothing changes for this long.
pub const STALL_MAX: Duration = Duration::from_secs(120);

pub fn api(client: &Client, group: &str, resource: &str, namespace: &str) -> DynamicApi {
    DynamicApi::namespaced(client, &Gvr::new(group, "v1", resource), namespace)
}

pub async fn create_all(api: &DynamicApi, objects: impl Iterator<Item = Value>) -> Result<()> {
    let create =
        async |object: Value| api.create(object.to_string().into_bytes(), &WriteParams::default()).await.map(drop);
    let created = stream::iter(objects).map(Ok).try_for_each_concurrent(REQUESTS_IN_FLIGHT_MAX, create).await;
    created.with_context(|| format!("create {}", api.gvr().resource))
}

/// Returns the spec of a small pod.
pub fn pod_spec(image: &str) -> Value {
    let container =
        json!({"name": "main", "image": image, "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}}});
    json!({"containers": [container], "terminationGracePeriodSeconds": 0, "automountServiceAccountToken": false})
}

/// Watches the changes from now on.
pub async fn watch(api: &DynamicApi, params: ListParams) -> Result<WatchStream> {
    let page: Value =
        coracle_json::from_slice(&api.list_page(&ListParams { limit: 1, ..ListParams::default() }).await?)?;
    let resource_version = page["metadata"]["resourceVersion"].as_str().unwrap_or_default().to_owned();
    Ok(api.watch(&ListParams { resource_version, ..params }).await?)
}

/// Waits until `count` different objects have been seen in a state that `is_done` accepts.
pub async fn wait_for(stream: &mut WatchStream, count: usize, is_done: impl Fn(&Value) -> bool) -> Result<()> {
    let mut done = HashSet::new();
    while done.len() < count {
        let stalled = || format!("no progress for {} s, at {} of {count}", STALL_MAX.as_secs(), done.len());
        match tokio::time::timeout(STALL_MAX, stream.next()).await.with_context(stalled)?? {
            Some(WatchEvent::Added(bytes) | WatchEvent::Modified(bytes)) => {
                let object = Value::parse_lazy(&bytes, "metadata")?;
                if is_done(&object) {
                    done.insert(object["metadata"]["name"].as_str().unwrap_or_default().to_owned());
                }
            }
            Some(_) => {}
            None => bail!("the watch ended"),
        }
    }
    Ok(())
}
