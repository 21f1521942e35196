//! Records and checks a history through two API servers on three etcd members, each on a machine of namespaces, while
//! faults are injected. `cargo xtask judge etcd-faults SEED` selects the order of the faults and their victims, and
//! `CORACLE_FAULT_ROUNDS` the number of rounds.

use std::ops::RangeInclusive;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use coracle_apiserver::Server;
use coracle_client::{Client, ClientConfig};
use coracle_store::{Etcd, EtcdOptions};
use coracle_testkit::{Lab, Machine, Process, Slowdown, etcd_program, try_wait_for, wait_for};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::ha::checker::{Findings, check};
use crate::ha::servers::{ADMIN_TOKEN, WAIT_MAX, config};
use crate::ha::workload::Workload;

/// Set for a child process that is an API server: its address, then the URLs of etcd.
const SERVER_VARIABLE: &str = "CORACLE_TEST_SERVER";
const QUOTA_BYTES: usize = 24 << 20;
/// Below etcd's election timeout.
const SYNC_DELAY: Duration = Duration::from_millis(200);
/// For each message to a client or another member.
const SEND_DELAY: Duration = Duration::from_millis(15);
/// Writes that count as progress.
const PROGRESS_WRITES: u64 = 3;

#[derive(Debug, Clone, Copy)]
enum Fault {
    KillLeader,
    KillServer,
    PowerOffMember,
    IsolateLeader,
    LoseQuorum,
    PauseLeader,
    PauseServer,
    CompactPastServer,
    FillEtcd,
    SlowSyncs,
    Latency,
}

const FAULTS: [Fault; 11] = [
    Fault::KillLeader,
    Fault::KillServer,
    Fault::PowerOffMember,
    Fault::IsolateLeader,
    Fault::LoseQuorum,
    Fault::PauseLeader,
    Fault::PauseServer,
    Fault::CompactPastServer,
    Fault::FillEtcd,
    Fault::SlowSyncs,
    Fault::Latency,
];

/// The faults that CI injects.
const SAMPLE: [Fault; 4] = [Fault::KillLeader, Fault::KillServer, Fault::IsolateLeader, Fault::CompactPastServer];

#[test]
fn history_is_sound_under_each_fault() {
    run(1, 1);
}

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn history_is_sound_under_many_faults() {
    let rounds = std::env::var("CORACLE_FAULT_ROUNDS").map_or(10, |rounds| rounds.parse().expect("a number"));
    run(rand::random(), rounds);
}

/// The API server of [`Cluster::start_server`].
#[tokio::test(flavor = "multi_thread")]
#[ignore = "not a test"]
async fn subprocess_server() {
    let variable = std::env::var(SERVER_VARIABLE).expect(SERVER_VARIABLE);
    let (address, urls) = variable.split_once(' ').expect("address and URLs");
    let options =
        EtcdOptions { open_timeout: WAIT_MAX, ..EtcdOptions::new(urls.split(',').map(str::to_owned).collect()) };
    let store = Arc::new(Etcd::open(options).await.expect("store"));
    let config = config(address.parse().expect("address"));
    let server = Server::new(config, store).await.expect("server");
    let listener = tokio::net::TcpListener::bind(address).await.expect("listen");
    println!("serving");
    server.serve(listener).await;
}

fn run(default_seed: u64, rounds: usize) {
    let seed = std::env::var("CORACLE_FAULT_SEED").map_or(default_seed, |seed| seed.parse().expect("a number"));
    println!("seed {seed}, for `cargo xtask judge etcd-faults {seed}`");
    let mut random = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::start(Arc::new(Workload::new("faults")));
    let before = record_and_check(&mut cluster, |cluster| {
        cluster.save_snapshot();
        for _ in 0..rounds {
            let mut faults = if coracle_testkit::runs_all_modes() { FAULTS.to_vec() } else { SAMPLE.to_vec() };
            faults.shuffle(&mut random);
            for fault in faults {
                println!("{fault:?}");
                cluster.inject_and_heal(fault, random.random_range(0..2), random.random_range(0..3));
                cluster.wait_for_writes(&[0, 1]);
            }
        }
    });
    // A restore discards writes on purpose, so a new history starts. No resource version may be used again.
    cluster.restore_snapshot();
    cluster.workload = Arc::new(Workload::new("restored"));
    let after = record_and_check(&mut cluster, |cluster| (0..5).for_each(|_| cluster.wait_for_writes(&[0, 1])));
    assert!(before.end() < after.start(), "revisions {after:?} follow {before:?}");
}

