//! Notifications of ruleset changes by other programs.

use std::collections::BTreeSet;

use coracle_nft::Family;
use tokio::sync::mpsc;

/// Capacity of the queue. Further events are dropped: the queued ones already trigger a check.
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
pub struct RulesetEvents(Option<mpsc::Receiver<RulesetEvent>>);

impl RulesetEvents {
    /// A subscription that never yields.
    #[must_use]
    pub fn never() -> Self {
        Self(None)
    }

    /// Creates a subscription, and the sender that feeds it. The channel is bounded.
    #[must_use]
    pub fn channel() -> (mpsc::Sender<RulesetEvent>, Self) {
        let (sender, receiver) = mpsc::channel(EVENTS_MAX);
        (sender, Self(Some(receiver)))
    }

    /// Returns the queued events merged into one. Never returns once the sender is gone.
    pub async fn next(&mut self) -> RulesetEvent {
        if let Some(receiver) = &mut self.0
            && let Some(first) = receiver.recv().await
        {
            let mut all = first;
            while let Ok(more) = receiver.try_recv() {
                all = match (all, more) {
                    (RulesetEvent::Tables(mut tables), RulesetEvent::Tables(more)) => {
                        tables.extend(more);
                        RulesetEvent::Tables(tables)
                    }
                    _ => RulesetEvent::Unknown,
                };
            }
            return all;
        }
        std::future::pending().await
    }
}
