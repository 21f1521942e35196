//! Draws a [`Story`] from a seed. Its networks are often ones that Coracle would like for itself.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use coracle_plan_core::rng::Rng;
use coracle_plan_host::{Address, MAIN_TABLE, Route, Rule};
use ipnet::IpNet;

use crate::{CONTROL_PLANE, Change, Event, LAN, SECOND_LINK, Story};

const WORKER: usize = 1;
/// Each backend, and the bytes that it adds to a packet over IPv4.
const BACKENDS: [(&str, u32); 5] = [("vxlan", 50), ("vxlan", 50), ("mesh", 60), ("udp", 28), ("host-gw", 0)];
const LANS_IPV4: [&str; 8] = [
    "192.0.2.0/24",
    "10.244.0.0/16",
    "10.244.0.0/24",
    "10.244.3.0/24",
    "10.96.0.0/22",
    "10.0.0.0/8",
    "172.24.0.0/16",
    "172.16.0.0/12",
];
const LANS_IPV6: [&str; 4] = ["2001:db8:a::/64", "fd00:10:244::/64", "fd00:10:244:5::/64", "fd00:10:96::/64"];
/// Name servers and other machines.
const POPULAR: [&str; 7] =
    ["10.96.0.10", "10.97.0.10", "10.244.0.53", "10.244.1.53", "172.24.0.53", "fd00:10:96::a", "fd00:10:244::53"];
/// Networks behind the router, a second link or a VPN.
const OTHERS: [&str; 7] = [
    "10.97.0.0/16",
    "10.244.0.0/16",
    "10.245.0.0/16",
    "172.25.0.0/16",
    "192.168.77.0/24",
    "fd00:10:245::/48",
    "fd77::/64",
];
const VPN_MTU: u32 = 1420;
const IPV6_MTU_MIN: u32 = 1280;

/// One IP family of the LAN.
#[derive(Clone)]
struct Lan {
    net: IpNet,
    /// What each machine has, and gets back after an outage.
    settings: [Vec<Change>; 2],
    /// The address that each Node should have.
    nodes: [IpAddr; 2],
}

struct Generator {
    rng: Rng,
    story: Story,
    /// IPv4 first.
    lans: Vec<Lan>,
    /// The networks that the site uses.
    used: Vec<IpNet>,
    mtu: u32,
    outside_mtu: u32,
}

impl Story {
    /// Returns the story of a seed.
    #[must_use]
    pub fn generate(seed: u64) -> Story {
        let (story, lans, used) = Default::default();
        let mut generator = Generator { rng: Rng::new(seed), story, lans, used, mtu: 1500, outside_mtu: 1500 };
        let (backend, overhead) = generator.pick(&BACKENDS);
        generator.story.backend = backend;
        generator.site();
        generator.story.first_addresses = generator.node_addresses();

        let has_ipv6 = generator.story.first_addresses[0].iter().any(IpAddr::is_ipv6);
        let overhead = if has_ipv6 && overhead > 0 { overhead + 20 } else { overhead };
        let is_ipv6_only = generator.lans[0].net.addr().is_ipv6();
        if backend == "vxlan" && is_ipv6_only && generator.mtu - overhead < IPV6_MTU_MIN {
            return generator.story;
        }

        generator.events();
        let mtu = (generator.mtu - overhead).min(generator.outside_mtu);
        generator.story.pod_mtu = Some(if has_ipv6 { mtu.max(IPV6_MTU_MIN) } else { mtu });
        generator.story.last_addresses = generator.node_addresses();
        generator.story
    }
}

