//! Divides the connections to each node among namespaces and users.
//!
//! They leave room rather than yield, because closing a stream whose writes have stalled does not free it in the tunnel.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use coracle_fair_share::{Shares, leaves_room};
use coracle_tasks::locked;

use crate::Counted;

/// The open connections, by node.
#[derive(Clone, Default)]
pub struct Slots(Arc<Mutex<HashMap<String, Holders>>>);

/// One connection to a node, until it is dropped.
pub struct Slot {
    slots: Slots,
    node: String,
    namespace: String,
    user: String,
}

#[derive(Default)]
struct Holders {
    namespaces: Shares,
    users: Shares,
}

impl Slots {
    /// Takes one of the node's `capacity` connections. Returns `None` if that would leave others too few.
    pub fn take(&self, node: &str, capacity: u64, namespace: &str, user: &str) -> Option<Slot> {
        let mut nodes = locked(&self.0);
        let Holders { namespaces, users } = nodes.entry(node.to_owned()).or_default();
        let free = capacity.saturating_sub(users.total());
        // A user's connections count twice, so that the other users of the namespace have room too.
        if !leaves_room(namespaces.held(namespace).max(2 * users.held(user)), 1, free) {
            return None;
        }

        namespaces.add(namespace, 1);
        users.add(user, 1);
        Some(Slot {
            slots: self.clone(),
            node: node.to_owned(),
            namespace: namespace.to_owned(),
            user: user.to_owned(),
        })
    }
}

impl Slot {
    /// Keeps the slot for as long as the connection exists.
    pub fn attach<S>(self, io: S) -> Counted<S, Self> {
        Counted { io, _permit: self }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut nodes = locked(&self.slots.0);
        let Some(holders) = nodes.get_mut(&self.node) else { return };
        holders.namespaces.remove(&self.namespace, 1);
        holders.users.remove(&self.user, 1);
        if holders.users.total() == 0 {
            nodes.remove(&self.node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_a_user_nor_a_namespace_takes_all_connections() {
        let slots = Slots::default();
        let turns = [
            ("a", "shop", "ann"),
            ("a", "bank", "ann"),
            ("a", "shop", "bob"),
            ("a", "shop", "eve"),
            ("a", "bank", "eve"),
            ("b", "shop", "ann"),
        ];
        let held = turns.map(|(node, namespace, user)| {
            Vec::from_iter((0..300).map_while(|_| slots.take(node, 256, namespace, user)))
        });
        assert_eq!(held.each_ref().map(Vec::len), [205, 0, 23, 0, 23, 205]);

        drop(held);
        assert!(locked(&slots.0).is_empty());
    }
}