/// Runs the cluster's workload during `faults`. Returns the range of the revisions that its watchers saw.
fn record_and_check(cluster: &mut Cluster, faults: impl FnOnce(&mut Cluster)) -> RangeInclusive<u64> {
    let mut anchor = cluster.client.spawn("anchor", cluster.client.command("sleep").arg("infinity")).expect("sleep");
    let network = std::fs::File::open(format!("/proc/{}/ns/net", anchor.pid().expect("PID"))).expect("namespace");
    let urls = [0, 1].map(|server| cluster.server_url(server));
    let workload = Arc::clone(&cluster.workload);
    let running = Arc::clone(&cluster.workload);
    let clients = std::thread::spawn(move || {
        move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network)).expect("setns");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime");
        runtime.block_on(async { running.run(&urls.map(connect)).await });
    });
    cluster.wait_for_writes(&[0, 1]);
    faults(cluster);
    workload.stop.store(true, Ordering::SeqCst);
    clients.join().expect("the clients finish");
    let history = workload.history.lock().expect("history");
    let revisions = || history.watches.iter().flat_map(|log| &log.events).map(|event| event.revision);
    let operations = history.operations.len();
    let lists = history.allocations.len();
    println!("{operations} operations, {} events, {lists} lists of Services", revisions().count());
    assert!(history.allocations.iter().any(|values| values.len() > 1));
    assert_eq!(check(&history), Findings::new());
    revisions().min().expect("an event")..=revisions().max().expect("an event")
}

fn connect(server: String) -> Client {
    let token = Some(ADMIN_TOKEN.to_owned());
    let config = ClientConfig { server, token, insecure_skip_tls_verify: true, ..ClientConfig::default() };
    Client::connect(config, "test").expect("client")
}

/// A machine and its only process.
struct Host {
    process: Option<Process>,
    machine: Machine,
}

impl Host {
    fn signal(&mut self, signal: &str) {
        self.process.as_mut().expect("a process").signal(signal).expect("signal");
    }
}

struct Cluster {
    members: [Host; 3],
    servers: [Host; 2],
    client: Machine,
    workload: Arc<Workload>,
}

impl Cluster {
    fn start(workload: Arc<Workload>) -> Self {
        let lab = Lab::new().expect("lab");
        let host = |name: &str| Host { process: None, machine: lab.machine(name).expect("machine") };
        let members = ["e0", "e1", "e2"].map(host);
        let servers = ["s0", "s1"].map(host);
        let mut cluster = Self { members, servers, client: host("client").machine, workload };
        (0..3).for_each(|member| cluster.start_member(member));
        (0..2).for_each(|server| cluster.start_server(server));
        for server in &mut cluster.servers {
            server.process.as_mut().expect("started").wait_for_log("serving", WAIT_MAX * 2).expect("server");
        }
        cluster
    }

    fn member_url(&self, member: usize, port: u16) -> String {
        format!("http://{}:{port}", self.members[member].machine.address())
    }

    fn member_urls(&self) -> String {
        [0, 1, 2].map(|member| self.member_url(member, 2379)).join(",")
    }

    fn server_url(&self, server: usize) -> String {
        format!("https://{}:6443", self.servers[server].machine.address())
    }

    fn peers(&self) -> String {
        [0, 1, 2].map(|peer| format!("e{peer}={}", self.member_url(peer, 2380))).join(",")
    }