impl Generator {
    fn site(&mut self) {
        self.mtu = self.pick(&[1500, 1500, 1400, 1280]);
        self.set_up(|_, mtu| vec![Change::SetMtu(LAN, mtu)]);

        let has_default_route = !self.one_in(4);
        let families = self.pick(&[&[true][..], &[true], &[true, false], &[true, false], &[false]]);
        for is_ipv4 in families {
            self.lan(*is_ipv4, has_default_route);
        }
        self.story.is_dual_stack = families.len() > 1 && !self.one_in(4);

        let leads_outside = self.second_link(has_default_route);
        let lan = self.lans[0].net;
        let of_family = POPULAR.map(ip).into_iter().filter(|ip| ip.is_ipv4() == lan.addr().is_ipv4());
        let is_reached =
            |ip: &IpAddr| lan.contains(ip) || (leads_outside && !self.used.iter().any(|net| net.contains(ip)));
        let servers: Vec<IpAddr> = of_family.filter(is_reached).chain([nth(lan, 53)]).collect();
        let server = self.pick(&servers);
        self.story.name_server = Some(server);
        self.used.push(server.into());
        self.reach(server);

        if let Some(net) = self.unused_network() {
            let route = Route { gateway: Some(nth(lan, 1)), ..Route::new(net, LAN) };
            for machine in [CONTROL_PLANE, WORKER] {
                self.lans[0].settings[machine].push(Change::AddRoute(route.clone()));
            }
            self.reach(nth(net, 77));
        }
        for machine in [CONTROL_PLANE, WORKER] {
            self.story.setup[machine].extend(self.lans.iter().flat_map(|lan| lan.settings[machine].clone()));
        }

        // As Tailscale does for the networks of its other machines.
        if let Some(net) = self.unused_network() {
            let route = Change::AddRoute(Route { table: 52, ..Route::new(net, "ts0") });
            self.set_up(|_, _| vec![Change::AddLink("ts0"), route.clone(), Change::AddRule(Rule::new(all(net), 52))]);
        }
    }

    fn lan(&mut self, is_ipv4: bool, has_default_route: bool) {
        let lan = net(if is_ipv4 { self.pick(&LANS_IPV4) } else { self.pick(&LANS_IPV6) });
        self.used.push(lan);
        self.story.router.push(in_subnet(lan, 1));
        for neighbor in POPULAR.map(ip).into_iter().filter(|ip| lan.contains(ip)).chain([nth(lan, 1)]) {
            self.reach(neighbor);
        }

        let is_single = self.one_in(4);
        let is_temporary = !is_ipv4 && !is_single && self.one_in(2);
        let has_old_prefix = !is_ipv4 && self.one_in(3);
        let settings = [11, 12].map(|number| {
            let own = if is_single { nth(lan, number).into() } else { in_subnet(lan, number) };
            let mut changes = vec![Change::SetAddress(Address { is_temporary, ..Address::new(own, LAN) })];
            if is_single {
                changes.push(Change::AddRoute(Route { metric: 100, ..Route::new(lan, LAN) }));
            }
            if has_old_prefix {
                let old = Address::new(in_subnet(net("2001:db8:dead::/64"), number), LAN);
                changes.push(Change::SetAddress(Address { is_deprecated: true, ..old }));
            }
            if has_default_route {
                changes.push(default_route(lan, LAN, 100));
            }
            changes
        });
        self.lans.push(Lan { net: lan, settings, nodes: [11, 12].map(|number| nth(lan, number)) });
    }

    /// Returns whether the LAN's router is still the way to the outside.
    fn second_link(&mut self, has_default_route: bool) -> bool {
        let Some(net) = self.unused_network() else { return has_default_route };
        let metric = self.pick(&[None, Some(50), Some(200)]);
        self.story.second_network = Some(net);
        self.set_up(|machine, _| link(SECOND_LINK, net, machine, metric));

        let is_lan_preferred = has_default_route && metric != Some(50);
        if !is_lan_preferred {
            self.story.advertised = Some(self.lans[0].nodes[CONTROL_PLANE]);
        }
        is_lan_preferred
    }

