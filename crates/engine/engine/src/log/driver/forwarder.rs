//! The thread of a monitor that takes records from the shim, and sends them to a log driver's receiver.

use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::OwnedFd;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use coracle_host::Context as _;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::unix::pipe;
use tokio::sync::{Notify, oneshot};

use super::connection::Connection;
use super::queue::Queue;
use super::{Address, Driver, Line, Part, Source};
use crate::{Container, Engine, Error, LogRecord, PortBinding, Protocol, Result};

/// After the container's exit, the receiver gets this long for each remaining line, and for all of them.
const STALL_TIME_MAX: Duration = Duration::from_secs(10);
const FLUSH_TIME_MAX: Duration = Duration::from_secs(60);
const FLUSH_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The least time between two reports of failures or lost lines.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Sends the lines of one run of a container.
pub(crate) struct Forwarder {
    /// Closed when the container has exited.
    running: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl Forwarder {
    /// Connects to the container's receiver, if it has one. Also returns the pipe for the shim's records.
    pub fn start(engine: &Engine, container: &Container) -> Result<Option<(Self, OwnedFd)>> {
        if !container.record.sends_log {
            return Ok(None);
        }
        let config = &container.config().log;
        let Some(driver) = Driver::parse(config)? else { return Ok(None) };

        let operation = || "start the log driver".to_owned();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context(operation)?;
        let mut connection = None;
        if !driver.is_async {
            match runtime.block_on(Connection::open(&driver.address)) {
                Ok(opened) => connection = Some((opened, Instant::now())),
                // Docker's proxy accepts connections to a published port before the container listens, and Compose files
                // rely on that.
                Err(_) if runtime.block_on(is_published(engine, &driver.address)) => {}
                Err(error) => {
                    let name = &config.driver;
                    let address = &driver.address;
                    let message = format!("failed to initialize logging driver {name}: connect to {address}: {error}");
                    return Err(Error::Failed(message));
                }
            }
        }

        let (writer, reader) = runtime.block_on(async { pipe::pipe() }).context(operation)?;
        let writer = writer.into_nonblocking_fd().context(operation)?;
        let source = Source::of(container)?;
        let work = Work { engine: engine.clone(), driver, source, state: State::default() };
        let (running, exited) = oneshot::channel();
        let run = move || runtime.block_on(work.run(reader, connection, exited));
        let thread = coracle_tasks::spawn_request_thread("log driver", run).context(operation)?;
        Ok(Some((Self { running, thread }, writer)))
    }

    /// Waits for a limited time until the remaining lines are sent.
    pub fn finish(self) {
        drop(self.running);
        // A panic has been logged.
        self.thread.join().ok();
    }
}

/// Returns whether the address is a TCP port that a running container publishes on this host.
async fn is_published(engine: &Engine, address: &Address) -> bool {
    let Address::Tcp(host, port) = address else { return false };
    let Ok(mut addresses) = coracle_resolve::lookup(host).await else { return false };
    // Only an address of this host can be bound.
    addresses.retain(|ip| std::net::UdpSocket::bind((*ip, 0)).is_ok());

    let is_receiver = |binding: &PortBinding| {
        let has_address = addresses.iter().any(|ip| binding.host_ip.is_unspecified() || binding.host_ip == *ip);
        binding.protocol == Protocol::Tcp && binding.host_port == *port && has_address
    };
    let records = engine.records().unwrap_or_default();
    let mut containers = records.iter().filter_map(|record| engine.linked_container(&record.id).ok());
    containers.any(|container| container.status.phase.is_active() && container.status.ports.iter().any(is_receiver))
}

/// A connection and when it was opened.
type Link = Option<(Connection, Instant)>;

struct Work {
    engine: Engine,
    driver: Driver,
    source: Source,
    state: State,
}

#[derive(Default)]
struct State {
    queue: RefCell<Queue>,
    pushed: Notify,
    popped: Notify,
    has_read_all: Cell<bool>,
    /// Whether the last attempt to send has failed.
    is_failing: Cell<bool>,
    sent_at: Cell<Option<Instant>>,
    dropped: Cell<u64>,
    reported_at: Cell<Option<Instant>>,
}

impl Work {
    async fn run(self, records: pipe::Receiver, link: Link, exited: oneshot::Receiver<()>) {
        tokio::select! {
            _ = async { tokio::join!(self.read_all(records), self.send_all(link)) } => {}
            () = self.limit_flush(exited) => self.log("the container has exited, and its last lines were not sent"),
        }

        let dropped = self.state.dropped.get();
        if dropped > 0 {
            self.log(&format!("{dropped} lines of this run were dropped"));
        }
    }

