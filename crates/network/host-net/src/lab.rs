//! Network namespaces for tests. Each is held by one thread and is destroyed with it.
//!
//! A socket stays in the namespace of the thread that created it, so a test creates its sockets with [`Namespace::run`]
//! and uses them from any thread.

#![allow(clippy::disallowed_methods)]

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use crate::netlink::route::{NewLink, Route, Setting};

type Job = Box<dyn FnOnce() + Send>;

/// Timeout of a test's connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A network namespace that contains only `lo`, which is down.
pub struct Namespace {
    path: PathBuf,
    jobs: Option<mpsc::Sender<Job>>,
    thread: Option<JoinHandle<()>>,
}

impl Default for Namespace {
    fn default() -> Namespace {
        Namespace::new()
    }
}

impl Namespace {
    /// Creates a namespace. Panics without root.
    pub fn new() -> Namespace {
        let (jobs, queue) = mpsc::channel::<Job>();
        let (started, path) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            unshare(CloneFlags::CLONE_NEWNET).expect("creating a network namespace needs root");
            let path = format!("/proc/{}/task/{}/ns/net", nix::unistd::getpid(), nix::unistd::gettid());
            started.send(PathBuf::from(path)).expect("the creator is waiting");
            queue.into_iter().for_each(|job| job());
        });
        let path = path.recv().expect("the namespace was created");
        Namespace { path, jobs: Some(jobs), thread: Some(thread) }
    }

    /// A path to the namespace, valid as long as this value lives.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Gives the namespace's thread, and the threads and processes that it starts, private mounts.
    pub fn isolate_mounts(&self) {
        self.run(|| {
            unshare(CloneFlags::CLONE_NEWNS).expect("creating a mount namespace needs root");
            let flags = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
            mount(None::<&str>, "/", None::<&str>, flags, None::<&str>).expect("make mounts private");
        });
    }

    /// Runs a closure inside the namespace.
    pub fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> T {
        let (done, result) = mpsc::channel();
        let jobs = self.jobs.as_ref().expect("only taken on drop");
        let job = move || {
            let _ = done.send(job());
        };
        jobs.send(Box::new(job)).expect("the thread lives as long as this value");
        result.recv().expect("the closure did not panic")
    }

    /// Runs a future to completion on a runtime whose threads are all inside the namespace.
    pub fn block_on<T: Send + 'static>(&self, job: impl AsyncFnOnce() -> T + Send + 'static) -> T {
        self.run(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(job())
        })
    }

    /// Starts a dual-stack TCP server that sends `reply` and the client's address on every connection, until the
    /// process exits.
    pub fn serve_tcp(&self, port: u16, reply: &str) {
        let listener = self.run(move || TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).expect("the port is free"));
        let reply = reply.to_owned();
        std::thread::spawn(move || {
            for connection in listener.incoming().flatten() {
                let mut connection = connection;
                let peer = connection.peer_addr().map(|peer| peer.ip().to_canonical().to_string()).unwrap_or_default();
                let _ = connection.write_all(format!("{reply} {peer}").as_bytes());
            }
        });
    }

    /// Starts a UDP server that replies to every datagram in the same way.
    pub fn serve_udp(&self, port: u16, reply: &str) {
        let socket = self.run(move || UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port)).expect("the port is free"));
        let reply = reply.to_owned();
        std::thread::spawn(move || {
            let mut buffer = [0; 1500];
            while let Ok((_, peer)) = socket.recv_from(&mut buffer) {
                let _ = socket.send_to(format!("{reply} {}", peer.ip().to_canonical()).as_bytes(), peer);
            }
        });
    }

    /// Returns the server's reply, which includes the client address that it saw, or the kind of error.
    pub fn call_tcp(&self, to: &str) -> String {
        let to: SocketAddr = to.parse().expect("an address and a port");
        self.run(move || {
            let call = || -> std::io::Result<String> {
                let mut connection = TcpStream::connect_timeout(&to, CONNECT_TIMEOUT)?;
                connection.set_read_timeout(Some(CONNECT_TIMEOUT))?;
                let mut text = String::new();
                connection.read_to_string(&mut text)?;
                Ok(text)
            };
            call().unwrap_or_else(|error| format!("{:?}", error.kind()))
        })
    }

    /// The same over UDP. A `source_port` of 0 picks any port.
    pub fn call_udp(&self, to: &str, source_port: u16) -> String {
        let to: SocketAddr = to.parse().expect("an address and a port");
        self.run(move || {
            let call = || -> std::io::Result<String> {
                let any: IpAddr =
                    if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
                let socket = UdpSocket::bind((any, source_port))?;
                socket.connect(to)?;
                socket.set_read_timeout(Some(CONNECT_TIMEOUT))?;
                socket.send(b"?")?;
                let mut buffer = [0; 1500];
                let size = socket.recv(&mut buffer)?;
                Ok(String::from_utf8_lossy(&buffer[..size]).into_owned())
            };
            call().unwrap_or_else(|error| format!("{:?}", error.kind()))
        })
    }
}

/// Runs `ip` in the network namespace of this thread. Panics if it fails.
pub fn ip(arguments: &str) -> String {
    let output = std::process::Command::new("ip").args(arguments.split(' ')).output().expect("ip is installed");
    assert!(output.status.success(), "ip {arguments}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Like [`ip`], in another namespace.
pub fn ip_in(netns: &Path, arguments: &str) -> String {
    coracle_host::netns::run_in(netns, || ip(arguments)).expect("ip succeeds")
}

/// Connects this thread's namespace to another by a veth named `uplink`, whose ends get these addresses in a /24.
pub async fn add_uplink(outside: &Path, mtu: u32, near: &str, far: &str) {
    // Guests have busybox, whose `ip` cannot configure the peer.
    let netns = std::fs::File::open(outside).expect("a namespace");
    let name = Setting::Name("uplink");
    let veth = NewLink::veth(&[name, Setting::Mtu(mtu), Setting::Namespace(&netns)]);
    Route::open().expect("netlink").add_link(veth, &[name, Setting::Mtu(mtu)]).await.expect("a veth");

    for (side, address) in [(Path::new("/proc/thread-self/ns/net"), near), (outside, far)] {
        ip_in(side, "link set lo up");
        ip_in(side, &format!("address add {address}/24 dev uplink"));
        ip_in(side, "link set uplink up");
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        drop(self.jobs.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
