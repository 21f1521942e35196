//! Deletes the Nodes that ask to leave, and keeps what they must get back if they register again. Reports the
//! Nodes that are held.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use coracle_api_access::admission::node_isolation::{RECORDS_NAMESPACE, departure, hold};
use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::{ConfigMap, Node, ObjectReference};
use coracle_client::{Api, Client, DeleteParams, EventRecorder, Informer, ListParams, Preconditions};
use coracle_instance::nodes::{CONTROL_PLANE_LABEL, LEAVE_ANNOTATION};
use coracle_tasks::warn_limited;

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Most machines never come back. Beyond this number, the oldest records are deleted.
const RECORDS_MAX: usize = 1000;

pub(crate) async fn run(admin: Client, nodes: Informer<Node>) {
    let mut changes = nodes.subscribe();
    let events = EventRecorder::new(&admin, "node-controller", "");
    let mut leaving = BTreeSet::new();
    let mut has_new_node = false;
    loop {
        tokio::select! {
            batch = changes.next() => for change in batch {
                let Some(node) = change.new else { continue };
                if change.old.is_none_or(|old| old.uid() != node.uid()) {
                    has_new_node = true;
                    report_hold(&events, &node);
                }
                leaving.extend(asks_to_leave(&node).then(|| node.name().to_owned()));
            },
            () = tokio::time::sleep(RETRY_DELAY), if has_new_node || !leaving.is_empty() => {}
        }
        for name in std::mem::take(&mut leaving) {
            if let Err(error) = remove(&admin, &name).await {
                warn_limited!(node = name, "failed to remove a node that asks to leave: {error:#}");
                leaving.insert(name);
            }
        }
        if std::mem::take(&mut has_new_node)
            && let Err(error) = prune(&admin, &nodes).await
        {
            warn_limited!("failed to delete the record of a node that is back: {error:#}");
            has_new_node = true;
        }
    }
}

fn report_hold(events: &EventRecorder, node: &Node) {
    let Some(time) = node.annotation(hold::ANNOTATION) else { return };
    let message = format!(
        "The Node was deleted at {time} and has registered again with its old certificate. It is cordoned, and gets no \
         Secrets or service account tokens. If you trust the machine, run `kubectl uncordon {}`",
        node.name()
    );

    // As the kubelet does, so that `kubectl describe node` finds it.
    let reference = ObjectReference { uid: Some(node.name().to_owned()), ..coracle_client::reference_to(node) };
    events.warning(&reference, "DeletedNodeHeld", &message);
}

/// A control plane deletes its Node itself, after its etcd member.
fn asks_to_leave(node: &Node) -> bool {
    node.annotation(LEAVE_ANNOTATION) == Some(node.uid())
        && node.label(CONTROL_PLANE_LABEL).is_none()
        && !node.is_deleting()
}

async fn remove(admin: &Client, name: &str) -> Result<()> {
    let nodes = Api::<Node>::all(admin);
    let records = Api::<ConfigMap>::namespaced(admin, RECORDS_NAMESPACE);
    // Read before the Node, so that it is no record of a later one.
    let earlier = records.get_opt(&departure::record_name(name)).await?;
    let Some(node) = nodes.get_opt(name).await?.filter(asks_to_leave) else { return Ok(()) };
    match (departure::record(&node.to_value()), earlier) {
        (Some(record), _) => crate::apply(admin, record).await?,
        (None, Some(earlier)) => delete_unchanged(&records, &earlier).await?,
        (None, None) => {}
    }
    // If the Node has got a taint meanwhile, this fails, and that change brings it here again.
    delete_unchanged(&nodes, &node).await
}

/// Deletes the records of nodes that are back, and those beyond the limit.
async fn prune(admin: &Client, nodes: &Informer<Node>) -> Result<()> {
    let api = Api::<ConfigMap>::namespaced(admin, RECORDS_NAMESPACE);
    // The records of holds have another value.
    let selector = format!("{}=true", departure::RECORD_LABEL);
    let mut records = api.list(&ListParams::default().labels(&selector)).await?.items;
    records.sort_by_key(|record| std::cmp::Reverse(record.metadata.creation_timestamp.as_ref().map(|time| time.0)));
    for (index, record) in records.iter().enumerate() {
        let field = |key: &str| record.data.as_ref().and_then(|data| data.get(key)).map_or("", String::as_str);
        let name = field(departure::NAME_KEY);
        let uid = field(departure::UID_KEY);
        // The cached Node may be older than the record.
        let is_back = nodes.get("", name).is_some()
            && Api::<Node>::all(admin).get_opt(name).await?.is_some_and(|node| node.uid() != uid);
        if is_back || index >= RECORDS_MAX {
            delete_unchanged(&api, record).await?;
        }
    }
    Ok(())
}

async fn delete_unchanged<K: Object>(api: &Api<K>, object: &K) -> Result<()> {
    let uid = Some(object.uid().to_owned());
    let resource_version = Some(object.resource_version().to_owned());
    let params =
        DeleteParams { preconditions: Some(Preconditions { uid, resource_version }), ..DeleteParams::default() };
    match api.delete(object.name(), &params).await {
        Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error.into()),
        _ => Ok(()),
    }
}
