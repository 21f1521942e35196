//! Looks for the facts in the host's network that explain why pods reach less than they did.

use std::sync::Arc;

use coracle_host_net::{HostNet as _, Kernel};
use coracle_network::Network;
use coracle_problems::{Code, Problem};
use ipnet::IpNet;

const CONNTRACK: &str = "net.netfilter.nf_conntrack";
const ROUTES_MAX: usize = 4;
/// `RT_TABLE_MAIN`.
const MAIN_TABLE: u32 = 254;

pub(super) struct Probe {
    network: Arc<Network>,
    /// A host may be meant to have none.
    had_default_route: bool,
}

/// The destination of a route that Coracle has not made, and its link if it sends packets.
type Route = (IpNet, String);

impl Probe {
    pub async fn new(network: Arc<Network>) -> Self {
        Self { network, had_default_route: routes().await.is_some_and(|routes| has_default(&routes)) }
    }

    /// The pod network's own loop reports a kernel that cannot be read.
    pub async fn problems(&self) -> Vec<Problem> {
        let ours = [self.network.pod_cidrs(), self.network.config().service_cidrs.clone()].concat();
        let mut problems =
            routes().await.map(|it| route_problems(&it, &ours, self.had_default_route)).unwrap_or_default();

        let number = |name: &str| {
            let text = std::fs::read_to_string(format!("/proc/sys/{}_{name}", CONNTRACK.replace('.', "/"))).ok()?;
            text.trim().parse().ok()
        };
        problems.extend(number("count").zip(number("max")).and_then(|(count, max)| conntrack_problem(count, max)));
        problems
    }
}

async fn routes() -> Option<Vec<Route>> {
    let host = Kernel::new().ok()?.snapshot().await.ok()?;
    // Another table counts only through a rule, and the local one has the addresses that IPVS serves.
    let routes = host.routes.into_iter().filter(|route| route.table == MAIN_TABLE || route.net.prefix_len() == 0);
    Some(routes.map(|route| (route.net, route.link)).collect())
}

fn has_default(routes: &[Route]) -> bool {
    routes.iter().any(|(net, link)| net.prefix_len() == 0 && !link.is_empty())
}

fn route_problems(routes: &[Route], ours: &[IpNet], had_default_route: bool) -> Vec<Problem> {
    let overlap = |(net, link): &Route| {
        let cidr = ours.iter().find(|cidr| cidr.contains(net) && !link.is_empty())?;
        let route = format!("the route to {net} through {link}");
        let problem = if *net == cidr.trunc() {
            Code::DataAtRisk.because(format!("the next start would fail: {route} has taken a range of the cluster"))
        } else {
            Code::HostNetworkDegraded.because(format!("{route} lies in {cidr}, which the cluster uses"))
        };
        Some(problem.with_remedy(format!("run `ip route del {net} dev {link}`")))
    };
    let mut problems = Vec::from_iter(routes.iter().filter_map(overlap).take(ROUTES_MAX));

    if had_default_route && !has_default(routes) {
        problems.push(Code::HostNetworkDegraded.because("the host has lost its default route"));
    }
    problems
}

/// The count hovers below the limit, because the kernel drops old entries for new ones.
fn conntrack_problem(count: u64, max: u64) -> Option<Problem> {
    let cause = format!("the conntrack table is full, with {count} of {max} entries, so new connections are dropped");
    let remedy = format!("run `sysctl -w {CONNTRACK}_max={}`", max.saturating_mul(2));
    (max > 0 && count >= max - max / 20).then(|| Code::HostNetworkDegraded.because(cause).with_remedy(remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lost_default_route_and_a_route_within_our_ranges_are_named() {
        let net = |text: &str| text.parse::<IpNet>().expect("a CIDR");
        for (routes, had_default_route, count) in [
            (&["0.0.0.0/0", "10.0.0.0/8"][..], true, 0),
            (&["192.0.2.0/24"], false, 0),
            (&["192.0.2.0/24"], true, 1),
            (&["0.0.0.0/0", "10.96.0.0/24"], true, 1),
        ] {
            let routes = Vec::from_iter(routes.iter().map(|text| (net(text), "tun0".to_owned())));
            assert_eq!(route_problems(&routes, &[net("10.96.0.0/12")], had_default_route).len(), count, "{routes:?}");
        }
    }

    #[test]
    fn a_route_that_would_stop_a_start_is_an_error() {
        let range: IpNet = "10.96.0.0/12".parse().expect("a CIDR");
        let problems = route_problems(&[(range, "tun0".to_owned())], &[range], false);
        assert!(matches!(&problems[..], [only] if only.is(Code::DataAtRisk)), "{problems:?}");
    }

    #[test]
    fn a_conntrack_table_is_full_near_its_limit() {
        let is_full = [(94, 100), (95, 100), (5, 0)].map(|(count, max)| conntrack_problem(count, max).is_some());
        assert_eq!(is_full, [false, true, false]);
    }
}
