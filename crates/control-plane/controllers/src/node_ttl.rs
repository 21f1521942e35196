//! The controller of the nodes' TTL annotation.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use coracle_client::Change;
use coracle_driver::{Planned, Queue, Request, enqueue_mapped};
use coracle_plan_controllers::node_ttl;
use coracle_plan_core::Plan;
use k8s_openapi::api::core::v1::Node;

use crate::Context;

pub fn start(context: &Context) {
    let queue = Queue::new();
    let nodes = context.informers.nodes.clone();
    let current = Arc::new(AtomicU32::new(0));
    enqueue_mapped(&context.tasks, &context.stop, &nodes, &queue, {
        let nodes = nodes.clone();
        let current = current.clone();
        move |change: &Change<Node>| {
            let seconds = node_ttl::seconds(current.load(Ordering::Relaxed), nodes.count());
            let is_new = current.swap(seconds, Ordering::Relaxed) != seconds;
            let stale = change.new.iter().filter(|node| !node_ttl::is_set(node, seconds));
            let affected = if is_new { nodes.list() } else { stale.cloned().collect() };
            affected.iter().map(|node| ObjectKey::new("", node.name())).collect()
        }
    });

    let plan = move |request: &Request<ObjectKey>| match nodes.get_key(&request.key) {
        Some(node) => node_ttl::plan(&node, current.load(Ordering::Relaxed)),
        None => Plan::nothing(),
    };
    let name = "ttl-controller";
    context.spawn(Planned::new(name, context.executor(name), plan), &queue, 1);
}