    fn events(&mut self) {
        self.story.reached_after = self.story.reached.clone();
        let mut rare = vec![Self::change_prefix, Self::add_late_link, Self::start_vpn];
        for _ in 0..2 + self.rng.below(4) {
            let machine = self.rng.below(2);
            match self.rng.below(8) {
                0 | 1 => self.lose_address(machine),
                2 => self.deprecate(machine),
                3 => {
                    self.mtu = self.pick(&[1500, 1400]);
                    let change = Change::SetMtu(LAN, self.mtu);
                    self.happen(|_| vec![change.clone()]);
                }
                4 => self.story.events.push(Event::Upgrade(CONTROL_PLANE)),
                _ if !rare.is_empty() => rare.remove(self.rng.below(rare.len()))(self),
                _ => self.story.events.push(Event::Restart(machine)),
            }
        }
    }

    fn lose_address(&mut self, machine: usize) {
        let lan = self.lans[self.rng.below(self.lans.len())].clone();
        self.story.events.push(Event::Change(machine, Change::Flush(lan.net.addr().is_ipv4())));
        if machine == CONTROL_PLANE && self.one_in(2) {
            self.story.events.push(Event::Restart(machine));
        }
        self.story.events.extend(lan.settings[machine].iter().map(|change| Event::Change(machine, change.clone())));
    }

    /// Routers do that to a prefix when their uplink fails.
    fn deprecate(&mut self, machine: usize) {
        let mut settings =
            self.lans.iter().filter(|lan| lan.net.addr().is_ipv6()).flat_map(|lan| &lan.settings[machine]);
        if let Some(Change::SetAddress(address)) = settings.next().cloned() {
            let change = Change::SetAddress(Address { is_deprecated: true, ..address });
            self.story.events.extend([Event::Change(machine, change), Event::Restart(machine)]);
        }
    }

    /// The worker moves to a new prefix. The control plane gains it, and keeps the address that the worker has joined.
    fn change_prefix(&mut self) {
        let index = self.rng.below(self.lans.len());
        let lan = &mut self.lans[index];
        let is_ipv4 = lan.net.addr().is_ipv4();
        let new = net(if is_ipv4 { "198.51.100.0/24" } else { "2001:db8:b::/64" });
        self.story.router.push(in_subnet(new, 1));

        let gained = Change::SetAddress(Address::new(in_subnet(new, 11), LAN));
        self.story.events.push(Event::Change(CONTROL_PLANE, gained.clone()));
        lan.settings[CONTROL_PLANE].insert(0, gained);

        let on_link = Change::AddRoute(Route { metric: 100, ..Route::new(lan.net, LAN) });
        lan.settings[WORKER].retain(|change| matches!(change, Change::AddRoute(_)));
        lan.settings[WORKER].splice(..0, [Change::SetAddress(Address::new(in_subnet(new, 12), LAN)), on_link]);
        lan.nodes[WORKER] = nth(new, 12);
        let changes = [Change::Flush(is_ipv4)].into_iter().chain(lan.settings[WORKER].clone());
        self.story.events.extend(changes.map(|change| Event::Change(WORKER, change)));
    }

    fn add_late_link(&mut self) {
        let is_ipv4 = self.lans[0].net.addr().is_ipv4();
        let late = net(if is_ipv4 { self.pick(&["203.0.113.0/24", "10.96.200.0/24"]) } else { "2001:db8:c::/64" });
        self.happen(|machine| link("eth2", late, machine, Some(20)));
        self.lose_the_outside();
    }

    /// It takes the default route: in the main table, or by rules as wg-quick does.
    fn start_vpn(&mut self) {
        let everything = all(self.lans[0].net);
        let own = net(if everything.addr().is_ipv4() { "100.64.0.0/24" } else { "fd64::/64" });
        let table = self.pick(&[MAIN_TABLE, 51820]);
        self.happen(|machine| {
            let mut changes = vec![
                Change::AddLink("wg0"),
                Change::SetMtu("wg0", VPN_MTU),
                Change::SetAddress(Address::new(nth(own, 11 + machine as u8).into(), "wg0")),
                Change::AddRoute(Route { table, metric: 10, ..Route::new(everything, "wg0") }),
            ];
            if table != MAIN_TABLE {
                changes.push(Change::AddRule(Rule {
                    is_selective: true,
                    is_inverted: true,
                    ..Rule::new(everything, table)
                }));
                changes.push(Change::AddRule(Rule {
                    suppressed_prefix_len: Some(0),
                    ..Rule::new(everything, MAIN_TABLE)
                }));
            }
            changes
        });
        self.outside_mtu = VPN_MTU;
        self.lose_the_outside();
    }

