//! The state that callers share with the mirror thread, and the waits that make reads consistent.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout_at};

use super::endpoint::Endpoint;
use super::layout::Layout;
use super::session::Session;
use super::{EtcdOptions, unavailable};
use crate::memory::Memory;
use crate::replay::History;
use crate::{Revision, StoreError};

/// How long a caller waits for events before it requests the watch's progress.
const PROGRESS_DELAY: Duration = Duration::from_millis(3);
/// etcd ignores progress requests while the watch is catching up, so they are repeated.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

/// A request for etcd's current revision.
pub(super) type Read = oneshot::Sender<Revision>;

pub(super) struct Handle {
    pub(super) options: EtcdOptions,
    pub(super) endpoints: Vec<Endpoint>,
    pub(super) layout: Layout,
    pub(super) memory: Arc<Memory>,
    /// The revision that the mirror has reached.
    pub(super) applied: watch::Sender<Revision>,
    link: watch::Sender<Link>,
    reads: mpsc::Sender<Read>,
}

enum Link {
    Up(Arc<Session>),
    Down { since: Instant, error: StoreError },
    Closed,
}

impl Handle {
    pub(super) fn new(options: EtcdOptions) -> Result<(Self, mpsc::Receiver<Read>), StoreError> {
        let (reads, receiver) = mpsc::channel(options.limits.queue_max);
        let handle = Self {
            endpoints: Endpoint::all(&options)?,
            layout: Layout::new(&options),
            memory: Arc::new(Memory::new(options.limits, Revision(0), [], History::default())),
            applied: watch::Sender::new(Revision(0)),
            link: watch::Sender::new(Link::Down { since: Instant::now(), error: unavailable("connecting") }),
            reads,
            options,
        };
        Ok((handle, receiver))
    }

    pub(super) fn set_up(&self, session: &Arc<Session>) {
        self.link.send_modify(|link| {
            if !matches!(link, Link::Closed) {
                *link = Link::Up(Arc::clone(session));
            }
        });
    }

    pub(super) fn set_down(&self, error: &StoreError) {
        // Callers see one kind of error, which tells them that nothing was written.
        let error = match error {
            StoreError::Unavailable { .. } => error.clone(),
            other => unavailable(other.to_string()),
        };
        self.link.send_modify(|link| match link {
            Link::Up(_) => *link = Link::Down { since: Instant::now(), error },
            Link::Down { error: last, .. } => *last = error,
            Link::Closed => {}
        });
    }

    pub(super) fn close(&self) {
        self.link.send_replace(Link::Closed);
    }

    pub(super) async fn closed(&self) {
        let _ = self.link.subscribe().wait_for(|link| matches!(link, Link::Closed)).await;
    }

    /// Returns the time until which a new operation may wait for etcd. Fails if an outage has used it up.
    pub(super) fn deadline(&self) -> Result<Instant, StoreError> {
        let timeout = self.options.request_timeout;
        match &*self.link.borrow() {
            Link::Up(_) => Ok(Instant::now() + timeout),
            Link::Down { since, .. } if since.elapsed() < timeout => Ok(*since + timeout),
            Link::Down { error, .. } => Err(error.clone()),
            Link::Closed => Err(StoreError::Closed),
        }
    }

    /// Returns the reason why a wait reached its deadline.
    pub(super) fn timed_out(&self) -> StoreError {
        match &*self.link.borrow() {
            Link::Up(session) => session.member.failure("it responds too slowly"),
            Link::Down { error, .. } => error.clone(),
            Link::Closed => StoreError::Closed,
        }
    }

    pub(super) fn current_session(&self) -> Option<Arc<Session>> {
        match &*self.link.borrow() {
            Link::Up(session) => Some(Arc::clone(session)),
            _ => None,
        }
    }

    /// Waits for a session.
    pub(super) async fn session(&self, deadline: Instant) -> Result<Arc<Session>, StoreError> {
        if let Some(session) = self.current_session() {
            return Ok(session);
        }
        let _ = timeout_at(deadline, self.link.subscribe().wait_for(|link| !matches!(link, Link::Down { .. }))).await;
        self.current_session().ok_or_else(|| self.timed_out())
    }

    /// Waits until the mirror has every write that any server acknowledged before the call. Concurrent callers share
    /// one request to etcd.
    pub(super) async fn sync(&self) -> Result<(), StoreError> {
        let deadline = self.deadline()?;
        let (read, response) = oneshot::channel();
        self.reads.try_send(read).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => StoreError::Busy,
            mpsc::error::TrySendError::Closed(_) => StoreError::Closed,
        })?;
        let revision = timeout_at(deadline, response).await.map_err(|_| self.timed_out())?;
        self.reach(revision.map_err(|_| StoreError::Closed)?, deadline, None).await
    }

    /// Waits until the mirror has reached `revision`. `session` is one that is not published yet.
    pub(super) async fn reach(
        &self,
        revision: Revision,
        deadline: Instant,
        session: Option<&Arc<Session>>,
    ) -> Result<(), StoreError> {
        let (mut applied, mut delay) = (self.applied.subscribe(), PROGRESS_DELAY);
        loop {
            let until = deadline.min(Instant::now() + delay);
            if timeout_at(until, applied.wait_for(|applied| *applied >= revision)).await.is_ok() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(self.timed_out());
            }
            if let Some(session) = session.cloned().or_else(|| self.current_session()) {
                session.request_progress();
            }
            delay = PROGRESS_INTERVAL;
        }
    }
}
