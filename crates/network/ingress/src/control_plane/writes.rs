//! Sends the controller's writes, so that one which admission refuses or delays holds up no other.

use std::collections::HashMap;
use std::time::Duration;

use coracle_backoff::{Backoff, Delays};
use coracle_client::{Error, Result};
use coracle_plan_routes::Item;
use coracle_tasks::{Task, warn_limited};
use tokio::task::JoinSet;
use tokio::time::Instant;

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(15));
/// How long a round waits for a response. After that, the write goes on in the background.
const PATIENCE: Duration = Duration::from_millis(500);
const RETRIES_IN_FLIGHT_MAX: usize = 32;

/// The writes that have failed or are slow, by the description of what they write.
#[derive(Default)]
pub(super) struct Writes {
    pending: HashMap<String, Pending>,
    in_flight: JoinSet<(String, Result<()>)>,
}

struct Pending {
    /// The object on which a failure is reported.
    subject: Option<Item>,
    /// `None` while the write is in flight.
    due: Option<Instant>,
    delays: Delays,
    failure: Option<String>,
    /// Whether the current round has asked for the write.
    is_wanted: bool,
}

impl Writes {
    /// Runs `write`, unless an earlier attempt is in flight or too recent. Returns whether it has succeeded in time.
    pub async fn send(
        &mut self,
        what: String,
        subject: Option<&Item>,
        write: impl Future<Output = Result<()>> + Send + 'static,
    ) -> bool {
        let name = what.clone();
        let task = async move { (name, write.await) };
        if let Some(pending) = self.pending.get_mut(&what) {
            pending.is_wanted = true;
            if self.in_flight.len() < RETRIES_IN_FLIGHT_MAX
                && pending.due.take_if(|due| *due <= Instant::now()).is_some()
            {
                Task::finite("Ingress controller's retry", task).spawn_in(&mut self.in_flight);
            }
            return false;
        }

        let subject = subject.cloned();
        let pending = Pending { subject, due: None, delays: BACKOFF.delays(), failure: None, is_wanted: true };
        self.pending.insert(what.clone(), pending);
        let mut task = Box::pin(task);
        let Ok((_, result)) = tokio::time::timeout(PATIENCE, &mut task).await else {
            Task::finite("Ingress controller's slow write", task).spawn_in(&mut self.in_flight);
            return false;
        };

        let is_written = result.is_ok();
        self.record(&what, result);
        is_written
    }

    /// Forgets the writes that the round has not asked for.
    pub fn end_round(&mut self) {
        self.pending.retain(|_, pending| std::mem::take(&mut pending.is_wanted) || pending.due.is_none());
    }

    /// Returns what cannot be written, the object that it belongs to, and why.
    pub fn failures(&self) -> impl Iterator<Item = (&str, Option<&Item>, &str)> {
        let all = self.pending.iter();
        all.filter_map(|(what, pending)| Some((what.as_str(), pending.subject.as_ref(), pending.failure.as_deref()?)))
    }

    /// Records the writes that have ended in the background.
    pub fn collect(&mut self) {
        while let Some(Ok((what, result))) = self.in_flight.try_join_next() {
            self.record(&what, result);
        }
    }

    /// Waits until a write has ended in the background, or a retry is due. Cancel safe.
    pub async fn changed(&mut self) {
        let due = self.pending.values().filter_map(|pending| pending.due).min();
        let due = due.filter(|_| self.in_flight.len() < RETRIES_IN_FLIGHT_MAX);
        tokio::select! {
            Some(Ok((what, result))) = self.in_flight.join_next() => self.record(&what, result),
            () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            else => std::future::pending().await,
        }
    }

    fn record(&mut self, what: &str, result: Result<()>) {
        match (result, self.pending.get_mut(what)) {
            (Err(error), Some(pending)) if !is_outdated(&error) => {
                warn_limited!(%error, "failed to write {what}; retrying");
                pending.due = Some(Instant::now() + pending.delays.failed());
                pending.failure = Some(error.to_string());
            }
            _ => drop(self.pending.remove(what)),
        }
    }
}

/// A write that met a newer state needs no retry: that state's change is on its way.
fn is_outdated(error: &Error) -> bool {
    error.is_conflict() || error.is_already_exists() || error.is_not_found() || error.is_namespace_terminating()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_write_that_hangs_holds_up_no_other_and_is_not_repeated() {
        let mut writes = Writes::default();
        assert!(!writes.send("a".to_owned(), None, std::future::pending()).await);
        assert!(writes.send("b".to_owned(), None, async { Ok(()) }).await);

        writes.end_round();
        assert!(!writes.send("a".to_owned(), None, async { Ok(()) }).await);
        assert_eq!(writes.in_flight.len(), 1);
    }
}