    /// Nothing answers behind the new default route.
    fn lose_the_outside(&mut self) {
        let lan = self.lans[0].net;
        self.story.reached_after.retain(|ip| lan.contains(ip) || Some(*ip) != self.story.name_server);
    }

    fn node_addresses(&self) -> [Vec<IpAddr>; 2] {
        let families = if self.story.is_dual_stack { 2 } else { 1 };
        [CONTROL_PLANE, WORKER].map(|machine| self.lans.iter().take(families).map(|lan| lan.nodes[machine]).collect())
    }

    fn reach(&mut self, ip: IpAddr) {
        if !self.story.router.iter().any(|own| own.addr() == ip) {
            self.story.router.push(ip.into());
        }
        self.story.reached.push(ip);
    }

    /// Returns a network of the first family in about half of the calls.
    fn unused_network(&mut self) -> Option<IpNet> {
        let is_free = |net: &IpNet| !self.used.iter().any(|used| used.contains(net) || net.contains(used));
        let of_family = OTHERS.map(net).into_iter().filter(|net| all(*net) == all(self.lans[0].net));
        let free: Vec<IpNet> = of_family.filter(is_free).collect();
        if free.is_empty() || self.one_in(2) {
            return None;
        }

        let chosen = self.pick(&free);
        self.used.push(chosen);
        Some(chosen)
    }

    /// Adds to the setup of both machines. `changes` gets the machine and the LAN's MTU.
    fn set_up(&mut self, changes: impl Fn(usize, u32) -> Vec<Change>) {
        for machine in [CONTROL_PLANE, WORKER] {
            self.story.setup[machine].extend(changes(machine, self.mtu));
        }
    }

    /// Lets something happen on both machines.
    fn happen(&mut self, changes: impl Fn(usize) -> Vec<Change>) {
        for machine in [CONTROL_PLANE, WORKER] {
            self.story.events.extend(changes(machine).into_iter().map(|change| Event::Change(machine, change)));
        }
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.rng.below(count) == 0
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.below(choices.len())]
    }
}

/// Returns a new link with an address, and with a default route if that has a metric.
fn link(name: &'static str, net: IpNet, machine: usize, metric: Option<u32>) -> Vec<Change> {
    let address = Change::SetAddress(Address::new(in_subnet(net, 11 + machine as u8), name));
    [Change::AddLink(name), address].into_iter().chain(metric.map(|metric| default_route(net, name, metric))).collect()
}

fn default_route(lan: IpNet, link: &str, metric: u32) -> Change {
    Change::AddRoute(Route { gateway: Some(nth(lan, 1)), metric, ..Route::new(all(lan), link) })
}

/// Returns the /0 of a network's family.
fn all(net: IpNet) -> IpNet {
    IpNet::new_assert(net.addr(), 0).trunc()
}

fn nth(net: IpNet, number: u8) -> IpAddr {
    match net.network() {
        IpAddr::V4(first) => Ipv4Addr::from_bits(first.to_bits() + u32::from(number)).into(),
        IpAddr::V6(first) => Ipv6Addr::from_bits(first.to_bits() + u128::from(number)).into(),
    }
}

fn in_subnet(net: IpNet, number: u8) -> IpNet {
    IpNet::new_assert(nth(net, number), net.prefix_len())
}

fn net(text: &str) -> IpNet {
    text.parse().expect("a network")
}

fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}