    fn start_member(&mut self, member: usize) {
        let peers = self.peers();
        let client = self.member_url(member, 2379);
        let peer = self.member_url(member, 2380);
        let host = &mut self.members[member];
        let mut etcd = host.machine.command(etcd_program("etcd"));
        etcd.args(["--name", host.machine.name(), "--initial-cluster", &peers]);
        etcd.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        etcd.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        etcd.arg(format!("--quota-backend-bytes={QUOTA_BYTES}"));
        host.process = Some(host.machine.spawn("etcd", &mut etcd).expect("etcd"));
    }

    fn start_server(&mut self, server: usize) {
        let urls = self.member_urls();
        let host = &mut self.servers[server];
        let mut command = host.machine.command(std::env::current_exe().expect("test binary"));
        command.args(["--exact", "ha::faults::subprocess_server", "--ignored", "--nocapture"]);
        command.env(SERVER_VARIABLE, format!("{}:6443 {urls}", host.machine.address()));
        host.process = Some(host.machine.spawn("server", &mut command).expect("server"));
    }

    /// Runs a script in which `etcdctl` reaches all members, until it succeeds.
    fn script(&self, script: &str) -> String {
        let program = etcd_program("etcdctl");
        let define = format!("etcdctl() {{ '{}' --endpoints={} \"$@\"; }}", program.display(), self.member_urls());
        wait_for("the script to succeed", WAIT_MAX, || self.client.sh(&format!("{define}; {script}")))
    }

    /// Returns the leader, once all members are up.
    fn leader(&self) -> usize {
        let line = self.script("etcdctl endpoint status | awk -F ', ' '$5 == \"true\"' | grep .");
        (0..3).find(|member| line.starts_with(&self.member_url(*member, 2379))).expect("a member")
    }

    fn save_snapshot(&self) {
        let etcdctl = etcd_program("etcdctl");
        let url = self.member_url(0, 2379);
        self.script(&format!("'{}' --endpoints={url} snapshot save snapshot", etcdctl.display()));
    }

    /// Replaces the data of all members, while the API servers keep running.
    fn restore_snapshot(&mut self) {
        self.members.iter_mut().for_each(|member| member.process = None);
        let etcdutl = etcd_program("etcdutl");
        let snapshot = self.client.dir().join("snapshot");
        for member in 0..3 {
            let restore = format!(
                "rm -r e{member}.etcd; '{}' snapshot restore '{}' --data-dir e{member}.etcd --name e{member} \
                 --initial-cluster {} --initial-advertise-peer-urls {}",
                etcdutl.display(),
                snapshot.display(),
                self.peers(),
                self.member_url(member, 2380)
            );
            self.members[member].machine.sh(&restore).expect("restore");
            self.start_member(member);
        }
    }

    fn compact(&self) {
        let revision = "$(etcdctl get none --write-out=fields | awk '/\"Revision\"/ { print $3 }')";
        // An earlier attempt may have succeeded after its timeout.
        self.script(&format!("{{ etcdctl compact --physical {revision} 2>&1 || true; }} | grep compacted"));
    }

    /// Waits until a request to `server` gives a response that contains `text`.
    fn wait_for_response(&self, server: usize, path: &str, text: &str) {
        let curl =
            format!("curl -sk -m 10 -H 'Authorization: Bearer {ADMIN_TOKEN}' '{}{path}'", self.server_url(server));
        self.script(&format!("{curl} | tee /dev/stderr | grep -F '{text}'"));
    }

    /// Waits until each of the servers has acknowledged more writes.
    fn wait_for_writes(&self, servers: &[usize]) {
        let commits = |server: usize| self.workload.commits[server].load(Ordering::SeqCst);
        let before = [0, 1].map(commits);
        let started = Instant::now();
        for &server in servers {
            if let Err(error) =
                try_wait_for("acknowledged writes", WAIT_MAX, || commits(server) >= before[server] + PROGRESS_WRITES)
            {
                panic!(
                    "server {server}: {error}\n{}",
                    self.servers[server].process.as_ref().map(Process::log_tail).unwrap_or_default()
                );
            }
        }
        println!("  servers {servers:?} write after {:.1?}", started.elapsed());
    }

