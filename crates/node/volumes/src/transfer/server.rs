//! Responds to the requests of transfers on a node, and runs their jobs.

use std::collections::BTreeMap;
use std::io::{self, Cursor, Write as _};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coracle_files::disk::{Pool, nearest_existing};
use coracle_tasks::locked;

use super::message::{self, Action, COMMIT, HEADER_BYTES_MAX, Job, Message, PASS, Request, Response, SYNC};
use super::session::{JobStream, Session};
use super::{Freezer, Inventory, Probe, handover, pause, send};
use crate::tree::Outline;
use crate::wire::{self, Chunks, invalid};
use crate::{Sink as _, Space, VolumeId, Volumes, readers, removal};

/// Each has a thread, and up to three chunks.
const SESSIONS_MAX: usize = 64;
/// A removal then fails, so that its client can say what it waits for.
const READERS_TIME_MAX: Duration = Duration::from_secs(2);

type Sessions = Arc<Mutex<BTreeMap<String, Arc<Session>>>>;

/// The node's end of transfers. Its clients can read, add and remove volumes, but change none.
pub struct Server {
    volumes: Volumes,
    sessions: Sessions,
}

impl Server {
    /// Starts nothing until a request arrives.
    #[must_use]
    pub fn new(volumes: Volumes) -> Self {
        Self { volumes, sessions: Sessions::default() }
    }

    /// Returns whether `request` is one for [`Self::respond`].
    #[must_use]
    pub fn understands(request: &[u8]) -> bool {
        message::has_mark(request)
    }

    /// Returns the response to a request of a [`super::Remote`], within seconds.
    pub fn respond(&self, request: Vec<u8>, freezer: Box<dyn Freezer>) -> io::Result<Message> {
        let Some(mut content) = message::verified(request) else {
            return message::encode(&Response::Damaged, Arc::default());
        };

        let request = message::get_json::<Request>(&mut content, HEADER_BYTES_MAX);
        match request.and_then(|request| self.act(request, content, freezer)) {
            Ok((response, chunk)) => message::encode(&response, chunk),
            Err(error) => message::encode(&Response::of_error(&error), Arc::default()),
        }
    }

    fn act(
        &self,
        request: Request,
        content: Cursor<Vec<u8>>,
        freezer: Box<dyn Freezer>,
    ) -> io::Result<(Response, Arc<Vec<u8>>)> {
        let Request { session: id, action, .. } = request;
        let find = || {
            let session = locked(&self.sessions).get(&id).cloned();
            let session =
                session.ok_or_else(|| io::Error::other("the node has restarted, or given up the transfer"))?;
            session.keep_alive();
            io::Result::Ok(session)
        };

        match action {
            Action::Read(number) => return Ok(find()?.read(number)),
            Action::Write(number) => return Ok((find()?.write(number, content), Arc::default())),
            Action::Open(job) => self.open(&id, job, freezer)?,
            Action::KeepAlive => drop(find()?),
            Action::Close => find()?.close(),
        }
        Ok((Response::Done, Arc::default()))
    }

    fn open(&self, id: &str, job: Job, freezer: Box<dyn Freezer>) -> io::Result<()> {
        let session = Arc::new(Session::new(job.transferred().to_vec()));
        session.keep_alive();
        {
            let mut sessions = locked(&self.sessions);
            if sessions.contains_key(id) {
                return Ok(());
            }
            if sessions.len() >= SESSIONS_MAX {
                return Err(io::Error::other(format!("the node has {SESSIONS_MAX} transfers of volumes already")));
            }
            sessions.insert(id.to_owned(), session.clone());
        }

        let registration = Registration { sessions: self.sessions.clone(), id: id.to_owned() };
        let volumes = self.volumes.clone();
        let work = move || {
            session.finish(&run(&job, &volumes, &*freezer, &session, &registration.sessions));
            drop(registration);
        };
        coracle_tasks::spawn_request_thread("volume transfer", work).map(drop)
    }
}

