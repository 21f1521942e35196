//! The state that callers share with the mirror thread, and the waits that make reads consistent.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use coracle_tasks::locked;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout_at};

use super::endpoint::Endpoint;
use super::health::wait_while;
use super::layout::Layout;
use super::session::Session;
use super::{EtcdOptions, unavailable};
use crate::memory::{Change, Memory};
use crate::quota::Quota;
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
    /// Counts the entries of `memory`, and is locked before it.
    pub(super) quota: Mutex<Quota>,
    /// The revision that the mirror has reached.
    pub(super) applied: watch::Sender<Revision>,
    link: watch::Sender<Link>,
    reads: mpsc::Sender<Read>,
}

enum Link {
    Up(Arc<Session>),
    Down {
        since: Instant,
        error: StoreError,
        /// A member has responded, and its data is being checked against the mirror.
        is_resuming: bool,
    },
    Closed,
}

impl Link {
    fn down(error: StoreError) -> Self {
        Self::Down { since: Instant::now(), error, is_resuming: false }
    }
}

impl Handle {
    pub(super) fn new(options: EtcdOptions) -> Result<(Self, mpsc::Receiver<Read>), StoreError> {
        let (reads, receiver) = mpsc::channel(options.limits.queue_max);
        let memory = Arc::new(Memory::new(options.limits, Revision(0), [], History::default()));
        let handle = Self {
            endpoints: Endpoint::all(&options)?,
            layout: Layout::new(&options),
            quota: Mutex::new(Quota::new(&memory)),
            memory,
            applied: watch::Sender::new(Revision(0)),
            link: watch::Sender::new(Link::down(unavailable("connecting"))),
            reads,
            options,
        };
        Ok((handle, receiver))
    }

    /// Applies changes to the mirror, and counts them.
    pub(super) fn apply(&self, changes: Vec<Change>) {
        let mut quota = locked(&self.quota);
        self.memory.apply_with(changes, |change, old| quota.replace(&change.key, old, change.entry.as_deref()));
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
            Link::Up(session) => {
                session.member.abandon();
                *link = Link::down(error);
            }
            Link::Down { error: last, is_resuming, .. } => (*last, *is_resuming) = (error, false),
            Link::Closed => {}
        });
    }

    /// Lets operations wait for a session that is being set up, which takes long on a slow etcd.
    pub(super) fn set_resuming(&self) {
        self.link.send_modify(|link| {
            if let Link::Down { is_resuming, .. } = link {
                *is_resuming = true;
            }
        });
    }

    pub(super) fn close(&self) {
        if let Link::Up(session) = self.link.send_replace(Link::Closed) {
            session.member.abandon();
        }
    }

    pub(super) async fn closed(&self) {
        let _ = self.link.subscribe().wait_for(|link| matches!(link, Link::Closed)).await;
    }

    /// Returns the time until which a new operation may wait for etcd. Fails during an outage.
    pub(super) fn deadline(&self) -> Result<Instant, StoreError> {
        let is_resuming = matches!(*self.link.borrow(), Link::Down { is_resuming: true, .. });
        self.outage().filter(|_| !is_resuming).map_or_else(|| Ok(Instant::now() + self.options.request_timeout), Err)
    }

    /// Returns why there has been no session for longer than a change of the member takes.
    pub(super) fn outage(&self) -> Option<StoreError> {
        match &*self.link.borrow() {
            Link::Down { since, error, .. } if since.elapsed() >= self.options.outage_timeout => Some(error.clone()),
            Link::Up(_) | Link::Down { .. } => None,
            Link::Closed => Some(StoreError::Closed),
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
        let mut link = self.link.subscribe();
        let ended = async { link.wait_for(|link| !matches!(link, Link::Down { .. })).await.is_ok() };
        wait_while(|| self.deadline().is_ok(), deadline, ended).await;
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
        let revision =
            wait_while(|| self.deadline().is_ok(), deadline, response).await.ok_or_else(|| self.timed_out())?;
        self.reach(revision.map_err(|_| StoreError::Closed)?, deadline, None).await
    }

    /// Waits until the mirror has reached `revision`. `session` is one that is not published yet.
    pub(super) async fn reach(
        &self,
        revision: Revision,
        deadline: Instant,
        session: Option<&Arc<Session>>,
    ) -> Result<(), StoreError> {
        let mut applied = self.applied.subscribe();
        let mut delay = PROGRESS_DELAY;
        loop {
            let until = deadline.min(Instant::now() + delay);
            if timeout_at(until, applied.wait_for(|applied| *applied >= revision)).await.is_ok() {
                return Ok(());
            }
            if Instant::now() >= deadline || (session.is_none() && self.deadline().is_err()) {
                return Err(self.timed_out());
            }
            if let Some(session) = session.cloned().or_else(|| self.current_session()) {
                session.request_progress();
            }
            delay = PROGRESS_INTERVAL;
        }
    }
}
