//! The order of the pods that are due for an attempt. Within one priority, namespaces take turns.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Rank, Ticket, toggle};
use crate::HashMap;

/// Orders namespaces by the priority of their first pod, then by their last turn, then by that pod's rank.
type Position = (Reverse<i32>, u64, Rank);

#[derive(Debug, Clone, Default)]
pub(super) struct ActivePods {
    /// Only those that have active pods.
    namespaces: HashMap<Arc<str>, Namespace>,
    order: BTreeMap<Position, Arc<str>>,
    /// How many pods have been popped.
    turn: u64,
}

#[derive(Debug, Clone)]
struct Namespace {
    /// Its last turn, or the turn at which it began to wait.
    turn: u64,
    pods: BTreeSet<Rank>,
}

impl ActivePods {
    /// Adds or removes a pod.
    pub fn toggle(&mut self, namespace: &str, rank: Rank, exists: bool) {
        self.update(namespace, |namespace| toggle(&mut namespace.pods, rank, exists));
    }

    /// Removes the next pod, and moves its namespace behind the others.
    pub fn pop(&mut self) -> Option<Ticket> {
        let ((_, _, (_, _, ticket)), name) = self.order.pop_first()?;
        self.turn += 1;

        let turn = self.turn;
        self.update(&name, |namespace| {
            namespace.pods.pop_first();
            namespace.turn = turn;
        });
        Some(ticket)
    }

    fn update(&mut self, name: &str, change: impl FnOnce(&mut Namespace)) {
        let known = self.namespaces.remove_entry(name);
        let (name, mut namespace) =
            known.unwrap_or_else(|| (name.into(), Namespace { turn: self.turn, pods: BTreeSet::new() }));
        if let Some(position) = namespace.position() {
            self.order.remove(&position);
        }

        change(&mut namespace);
        if let Some(position) = namespace.position() {
            self.order.insert(position, name.clone());
            self.namespaces.insert(name, namespace);
        }
    }
}

impl Namespace {
    fn position(&self) -> Option<Position> {
        self.pods.first().map(|rank| (rank.0, self.turn, *rank))
    }
}