/// Removes a session when its thread ends, also by a panic.
struct Registration {
    sessions: Sessions,
    id: String,
}

impl Drop for Registration {
    fn drop(&mut self) {
        locked(&self.sessions).remove(&self.id);
    }
}

fn run(job: &Job, volumes: &Volumes, freezer: &dyn Freezer, session: &Session, all: &Sessions) -> io::Result<()> {
    let mut stream = JobStream::new(session);
    match job {
        Job::Inventory => message::put_json(&mut stream, &inventory(volumes)?)?,
        Job::Send(group) => send::send(volumes, group, freezer, session, &mut stream)?,
        Job::Participate(group) => pause::serve(volumes, group, freezer, session, &mut stream)?,
        Job::Receive(id) => receive(volumes, id, &mut stream)?,
        Job::Probe(id) => message::put_json(&mut stream, &probe(volumes, id)?)?,
        Job::Outline(id) => message::put_json(&mut stream, &Outline::of(&volumes.path(id)?, &|| session.progress())?)?,
        Job::Digests(id) => {
            message::put_json(&mut stream, &Outline::digests_of(&volumes.path(id)?, &|| session.progress())?)?
        }
        Job::HandOver(group) => handover::serve(volumes, group, freezer, session, &mut stream)?,
        Job::Try(id, needs) => message::put_json(&mut stream, &volumes.receive(id)?.try_out(needs)?)?,
        Job::Remove(id) => remove(volumes, id, session, all).and_then(|()| message::put_json(&mut stream, &()))?,
    }
    stream.flush()
}

fn inventory(volumes: &Volumes) -> io::Result<Inventory> {
    let claims_dir = volumes.claims_dir.clone();
    let free_bytes = Space::at(&claims_dir)?.free;
    let present = volumes.list()?.into_iter().filter(|id| volumes.has_files(id));
    Ok(Inventory { claims_dir, free_bytes, volumes: present.collect() })
}

fn probe(volumes: &Volumes, id: &VolumeId) -> io::Result<Probe> {
    volumes.check_disk_of(id)?;
    let parent = volumes.parent(id);
    let is_freeing = removal::is_deleting_in(&parent);
    let pool = Pool::of(nearest_existing(&parent))?.0.to_string();
    let space = Space::at(&parent)?;
    let room_bytes = if space.total == 0 { u64::MAX } else { space.free.saturating_sub(space.node_reserve()) };
    Ok(Probe { exists: volumes.exists(id), parent, room_bytes, pool, is_freeing, has_drafts: true })
}

fn remove(volumes: &Volumes, id: &VolumeId, session: &Session, all: &Sessions) -> io::Result<()> {
    volumes.check_disk_of(id)?;
    // Otherwise the commit of a killed client could bring the volume back.
    let find_transfer = || locked(all).values().find(|other| other.volumes.contains(id)).cloned();
    while let Some(transfer) = find_transfer() {
        transfer.close();
        session.progress()?;
        std::thread::sleep(handover::POLL_INTERVAL);
    }

    crate::incoming::remove_abandoned(&volumes.parent(id));
    readers::wait_for_readers(&volumes.path(id)?, READERS_TIME_MAX)?;
    volumes.hide(id).map(crate::Hidden::delete_in_background)
}

fn receive(volumes: &Volumes, id: &VolumeId, stream: &mut JobStream<'_>) -> io::Result<()> {
    let mut incoming = Box::new(volumes.receive(id)?);
    incoming.is_on_node = true;
    stream.write_all(&[0])?;
    stream.flush()?;

    loop {
        match wire::get(stream)? {
            [PASS] => incoming.add(&mut Chunks::new(&mut *stream))?,
            [SYNC] => {
                incoming.sync()?;
                stream.write_all(&[0])?;
                stream.flush()?;
            }
            [COMMIT] => break,
            _ => return Err(invalid("it is neither a pass nor a commit")),
        }
    }

    let received = incoming.commit(&message::get_json(stream, HEADER_BYTES_MAX)?)?;
    message::put_json(stream, &received)
}
