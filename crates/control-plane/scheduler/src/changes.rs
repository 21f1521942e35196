//! Applies informer changes to the scheduler's state.

use std::sync::Arc;

use coracle_api_types::Object;
use coracle_client::{Change, Changes};
use coracle_plan_core::pod::{is_finished, node_name};
use coracle_plan_scheduler::resources::pod_requests;
use coracle_plan_scheduler::{ClusterEvent, PodInfo};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::storage::v1::StorageClass;

use crate::{Informers, Scheduler};

/// Subscriptions to all resources that affect scheduling.
pub struct Subscriptions {
    pods: Changes<Pod>,
    nodes: Changes<Node>,
    namespaces: Changes<Namespace>,
    claims: Changes<PersistentVolumeClaim>,
    volumes: Changes<PersistentVolume>,
    classes: Changes<StorageClass>,
    budgets: Changes<PodDisruptionBudget>,
}

pub enum Batch {
    Pods(Vec<Change<Pod>>),
    Nodes(Vec<Change<Node>>),
    Namespaces(Vec<Change<Namespace>>),
    Claims(Vec<Change<PersistentVolumeClaim>>),
    Volumes(Vec<Change<PersistentVolume>>),
    Classes(Vec<Change<StorageClass>>),
    Budgets(Vec<Change<PodDisruptionBudget>>),
}

impl Subscriptions {
    pub fn new(informers: &Informers) -> Self {
        Self {
            pods: informers.pods.subscribe(),
            nodes: informers.nodes.subscribe(),
            namespaces: informers.namespaces.subscribe(),
            claims: informers.claims.subscribe(),
            volumes: informers.volumes.subscribe(),
            classes: informers.classes.subscribe(),
            budgets: informers.budgets.subscribe(),
        }
    }

    /// Returns the next batch of changes, with the objects that pods depend on before pods. Cancel safe.
    pub async fn next(&mut self) -> Batch {
        tokio::select! {
            biased;
            changes = self.namespaces.next() => Batch::Namespaces(changes),
            changes = self.classes.next() => Batch::Classes(changes),
            changes = self.volumes.next() => Batch::Volumes(changes),
            changes = self.claims.next() => Batch::Claims(changes),
            changes = self.budgets.next() => Batch::Budgets(changes),
            changes = self.nodes.next() => Batch::Nodes(changes),
            changes = self.pods.next() => Batch::Pods(changes),
        }
    }
}

impl Scheduler {
    pub fn handle(&mut self, batch: Batch, now: Timestamp) {
        match batch {
            Batch::Pods(changes) => changes.into_iter().for_each(|change| self.handle_pod(change, now)),
            Batch::Nodes(changes) => changes.into_iter().for_each(|change| self.handle_node(change, now)),
            Batch::Namespaces(changes) => {
                for change in changes {
                    let name = change.key.name;
                    match change.new {
                        Some(new) => {
                            drop(self.cluster.namespaces.insert(name, new.metadata.labels.clone().unwrap_or_default()))
                        }
                        None => drop(self.cluster.namespaces.remove(&name)),
                    }
                }
            }
            Batch::Budgets(changes) => {
                for change in changes {
                    match change.new {
                        Some(new) => drop(self.cluster.budgets.insert(change.key, new)),
                        None => drop(self.cluster.budgets.remove(&change.key)),
                    }
                }
            }
            Batch::Claims(changes) => {
                for change in changes {
                    match change.new {
                        Some(new) => drop(self.cluster.claims.insert(change.key, new)),
                        None => drop(self.cluster.claims.remove(&change.key)),
                    }
                }
                self.queue.notify(ClusterEvent::Storage, now);
            }
            Batch::Volumes(changes) => {
                for change in changes {
                    match change.new {
                        Some(new) => drop(self.cluster.volumes.insert(change.key.name, new)),
                        None => drop(self.cluster.volumes.remove(&change.key.name)),
                    }
                }
                self.queue.notify(ClusterEvent::Storage, now);
            }
            Batch::Classes(changes) => {
                for change in changes {
                    match change.new {
                        Some(new) => drop(self.cluster.classes.insert(change.key.name, new)),
                        None => drop(self.cluster.classes.remove(&change.key.name)),
                    }
                }
                self.queue.notify(ClusterEvent::Storage, now);
            }
        }
    }

    fn handle_node(&mut self, change: Change<Node>, now: Timestamp) {
        match change.new {
            Some(node) => {
                let is_relevant = change.old.as_deref().is_none_or(|old| affects_scheduling(old, &node));
                self.cluster.set_node(node);
                if is_relevant {
                    self.queue.notify(ClusterEvent::Node, now);
                }
            }
            None => self.cluster.remove_node(&change.key.name),
        }
    }

    fn handle_pod(&mut self, change: Change<Pod>, now: Timestamp) {
        if let Some(old) = &change.old
            && change.new.as_ref().is_none_or(|new| new.uid() != old.uid())
        {
            self.remove_pod(old, now);
        }
        let Some(pod) = change.new else { return };
        if !node_name(&pod).is_empty() {
            self.handle_assigned_pod(change.old.as_deref(), &pod, now);
        } else if pod.is_deleting() || is_finished(&pod) {
            self.queue.remove(pod.uid());
            self.cluster.nominated.remove(pod.uid());
        } else if self.is_responsible_for(&pod) && !self.cluster.is_assumed(pod.uid()) {
            self.queue.set(Arc::new(PodInfo::new(pod)), now);
        }
    }

    fn handle_assigned_pod(&mut self, old: Option<&Pod>, pod: &Arc<Pod>, now: Timestamp) {
        let newly_assigned = old.is_none_or(|old| node_name(old).is_empty());
        let changed = old.is_none_or(|old| {
            old.spec != pod.spec
                || pod_requests(old) != pod_requests(pod)
                || old.metadata.labels != pod.metadata.labels
                || old.is_deleting() != pod.is_deleting()
                || is_finished(old) != is_finished(pod)
                || coracle_plan_core::pod::condition(old, "DisruptionTarget")
                    != coracle_plan_core::pod::condition(pod, "DisruptionTarget")
        });
        if newly_assigned {
            self.queue.remove(pod.uid());
        }
        if changed {
            self.cluster.set_pod(pod);
            self.queue.notify(ClusterEvent::PodAssigned, now);
            if !newly_assigned {
                self.queue.notify(ClusterEvent::PodRemoved, now);
            }
        }
    }

    fn remove_pod(&mut self, pod: &Pod, now: Timestamp) {
        self.queue.remove(pod.uid());
        self.cluster.nominated.remove(pod.uid());
        self.cluster.remove_pod(pod.uid());
        if !node_name(pod).is_empty() {
            self.queue.notify(ClusterEvent::PodRemoved, now);
        }
    }

    fn is_responsible_for(&self, pod: &Pod) -> bool {
        let name = pod.spec.as_ref().and_then(|spec| spec.scheduler_name.as_deref());
        name.unwrap_or("default-scheduler") == self.config.scheduler_name
    }
}

/// Returns whether a node update can affect scheduling. Heartbeats do not.
fn affects_scheduling(old: &Node, new: &Node) -> bool {
    let capabilities =
        |node: &Node| node.status.as_ref().map(|status| (status.allocatable.clone(), status.declared_features.clone()));
    old.annotation(crate::HOST_SOCKETS_ANNOTATION) != new.annotation(crate::HOST_SOCKETS_ANNOTATION)
        || old.spec != new.spec
        || old.metadata.labels != new.metadata.labels
        || capabilities(old) != capabilities(new)
}
