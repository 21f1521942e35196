//! Runs a BGP speaker on TCP sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use coracle_bgp::{Action, Config, ConnectionId, Speaker};
use coracle_tasks::Task;
use ipnet::IpNet;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

const TICK_INTERVAL: Duration = Duration::from_millis(500);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the last withdrawals may take to be written.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a session may be down before it is a problem.
const DOWN_GRACE: Duration = Duration::from_secs(30);
/// Capacity of the queue of events, and of each connection's queue of writes.
const QUEUE_MAX: usize = 256;
const READ_BYTES_MAX: usize = 4096;

/// A running speaker. Dropping it is a graceful restart.
pub(crate) struct Driver {
    config: watch::Sender<Config>,
    status: watch::Receiver<Status>,
    task: AbortOnDropHandle<()>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Status {
    /// The next hop of each learned prefix.
    pub(crate) routes: BTreeMap<IpNet, IpAddr>,
    /// Whether `routes` is complete.
    pub(crate) converged: bool,
    /// Whether the session with each peer is established.
    pub(crate) sessions: BTreeMap<IpAddr, bool>,
    pub(crate) problems: BTreeSet<String>,
}

impl Driver {
    /// `restarted` tells that the kernel has the routes of an earlier run.
    pub(crate) async fn start(config: Config, port: u16, restarted: bool) -> io::Result<Driver> {
        let listener = match TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).await {
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
                TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await?
            }
            bound => bound?,
        };
        let speaker = Speaker::new(config.clone(), restarted, Instant::now());
        let (config, configs) = watch::channel(config);
        let (statuses, status) = watch::channel(Status::default());
        let (sender, events) = mpsc::channel(QUEUE_MAX);
        let worker = Worker { speaker, configs, sender, writers: BTreeMap::new(), tasks: JoinSet::new() };
        Ok(Driver {
            config,
            status,
            task: AbortOnDropHandle::new(Task::finite("BGP speaker", worker.run(listener, events, statuses)).spawn()),
        })
    }

    pub(crate) fn configure(&self, config: Config) {
        if *self.config.borrow() != config {
            self.config.send_replace(config);
        }
    }

    /// Withdraws all networks but these, which the peers keep as in any graceful restart, and closes the sessions.
    pub(crate) async fn finish(self, kept: &[IpNet]) {
        let Driver { config, task, .. } = self;
        config.send_modify(|config| config.networks.retain(|network| kept.contains(network)));
        drop(config);
        if timeout(FINISH_TIMEOUT, task).await.is_err() {
            tracing::warn!("a BGP peer may have missed the withdrawal of this node's load balancer addresses");
        }
    }

    pub(crate) fn status(&mut self) -> Status {
        self.status.borrow_and_update().clone()
    }

    /// Waits until the status differs from the last one taken. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        if self.status.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

enum Event {
    Connected,
    Received(Vec<u8>),
    Lost(String),
}

type Events = mpsc::Sender<(ConnectionId, Event)>;

struct Worker {
    speaker: Speaker,
    configs: watch::Receiver<Config>,
    sender: Events,
    /// Dropping a sender closes its connection.
    writers: BTreeMap<ConnectionId, mpsc::Sender<Vec<u8>>>,
    tasks: JoinSet<()>,
}

