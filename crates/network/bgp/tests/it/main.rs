//! Speakers on a simulated network with a simulated clock. A seed decides the order in which connections deliver.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use coracle_bgp::{Action, Config, ConnectionId, PeerConfig, Speaker};

const SEEDS: u64 = 30;

/// One end of a connection: the speaker's number and its ID.
type End = (u8, ConnectionId);

enum Delivery {
    Connected,
    Bytes(Vec<u8>),
    Closed,
}

struct Network {
    now: Instant,
    random: u64,
    speakers: BTreeMap<u8, Speaker>,
    other_ends: BTreeMap<End, End>,
    in_flight: BTreeMap<End, VecDeque<Delivery>>,
    /// Nothing reaches or leaves this speaker.
    isolated: Option<u8>,
}

fn address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(192, 0, 2, number)
}

/// Speaker N announces 10.0.N.0/24.
fn config(number: u8, peers: &[u8]) -> Config {
    let peer = |number: &u8| (address(*number).into(), PeerConfig { as_number: 64512, port: 179 });
    Config {
        as_number: 64512,
        router_id: address(number),
        reflector: false,
        networks: vec![format!("10.0.{number}.0/24").parse().expect("a prefix")],
        next_hops: vec![address(number).into()],
        accepted: ["10.0.0.0/16".parse().expect("a prefix")].into(),
        whole: ["10.0.200.0/24", "10.7.0.0/24"].map(|prefix| prefix.parse().expect("a prefix")).into(),
        origins: Default::default(),
        peers: peers.iter().map(peer).collect(),
    }
}

fn reflector(number: u8, peers: &[u8]) -> Config {
    Config { reflector: true, ..config(number, peers) }
}

impl Network {
    fn new(seed: u64, configs: impl IntoIterator<Item = Config>) -> Network {
        let now = Instant::now();
        let speaker = |config: Config| (config.router_id.octets()[3], Speaker::new(config, false, now));
        let speakers = configs.into_iter().map(speaker).collect();
        let mut network = Network {
            now,
            random: seed,
            speakers,
            other_ends: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            isolated: None,
        };
        network.run(20, |_| {});
        network
    }

    /// Calls `check` after every step.
    fn run(&mut self, seconds: u32, check: impl Fn(&Network)) {
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            self.speakers.keys().copied().collect::<Vec<_>>().into_iter().for_each(|number| self.poll(number));
            while self.deliver_one() {
                check(self);
            }
        }
    }

    fn deliver_one(&mut self) -> bool {
        self.in_flight.retain(|(number, _), queue| !queue.is_empty() && self.speakers.contains_key(number));
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let index = (self.random >> 33) as usize % self.in_flight.len().max(1);
        let Some((&(number, id), queue)) = self.in_flight.iter_mut().nth(index) else { return false };
        let speaker = self.speakers.get_mut(&number).expect("running");
        match queue.pop_front().expect("not empty") {
            Delivery::Connected => speaker.connected(id, self.now),
            Delivery::Bytes(bytes) => bytes.chunks(7).for_each(|chunk| speaker.received(id, chunk, self.now)),
            Delivery::Closed => speaker.lost(id, "closed".to_owned(), self.now),
        }
        self.poll(number);
        true
    }

    fn poll(&mut self, number: u8) {
        for action in self.speakers.get_mut(&number).expect("running").poll(self.now) {
            match action {
                Action::Connect(id, to) => {
                    let IpAddr::V4(to) = to.ip() else { panic!("an IPv6 peer") };
                    let to = to.octets()[3];
                    let target =
                        self.speakers.get_mut(&to).filter(|_| ![Some(to), Some(number)].contains(&self.isolated));
                    let accepted = target.and_then(|target| target.accepted(address(number).into(), self.now));
                    if let Some(other) = accepted {
                        self.other_ends.extend([((number, id), (to, other)), ((to, other), (number, id))]);
                    }
                    let result = if accepted.is_some() { Delivery::Connected } else { Delivery::Closed };
                    self.in_flight.entry((number, id)).or_default().push_back(result);
                }
                Action::Send(id, bytes) => self.send((number, id), Delivery::Bytes(bytes)),
                Action::Close(id) => self.send((number, id), Delivery::Closed),
            }
        }
    }

    fn send(&mut self, from: End, delivery: Delivery) {
        if let Some(to) = self.other_ends.get(&from).filter(|to| ![Some(from.0), Some(to.0)].contains(&self.isolated)) {
            self.in_flight.entry(*to).or_default().push_back(delivery);
        }
    }

    fn kill(&mut self, number: u8) {
        self.speakers.remove(&number);
        for end in self.other_ends.keys().copied().filter(|end| end.0 == number).collect::<Vec<_>>() {
            self.send(end, Delivery::Closed);
            self.other_ends.remove(&end).and_then(|other| self.other_ends.remove(&other));
        }
    }

    fn configure(&mut self, config: Config) {
        self.speakers.get_mut(&config.router_id.octets()[3]).expect("running").configure(config, self.now);
    }

    /// `2>3` is a route to 10.0.2.0/24 by 192.0.2.3.
    fn routes(&self, number: u8) -> String {
        let routes = self.speakers[&number].routes();
        let routes: Vec<String> = routes.iter().map(|(prefix, hop)| format!("{prefix}>{hop}")).collect();
        routes.join(" ").replace("10.0.", "").replace(".0/24>192.0.2.", ">")
    }
}

