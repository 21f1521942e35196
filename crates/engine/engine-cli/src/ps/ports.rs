//! The column `PORTS` of `ps`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use coracle_engine::PortBinding;

/// Consecutive ports of a container.
struct Range<'a> {
    /// The host's address and first port, if they are published.
    host: Option<(IpAddr, u16)>,
    protocol: &'a str,
    first: u16,
    last: u16,
}

/// Lists the `exposed` ports that are not published, and then the published ones. Consecutive ports become a range.
pub(super) fn join<'a>(exposed: impl IntoIterator<Item = &'a String>, published: &[PortBinding]) -> String {
    let names = Vec::from_iter(published.iter().map(PortBinding::exposed_port));
    let is_published = BTreeSet::from_iter(&names);
    let unpublished = exposed.into_iter().filter(|name| !is_published.contains(name));
    let unpublished = unpublished.filter_map(|name| Range::single(name, None));
    let bindings =
        names.iter().zip(published).filter_map(|(name, it)| Range::single(name, Some((it.host_ip, it.host_port))));

    let mut singles = Vec::from_iter(unpublished);
    singles.extend(bindings);
    singles.sort_by_key(|range| (range.mapping(), range.first));

    let mut ranges: Vec<Range<'_>> = Vec::new();
    for next in singles {
        match ranges.last_mut() {
            Some(range) if range.mapping() == next.mapping() && range.last.checked_add(1) == Some(next.first) => {
                range.last = next.last;
            }
            _ => ranges.push(next),
        }
    }

    ranges.sort_by_key(|range| (range.host.is_some(), range.first));
    Vec::from_iter(ranges.iter().map(Range::text)).join(", ")
}

impl<'a> Range<'a> {
    /// `name` is such as `80/tcp`.
    fn single(name: &'a str, host: Option<(IpAddr, u16)>) -> Option<Self> {
        let (port, protocol) = name.split_once('/').unwrap_or((name, "tcp"));
        let port = port.parse().ok()?;
        Some(Self { host, protocol, first: port, last: port })
    }

    /// Returns what all ports of a range share: the protocol, the host's address and the distance to the host's port.
    fn mapping(&self) -> (&'a str, Option<(IpAddr, i32)>) {
        (self.protocol, self.host.map(|(ip, port)| (ip, i32::from(port) - i32::from(self.first))))
    }

    fn text(&self) -> String {
        let more = self.last - self.first;
        let end = |first: u16| if more == 0 { String::new() } else { format!("-{}", first + more) };
        let host = self.host.map(|(ip, port)| format!("{}{}->", SocketAddr::new(ip, port), end(port)));
        format!("{}{}{}/{}", host.unwrap_or_default(), self.first, end(self.first), self.protocol)
    }
}

#[cfg(test)]
mod tests {
    use coracle_engine::Protocol::{Tcp, Udp};

    use super::*;

    #[test]
    fn consecutive_ports_become_a_range() {
        let exposed = ["80/tcp", "9/tcp", "10/tcp", "11/udp", "12/tcp"].map(str::to_owned);
        let mut published = Vec::from_iter((7000..8000).map(|port| (port, port, Tcp, None)));
        published.extend([
            (8080, 80, Tcp, None),
            (8081, 81, Tcp, None),
            (9000, 82, Tcp, None),
            (8000, 8000, Udp, None),
        ]);
        published.push((8082, 82, Tcp, "::1".parse().ok()));
        let binding =
            |(host_port, port, protocol, ip)| PortBinding { host_port, ..PortBinding::new(port, protocol, ip) };

        assert_eq!(
            join(&exposed, &Vec::from_iter(published.into_iter().map(binding))),
            "9-10/tcp, 11/udp, 12/tcp, 0.0.0.0:8080-8081->80-81/tcp, 0.0.0.0:9000->82/tcp, [::1]:8082->82/tcp, \
             0.0.0.0:7000-7999->7000-7999/tcp, 0.0.0.0:8000->8000/udp"
        );
    }
}
