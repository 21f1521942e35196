//! Generates sites of two machines, and what happens to their network. Coracle must keep three rules on each:
//!
//! 1. The host still reaches all that it reached before.
//! 2. After the events, the nodes reach each other, and a new pod has the right MTU.
//! 3. Coracle then starts again.
//!
//! [`judge`] checks them on the planner alone. The host test `networks::sites` checks them on real namespaces, with the
//! same [`Story`]. With an [`Owner`], it also checks that the engine and `up` open no path that was closed.

mod change;
mod generate;
mod model;
mod owner;

use std::fmt;
use std::net::IpAddr;
use std::ops::Range;

pub use change::Change;
use ipnet::IpNet;
pub use model::{Sabotage, Violation, judge};
pub use owner::Owner;

/// The index of the machine that runs `init`. The other one joins.
pub const CONTROL_PLANE: usize = 0;
/// The link of both machines to their LAN.
pub const LAN: &str = "eth0";
/// A second link, whose other end is named `eth1-far`.
pub const SECOND_LINK: &str = "eth1";

/// A site, its events, and what a user expects of Coracle there.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Story {
    /// The value of `--network`.
    pub backend: &'static str,
    /// Whether `init` gets `--ip-families IPv4,IPv6`.
    pub is_dual_stack: bool,
    /// The value of `--apiserver-advertise-address`, at a site whose default route does not lead to the LAN.
    pub advertised: Option<IpAddr>,
    /// The server in the machines' `resolv.conf`.
    pub name_server: Option<IpAddr>,
    /// The addresses of the LAN's router, which also answers for its neighbors and for what is behind it.
    pub router: Vec<IpNet>,
    /// What the machines reach at first.
    pub reached: Vec<IpAddr>,
    /// What they still reach after the events, if Coracle does no harm.
    pub reached_after: Vec<IpAddr>,
    /// The network of [`SECOND_LINK`], if there is one.
    pub second_network: Option<IpNet>,
    /// What each machine is given before Coracle starts.
    pub setup: [Vec<Change>; 2],
    /// What happens after that.
    pub events: Vec<Event>,
    /// The addresses of each Node at first.
    pub first_addresses: [Vec<IpAddr>; 2],
    /// The same after the events.
    pub last_addresses: [Vec<IpAddr>; 2],
    /// The MTU of a new pod after the events. `None` if `init` must refuse the site for its MTU.
    pub pod_mtu: Option<u32>,
}

/// Something that happens on one machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// Its network changes.
    Change(usize, Change),
    /// Coracle restarts.
    Restart(usize),
    /// Coracle restarts, and finds only what release 0.7.0 has recorded.
    Upgrade(usize),
}

impl fmt::Display for Story {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Story { backend, is_dual_stack, advertised, name_server, .. } = self;
        writeln!(
            formatter,
            "{backend}, dual stack: {is_dual_stack}, advertised: {advertised:?}, DNS: {name_server:?}"
        )?;
        for (machine, changes) in self.setup.iter().enumerate() {
            changes.iter().try_for_each(|change| writeln!(formatter, "{machine}: {change}"))?;
        }

        writeln!(formatter, "Coracle starts")?;
        self.events.iter().try_for_each(|event| match event {
            Event::Change(machine, change) => writeln!(formatter, "{machine}: {change}"),
            Event::Restart(machine) => writeln!(formatter, "{machine}: Coracle restarts"),
            Event::Upgrade(machine) => writeln!(formatter, "{machine}: Coracle is upgraded"),
        })
    }
}

/// Returns the seeds of `CORACLE_SEEDS=FIRST..END`, or else `count` from `CORACLE_TEST_SEED` or from 0.
///
/// # Panics
/// If a variable has another form.
#[must_use]
pub fn seeds(count: u64) -> Range<u64> {
    let number = |text: &str| text.parse::<u64>().expect("a seed is a number");
    if let Ok(range) = std::env::var("CORACLE_SEEDS") {
        let (first, end) = range.split_once("..").expect("CORACLE_SEEDS is FIRST..END");
        return number(first)..number(end);
    }

    let first = std::env::var("CORACLE_TEST_SEED").map_or(0, |seed| number(&seed));
    first..first + count
}
