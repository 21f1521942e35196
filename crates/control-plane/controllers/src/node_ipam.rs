//! Assigns pod CIDRs to nodes.

use std::sync::Arc;

use coracle_client::Change;
use coracle_driver::{Planned, Queue, Request, enqueue_mapped};
use coracle_plan_controllers::node_ipam;
use k8s_openapi::api::core::v1::Node;

use crate::Context;

/// All nodes share one key, so that no two plans choose the same range.
const KEY: &str = "nodes";

pub fn start(context: &Context) {
    let ipam = context.config.node_ipam.clone();
    if ipam.cluster_cidrs.is_empty() {
        return;
    }
    let queue: Queue<&'static str> = Queue::new();
    let nodes = context.informers.nodes.clone();
    enqueue_mapped(&context.tasks, &context.stop, &nodes, &queue, |change: &Change<Node>| {
        let cidrs = |node: &Option<Arc<Node>>| {
            node.as_ref().map(|node| (node.metadata.uid.clone(), node_ipam::pod_cidrs(node)))
        };
        if change.new.is_some() && cidrs(&change.old) == cidrs(&change.new) { Vec::new() } else { vec![KEY] }
    });
    let plan = move |_: &Request<&'static str>| node_ipam::plan(&ipam, &nodes.list());
    context.spawn(Planned::new("node-ipam-controller", context.executor("cidrAllocator"), plan), &queue, 1);
}