#[test]
fn a_full_mesh_survives_collisions() {
    for seed in 0..SEEDS {
        let mut network = Network::new(seed, [config(1, &[2, 3]), config(2, &[1, 3]), config(3, &[1, 2])]);
        network.run(100, |network| {
            assert_eq!(
                [1, 2, 3].map(|number| network.routes(number)),
                ["2>2 3>3", "1>1 3>3", "1>1 2>2"],
                "seed {seed}"
            );
            assert!(network.speakers.values().flat_map(Speaker::peers).all(|(_, status)| status.established));
        });
    }
}

#[test]
fn reflectors_keep_the_next_hop_and_pass_on_withdrawals() {
    for seed in 0..SEEDS {
        let configs = [reflector(1, &[2, 3, 4]), reflector(2, &[1, 3, 4]), config(3, &[1, 2]), config(4, &[1, 2])];
        let mut network = Network::new(seed, configs);
        assert_eq!(network.routes(3), "1>1 2>2 4>4", "seed {seed}");
        network.configure(Config { networks: Vec::new(), ..config(4, &[1, 2]) });
        network.run(2, |_| {});
        assert_eq!([1, 3].map(|number| network.routes(number)), ["2>2 3>3", "1>1 2>2"], "seed {seed}");
    }
}

#[test]
fn a_restarting_reflector_loses_no_route() {
    for seed in 0..SEEDS {
        let mut network = Network::new(seed, [reflector(1, &[2, 3]), config(2, &[1]), config(3, &[1])]);
        let unchanged = |network: &Network| assert_eq!(network.routes(2), "1>1 3>3", "seed {seed}");
        network.kill(1);
        network.run(100, unchanged);
        network.speakers.insert(1, Speaker::new(reflector(1, &[2, 3]), true, network.now));
        assert!(!network.speakers[&1].is_converged());
        network.run(20, |network| {
            unchanged(network);
            assert!(!network.speakers[&1].is_converged() || network.routes(1) == "2>2 3>3", "seed {seed}");
        });
        assert!(network.speakers[&1].is_converged(), "seed {seed}");
    }
}

#[test]
fn stale_routes_go_at_end_of_rib_or_after_the_restart_time() {
    let mut network = Network::new(0, [config(1, &[2, 3]), config(2, &[1]), config(3, &[1])]);
    network.kill(2);
    network.kill(3);
    let renumbered = Config { networks: config(7, &[]).networks, ..config(2, &[1]) };
    network.speakers.insert(2, Speaker::new(renumbered, true, network.now));
    network.run(20, |_| {});
    assert_eq!(network.routes(1), "3>3 7>2");
    network.run(3600, |_| {});
    assert_eq!(network.routes(1), "7>2");
}

#[test]
fn a_silent_peer_loses_its_routes_until_it_is_back() {
    let mut network = Network::new(0, [config(1, &[2]), config(2, &[1])]);
    network.isolated = Some(2);
    network.run(100, |_| {});
    assert_eq!(network.routes(1), "");
    network.isolated = None;
    network.run(20, |_| {});
    assert_eq!(network.routes(1), "2>2");
}

#[test]
fn a_wrong_as_number_is_reported_and_can_be_corrected() {
    let mut network = Network::new(0, [config(1, &[2]), Config { as_number: 4_200_000_000, ..config(2, &[1]) }]);
    let (_, status) = network.speakers[&1].peers().next().expect("a peer");
    assert_eq!(status.last_error.as_deref(), Some("sent \"OPEN Message Error: Bad Peer AS\""));
    let mut corrected = config(1, &[2]);
    corrected.peers.values_mut().for_each(|peer| peer.as_number = 4_200_000_000);
    network.configure(corrected);
    network.run(20, |_| {});
    assert_eq!([1, 2].map(|number| network.routes(number)), ["2>2", "1>1"]);
}

#[test]
fn only_accepted_prefixes_are_used() {
    let networks =
        ["0.0.0.0/0", "10.0.1.128/25", "10.0.2.0/24", "10.1.0.0/24"].map(|net| net.parse().expect("a prefix"));
    let network = Network::new(0, [config(1, &[2]), Config { networks: networks.into(), ..config(2, &[1]) }]);
    assert_eq!(network.routes(1), "2>2");
}

#[test]
fn a_node_cannot_announce_the_network_of_another() {
    let [own, other] = ["10.0.2.0/24", "10.0.3.0/24"].map(|net| net.parse().expect("a prefix"));
    let origins = [(address(2).into(), vec![own]), (address(3).into(), vec![other])].into();
    let listener = Config { whole: [own, other].into(), origins, ..config(1, &[2, 3]) };
    let network =
        Network::new(0, [listener, Config { networks: vec![own, other], ..config(2, &[1]) }, config(3, &[1])]);
    assert_eq!(network.routes(1), "2>2 3>3");
}

#[test]
fn malformed_input_ends_only_its_connection() {
    let mut network = Network::new(0, [config(1, &[2]), config(2, &[1])]);
    let now = network.now;
    let speaker = network.speakers.get_mut(&1).expect("running");
    assert_eq!(speaker.accepted(address(9).into(), now), None);
    let id = speaker.accepted(address(2).into(), now).expect("a peer");
    speaker.received(id, b"GET / HTTP/1.1\r\nHost: node\r\n\r\n", now);
    assert!(
        matches!(&speaker.poll(now)[..], [Action::Send(_, bytes), Action::Close(_)] if bytes.ends_with(&[3, 1, 1]))
    );
    assert_eq!(network.routes(1), "2>2");
}

#[test]
fn a_part_of_a_nodes_network_is_not_accepted() {
    let accepts = |prefix: &str| config(1, &[]).accepts(&prefix.parse().expect("a prefix"));
    assert_eq!(
        ["10.7.0.0/24", "10.7.0.0/25", "10.0.200.0/24", "10.0.200.7/32"].map(accepts),
        [true, false, true, false]
    );
}
