//! The order in which waiting keys get a worker: namespaces take turns, so that the backlog of one delays no other.

use std::collections::{HashMap, VecDeque};

/// A queue for each namespace that has waiting keys.
pub(crate) struct Turns<K> {
    order: VecDeque<String>,
    waiting: HashMap<String, VecDeque<K>>,
}

impl<K> Turns<K> {
    pub(crate) fn new() -> Self {
        Self { order: VecDeque::new(), waiting: HashMap::new() }
    }

    pub(crate) fn len(&self) -> usize {
        self.waiting.values().map(VecDeque::len).sum()
    }

    pub(crate) fn push(&mut self, namespace: &str, key: K) {
        if let Some(keys) = self.waiting.get_mut(namespace) {
            return keys.push_back(key);
        }
        self.order.push_back(namespace.to_owned());
        self.waiting.insert(namespace.to_owned(), VecDeque::from([key]));
    }

    /// Takes the oldest key of the namespace that occupies the fewest workers, so that slow reconciles do not come to
    /// hold them all. Among equals, the one that has waited longest goes first.
    pub(crate) fn pop(&mut self, workers_of: impl Fn(&str) -> usize) -> Option<(String, K)> {
        let idle = self.order.iter().position(|namespace| workers_of(namespace) == 0);
        let position = idle.or_else(|| (0..self.order.len()).min_by_key(|at| workers_of(&self.order[*at])))?;
        let namespace = self.order.remove(position)?;

        let keys = self.waiting.get_mut(&namespace)?;
        let key = keys.pop_front()?;
        if keys.is_empty() {
            self.waiting.remove(&namespace);
        } else {
            self.order.push_back(namespace.clone());
        }
        Some((namespace, key))
    }
}