impl Worker {
    async fn run(
        mut self,
        listener: TcpListener,
        mut events: mpsc::Receiver<(ConnectionId, Event)>,
        status: watch::Sender<Status>,
    ) {
        let mut ticks = tokio::time::interval(TICK_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut batch = Vec::new();
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                _ = events.recv_many(&mut batch, QUEUE_MAX) => {}
                // The last configuration is seen before the end of the channel.
                changed = self.configs.changed() => match changed {
                    Ok(()) => self.speaker.configure(self.configs.borrow().clone(), Instant::now()),
                    Err(_) => break,
                },
                // After an error, accepting resumes with the next tick.
                Ok((stream, from)) = listener.accept() => {
                    if let Some(id) = self.speaker.accepted(from.ip().to_canonical(), Instant::now()) {
                        self.spawn(id, async { Ok(stream) }, false);
                    }
                }
            }
            let now = Instant::now();
            for (id, event) in batch.drain(..) {
                match event {
                    Event::Connected => self.speaker.connected(id, now),
                    Event::Received(bytes) => self.speaker.received(id, &bytes, now),
                    Event::Lost(reason) => self.speaker.lost(id, reason, now),
                }
            }
            self.speaker.poll(now).into_iter().for_each(|action| self.execute(action, now));
            while self.tasks.try_join_next().is_some() {}
            let current = self.status(now);
            if *status.borrow() != current {
                status.send_replace(current);
            }
        }
        self.writers.clear();
        while self.tasks.join_next().await.is_some() {}
    }

    fn execute(&mut self, action: Action, now: Instant) {
        match action {
            Action::Connect(id, to) => {
                let from = self.configs.borrow().next_hops.iter().copied().find(|from| from.is_ipv4() == to.is_ipv4());
                self.spawn(id, connect(from, to), true);
            }
            Action::Send(id, bytes) => {
                let sent = self.writers.get(&id).map(|writer| writer.try_send(bytes));
                if matches!(sent, Some(Err(mpsc::error::TrySendError::Full(_)))) {
                    self.speaker.lost(id, "the peer does not read".to_owned(), now);
                }
            }
            Action::Close(id) => drop(self.writers.remove(&id)),
        }
    }

    fn spawn(
        &mut self,
        id: ConnectionId,
        stream: impl Future<Output = io::Result<TcpStream>> + Send + 'static,
        outgoing: bool,
    ) {
        let (writer, writes) = mpsc::channel(QUEUE_MAX);
        self.writers.insert(id, writer);
        let events = self.sender.clone();
        Task::request("BGP connection", async move {
            let result = async {
                let stream = stream.await?;
                if outgoing {
                    report(&events, id, Event::Connected).await?;
                }
                exchange(id, stream, writes, &events).await
            };
            if let Err(error) = result.await {
                // Fails only when the speaker has stopped.
                let _ = report(&events, id, Event::Lost(error.to_string())).await;
            }
        })
        .spawn_in(&mut self.tasks);
    }

    fn status(&self, now: Instant) -> Status {
        let down = self.speaker.peers().filter(|(_, peer)| !peer.established && now >= peer.since + DOWN_GRACE);
        let problems = down.map(|(address, peer)| {
            let reason = peer.last_error.as_deref().unwrap_or("no response");
            format!("The BGP session with {address} is down ({reason}): check that the peer runs, its AS number, and that its TCP port is open")
        });
        let malformed = self.speaker.peers().filter_map(|(address, peer)| {
            let (prefix, reason) = peer.malformed?;
            Some(format!("The BGP route to {prefix} from {address} is treated as withdrawn: {reason}"))
        });
        let sessions = self.speaker.peers().map(|(address, peer)| (address, peer.established)).collect();
        Status {
            routes: self.speaker.routes(),
            sessions,
            converged: self.speaker.is_converged(),
            problems: problems.chain(malformed).collect(),
        }
    }
}

/// Connects from the node's address, which is the one that the peer expects.
async fn connect(from: Option<IpAddr>, to: SocketAddr) -> io::Result<TcpStream> {
    let from = from.ok_or_else(|| io::Error::other("this node has no address of the peer's family"))?;
    let socket = if to.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.bind(SocketAddr::new(from, 0))?;
    timeout(CONNECT_TIMEOUT, socket.connect(to)).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Returns `Ok` when the speaker has closed the connection.
async fn exchange(
    id: ConnectionId,
    mut stream: TcpStream,
    mut writes: mpsc::Receiver<Vec<u8>>,
    events: &Events,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let (mut reader, mut writer) = stream.split();
    let read = async {
        let mut buffer = vec![0; READ_BYTES_MAX];
        while let length @ 1.. = reader.read(&mut buffer).await? {
            report(events, id, Event::Received(buffer[..length].to_vec())).await?;
        }
        Err(io::Error::other("the peer closed the connection"))
    };
    let write = async {
        while let Some(bytes) = writes.recv().await {
            timeout(WRITE_TIMEOUT, writer.write_all(&bytes)).await??;
        }
        Ok(())
    };
    tokio::select! {
        biased;
        result = read => result,
        result = write => result,
    }
}

async fn report(events: &Events, id: ConnectionId, event: Event) -> io::Result<()> {
    events.send((id, event)).await.map_err(|_| io::ErrorKind::BrokenPipe.into())
}