    async fn read_all(&self, records: pipe::Receiver) {
        let state = &self.state;
        let mut records = BufReader::new(records);
        let mut record = Vec::new();
        while records.read_until(b'\n', &mut record).await.is_ok() && record.ends_with(b"\n") {
            let push = || state.queue.borrow_mut().push(&record, self.driver.queue);
            while !push() {
                if self.driver.queue.drops {
                    state.dropped.update(|count| count + 1);
                    self.report("the buffer is full, so lines are dropped");
                    break;
                }
                state.popped.notified().await;
            }
            state.pushed.notify_one();
            record.clear();

            // One read yields many lines, so without this a burst would fill the queue even if the receiver is fast.
            tokio::task::coop::consume_budget().await;
        }
        state.has_read_all.set(true);
        state.pushed.notify_one();
    }

    async fn send_all(&self, mut link: Link) {
        let mut bytes = Vec::new();
        let mut record = LogRecord::default();
        let mut number = 0;
        // The last part of each stream's unfinished line.
        let mut unfinished = [None::<Part>; 2];
        while self.next_record(&mut bytes).await {
            let Some(time) = record.parse(&bytes).and_then(|()| record.time.parse().ok()) else { continue };
            number += 1;

            let whole = record.text.strip_suffix(b"\n");
            let previous = &mut unfinished[usize::from(record.is_stderr)];
            let part = match *previous {
                Some(part) => Some(Part { ordinal: part.ordinal + 1, is_last: whole.is_some(), ..part }),
                None => whole.is_none().then_some(Part { first: number, ordinal: 1, is_last: false }),
            };
            *previous = part.filter(|part| !part.is_last);

            let line = Line { text: whole.unwrap_or(&record.text), time, is_stderr: record.is_stderr, number, part };
            bytes.clear();
            let reply = self.driver.protocol.encode(&self.source, &line, &mut bytes);
            if !bytes.is_empty() {
                self.deliver(&mut link, &bytes, reply.as_deref()).await;
            }
        }

        if let Some((connection, _)) = link {
            connection.close().await;
        }
    }

    /// Returns `false` after the last record.
    async fn next_record(&self, record: &mut Vec<u8>) -> bool {
        let mut pop = || self.state.queue.borrow_mut().pop(record);
        while !pop() {
            if self.state.has_read_all.get() {
                return false;
            }
            self.state.pushed.notified().await;
        }
        self.state.popped.notify_one();
        true
    }

    /// Sends a message, or drops it after the driver's retries.
    async fn deliver(&self, link: &mut Link, message: &[u8], reply: Option<&str>) {
        for failures in 0..=self.driver.retries_max {
            // The first failure may mean only that the receiver has restarted.
            if failures > 1 {
                tokio::time::sleep(self.driver.retry_delays.delay(failures - 1)).await;
            }

            let result = self.send(link, message, reply).await;
            self.state.is_failing.set(result.is_err());
            match result {
                Ok(()) => return self.state.sent_at.set(Some(Instant::now())),
                Err(error) => self.report(&error.to_string()),
            }
        }
        self.state.dropped.update(|count| count + 1);
    }

    /// Leaves no connection after a failure.
    async fn send(&self, link: &mut Link, message: &[u8], reply: Option<&str>) -> io::Result<()> {
        let is_old = |opened_at: &Instant| self.driver.connection_age_max.is_some_and(|age| opened_at.elapsed() > age);
        if let Some((connection, _)) =
            link.take_if(|(connection, opened_at)| is_old(opened_at) || connection.is_closed())
        {
            connection.close().await;
        }
        let (mut connection, opened_at) = match link.take() {
            Some(link) => link,
            None => (Box::pin(Connection::open(&self.driver.address)).await?, Instant::now()),
        };

        match self.driver.timeout {
            Some(limit) => tokio::time::timeout(limit, connection.send(message, reply)).await??,
            None => connection.send(message, reply).await?,
        }
        *link = Some((connection, opened_at));
        Ok(())
    }

    /// Returns when the container has exited, and its receiver is not worth more waiting.
    async fn limit_flush(&self, exited: oneshot::Receiver<()>) {
        exited.await.ok();
        let exited_at = Instant::now();
        while exited_at.elapsed() < FLUSH_TIME_MAX {
            tokio::time::sleep(FLUSH_CHECK_INTERVAL).await;
            let active_at = self.state.sent_at.get().map_or(exited_at, |sent_at| sent_at.max(exited_at));
            if active_at.elapsed() > STALL_TIME_MAX || (self.driver.is_async && self.state.is_failing.get()) {
                return;
            }
        }
    }

    fn report(&self, problem: &str) {
        if self.state.reported_at.get().is_none_or(|time| time.elapsed() > REPORT_INTERVAL) {
            self.state.reported_at.set(Some(Instant::now()));
            self.log(problem);
        }
    }

    fn log(&self, problem: &str) {
        let Source { name, id, .. } = &self.source;
        self.engine.log_error(&format!("container {name} ({id:.12}): log to {}: {problem}", self.driver.address));
    }
}
