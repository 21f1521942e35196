//! Notifications of ruleset changes by other programs.

use std::collections::BTreeSet;

use coracle_nft::Family;
use tokio::sync::mpsc;

/// Capacity of the queue. The tables of further events are reported once there is room.
const EVENTS_MAX: usize = 64;

/// One or more transactions of other programs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RulesetEvent {
    /// The `ip` and `ip6` tables that changed; may be empty.
    Tables(BTreeSet<(Family, String)>),
    /// Notifications were lost, so any table may have changed.
    Unknown,
}

impl RulesetEvent {
    /// Whether the table is known to have changed.
    #[must_use]
    pub fn affects(&self, family: Family, table: &str) -> bool {
        match self {
            Self::Tables(tables) => tables.iter().any(|(other, name)| *other == family && name == table),
            Self::Unknown => false,
        }
    }
}

/// A subscription to the transactions of other programs.
#[derive(Debug)]
pub struct RulesetEvents {
    receiver: Option<mpsc::Receiver<RulesetEvent>>,
    /// Whether a [`RulesetEvent::Unknown`] was queued beside the tables that were returned last.
    has_unknown: bool,
}

impl RulesetEvents {
    /// A subscription that never yields.
    #[must_use]
    pub fn never() -> Self {
        Self { receiver: None, has_unknown: false }
    }

    /// Creates a subscription, and the sender that feeds it. The channel is bounded.
    #[must_use]
    pub fn channel() -> (mpsc::Sender<RulesetEvent>, Self) {
        let (sender, receiver) = mpsc::channel(EVENTS_MAX);
        (sender, Self { receiver: Some(receiver), has_unknown: false })
    }

    /// Returns the queued events, merged into one of each kind. Never returns once the sender is gone.
    pub async fn next(&mut self) -> RulesetEvent {
        if std::mem::take(&mut self.has_unknown) {
            return RulesetEvent::Unknown;
        }
        let Some(receiver) = &mut self.receiver else { return std::future::pending().await };
        let Some(first) = receiver.recv().await else { return std::future::pending().await };

        let mut tables = BTreeSet::new();
        let mut has_unknown = false;
        for event in std::iter::once(first).chain(std::iter::from_fn(|| receiver.try_recv().ok())) {
            match event {
                RulesetEvent::Tables(more) => tables.extend(more),
                RulesetEvent::Unknown => has_unknown = true,
            }
        }
        if has_unknown && tables.is_empty() {
            return RulesetEvent::Unknown;
        }
        self.has_unknown = has_unknown;
        RulesetEvent::Tables(tables)
    }
}