    /// Injects a fault, checks that whatever should survive it keeps writing, and undoes it.
    fn inject_and_heal(&mut self, fault: Fault, server: usize, member: usize) {
        let leader = self.leader();
        match fault {
            Fault::KillLeader => {
                self.members[leader].process = None;
                self.wait_for_writes(&[0, 1]);
                self.start_member(leader);
            }
            Fault::KillServer => {
                self.servers[server].process = None;
                self.wait_for_writes(&[1 - server]);
                self.start_server(server);
            }
            Fault::PowerOffMember => {
                self.members[member].machine.power_off().expect("power off");
                self.wait_for_writes(&[0, 1]);
                self.members[member].machine.power_on().expect("power on");
                self.start_member(member);
            }
            Fault::IsolateLeader => self.disconnected(&[&self.members[leader]], || self.wait_for_writes(&[0, 1])),
            Fault::LoseQuorum => self.disconnected(&[&self.members[member], &self.members[(member + 1) % 3]], || {
                self.wait_for_response(server, "/readyz", "[-]etcd failed");
                self.wait_for_response(server, "/api/v1/namespaces", "etcd is unavailable");
                self.wait_for_response(server, "/api/v1/namespaces?resourceVersion=0", "kube-system");
            }),
            Fault::PauseLeader => {
                self.members[leader].signal("STOP");
                self.wait_for_writes(&[0, 1]);
                self.members[leader].signal("CONT");
            }
            Fault::PauseServer => {
                self.servers[server].signal("STOP");
                (0..5).for_each(|_| self.wait_for_writes(&[1 - server]));
                self.servers[server].signal("CONT");
            }
            Fault::CompactPastServer => self.compact_past(server),
            Fault::FillEtcd => self.fill_etcd(server),
            Fault::SlowSyncs => self.slowed(Slowdown::SYNCS, SYNC_DELAY),
            Fault::Latency => self.slowed("write", SEND_DELAY),
        }
    }

    /// Delays system calls of all members.
    fn slowed(&mut self, calls: &str, delay: Duration) {
        let _slowdowns = self.members.each_mut().map(|member| {
            let pid = member.process.as_mut().and_then(Process::pid).expect("a process");
            Slowdown::start(pid, calls, delay).expect("strace")
        });
        self.wait_for_writes(&[0, 1]);
    }

    fn disconnected(&self, hosts: &[&Host], meanwhile: impl FnOnce()) {
        hosts.iter().for_each(|host| host.machine.disconnect().expect("disconnect"));
        meanwhile();
        hosts.iter().for_each(|host| host.machine.connect().expect("connect"));
    }

    /// Cuts a server off from etcd but not from its clients, and compacts the events that it misses.
    fn compact_past(&self, server: usize) {
        let routes = |verb: &str| {
            for member in &self.members {
                let route = format!("ip route {verb} blackhole {}", member.machine.address());
                self.servers[server].machine.sh(&route).expect("route");
            }
        };
        routes("add");
        self.wait_for_response(server, "/api/v1/namespaces", "etcd is unavailable");
        self.wait_for_writes(&[1 - server]);
        self.compact();
        routes("delete");
    }

    /// Restarts a server meanwhile, because only a running one can delete objects.
    fn fill_etcd(&mut self, server: usize) {
        self.script(
            "while ! etcdctl alarm list | grep NOSPACE; do
                 for i in 1 2 3 4; do head -c 1400000 /dev/zero | etcdctl put filler || break; done
             done",
        );
        self.servers[server].process = None;
        self.start_server(server);
        self.wait_for_response(server, "/api/v1/namespaces", "kube-system");
        self.script(&format!(
            r#"curl -sk -m 10 -H 'Authorization: Bearer {ADMIN_TOKEN}' --json '{{"metadata":{{"generateName":"a"}}}}' \
               '{}/api/v1/namespaces/default/configmaps' | grep -F 'database space exceeded'"#,
            self.server_url(server)
        ));
        self.script("etcdctl del filler");
        self.compact();
        self.script("etcdctl defrag --command-timeout=60s; etcdctl alarm disarm; etcdctl put probe x; ! etcdctl alarm list | grep .");
    }
}
