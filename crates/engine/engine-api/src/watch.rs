//! Tells waiting requests what happens to a container, whichever process causes it.
//!
//! One thread reads the engine's events for all of them, because a user gets only 128 inotify instances by default.

use std::collections::VecDeque;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::{Arc, Mutex, Weak, mpsc};

use coracle_engine::{Engine, EventReader, Streams};
use coracle_tasks::{locked, spawn_request_thread, warn_limited};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};

use crate::error::Result;
use crate::http::Client;

/// How soon the thread ends after the last watch.
const IDLE_INTERVAL: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };
/// A watch's request does nothing but read these, so it is never far behind.
const NOTICES_MAX: usize = 64;

pub(crate) enum Notice {
    /// This service is starting the container. The streams follow unless that fails.
    Starting(mpsc::Receiver<Streams>),
    Started,
    Exited(i32),
    Removed,
}

pub(crate) struct Watch {
    container_id: String,
    /// The streams that its client wants from the next start, until they are promised.
    wanted: Mutex<Option<[bool; 3]>>,
    notices: Mutex<VecDeque<Notice>>,
    wake: OwnedFd,
}

impl Watch {
    /// Waits for the next notice. Fails if the client disconnects.
    pub fn next(&self, client: &Client) -> Result<Notice> {
        loop {
            if let Some(notice) = self.try_next() {
                return Ok(notice);
            }
            client.wait(Some(self.wake.as_fd()), None)?;
            rustix::io::read(&self.wake, &mut [0; 8])?;
        }
    }

    pub fn try_next(&self) -> Option<Notice> {
        locked(&self.notices).pop_front()
    }

    fn notify(&self, notice: Notice) {
        let mut notices = locked(&self.notices);
        if notices.len() == NOTICES_MAX {
            notices.pop_front();
        }
        notices.push_back(notice);
        // The counter cannot overflow.
        rustix::io::write(&self.wake, &1_u64.to_ne_bytes()).ok();
    }
}

#[derive(Default)]
struct State {
    /// Set while the thread runs.
    events: Option<EventReader>,
    watches: Vec<Weak<Watch>>,
}

#[derive(Default)]
pub(crate) struct Watches(Arc<Mutex<State>>);

impl Watches {
    /// Watches a container from now on. With `wanted`, a start by this service connects those streams from the first byte.
    pub fn add(&self, engine: &Engine, container_id: &str, wanted: Option<[bool; 3]>) -> Result<Arc<Watch>> {
        let mut state = locked(&self.0);
        if state.events.is_none() {
            let events = engine.events(None)?;
            let changed = events.as_fd().try_clone_to_owned()?;
            let shared = self.0.clone();
            spawn_request_thread("docker-api-events", move || follow(&shared, &changed))?;
            state.events = Some(events);
        }
        // Earlier events are not for the new watch.
        state.deliver();
        let watch = Arc::new(Watch {
            container_id: container_id.to_owned(),
            wanted: Mutex::new(wanted),
            notices: Mutex::default(),
            wake: eventfd(0, EventfdFlags::CLOEXEC)?,
        });
        state.watches.push(Arc::downgrade(&watch));
        Ok(watch)
    }

    /// Delivers the events that have been recorded so far.
    pub fn catch_up(&self) {
        locked(&self.0).deliver();
    }

    /// Announces a start to the first client that waits to attach. Returns the streams that it wants, and where to send them.
    pub fn claim(&self, container_id: &str) -> Option<([bool; 3], mpsc::SyncSender<Streams>)> {
        locked(&self.0).of(container_id).find_map(|watch| {
            let wanted = locked(&watch.wanted).take()?;
            let (sender, receiver) = mpsc::sync_channel(1);
            watch.notify(Notice::Starting(receiver));
            Some((wanted, sender))
        })
    }
}

impl State {
    fn of(&self, container_id: &str) -> impl Iterator<Item = Arc<Watch>> {
        self.watches.iter().filter_map(Weak::upgrade).filter(move |watch| watch.container_id == container_id)
    }

    fn deliver(&mut self) {
        self.watches.retain(|watch| watch.strong_count() > 0);
        while let Some(next) = self.events.as_mut().and_then(|events| events.next_event().transpose()) {
            let event = match next {
                Ok(event) => event,
                Err(error) => return warn_limited!(%error, "failed to read the engine's events"),
            };
            let exit_code = event.attributes.get("exitCode").and_then(|code| code.parse().ok());
            for watch in self.of(&event.id) {
                match event.action.as_str() {
                    "start" => watch.notify(Notice::Started),
                    "die" => watch.notify(Notice::Exited(exit_code.unwrap_or(-1))),
                    "destroy" => watch.notify(Notice::Removed),
                    _ => {}
                }
            }
        }
    }
}

fn follow(state: &Mutex<State>, changed: &OwnedFd) {
    loop {
        // After an interruption the log is read as well.
        let is_idle = poll(&mut [PollFd::new(changed, PollFlags::IN)], Some(&IDLE_INTERVAL)) == Ok(0);
        let mut state = locked(state);
        state.deliver();
        if is_idle && state.watches.is_empty() {
            state.events = None;
            return;
        }
    }
}
