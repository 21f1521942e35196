//! Builds the hosts of tests from short descriptions.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::{Address, Host, Link, LinkKind, MAIN_TABLE, Route, Rule};

/// Parses items that are separated by semicolons:
///
/// - `LINK ADDRESS/LEN [temporary|deprecated]`, `mtu LINK BYTES`, `unplugged LINK`, `dns ADDRESS`, `own RANGE`
/// - `default LINK GATEWAY [mtu=BYTES]`, `route RANGE LINK [table=NUMBER]`, `rule TABLE [suppress]`
pub(crate) fn host(text: &str) -> Host {
    let mut host = Host::default();
    for item in text.split(';') {
        let words: Vec<&str> = item.split_whitespace().collect();
        let option = |name: &str| words.iter().find_map(|word| word.strip_prefix(name)?.parse().ok());
        match words[..] {
            [] => {}
            ["dns", ip] => host.name_servers.push(ip.parse().expect("an address")),
            ["own", range] => host.own_ranges.push((net(range), "coracle0".to_owned())),
            ["mtu", name, bytes] => link(&mut host, name).mtu = bytes.parse().expect("a number"),
            ["unplugged", name] => link(&mut host, name).lacks_carrier = true,
            ["rule", table, ..] => {
                let rule = Rule::new(net("0.0.0.0/0"), table.parse().expect("a number"));
                host.rules.push(Rule { suppressed_prefix_len: words.contains(&"suppress").then_some(0), ..rule });
            }
            ["route", range, name, ..] => {
                link(&mut host, name);
                host.routes
                    .push(Route { table: option("table=").unwrap_or(MAIN_TABLE), ..Route::new(net(range), name) });
            }
            ["default", name, gateway, ..] => {
                link(&mut host, name);
                let gateway: IpAddr = gateway.parse().expect("an address");
                let route = Route::new(net(if gateway.is_ipv4() { "0.0.0.0/0" } else { "::/0" }), name);
                host.routes.push(Route { gateway: Some(gateway), mtu: option("mtu="), ..route });
            }
            [name, address, ..] => {
                link(&mut host, name);
                let [is_temporary, is_deprecated] = ["temporary", "deprecated"].map(|flag| words.contains(&flag));
                host.addresses.push(Address { is_temporary, is_deprecated, ..Address::new(net(address), name) });
                host.routes.push(Route::new(net(address).trunc(), name));
            }
            _ => panic!("unknown item {item:?}"),
        }
    }
    host.rules.push(Rule::new(net("0.0.0.0/0"), MAIN_TABLE));
    host
}

fn net(text: &str) -> IpNet {
    text.parse().expect("a network")
}

fn link<'a>(host: &'a mut Host, name: &str) -> &'a mut Link {
    if host.link(name).is_none() {
        let kind = match name {
            "lo" => LinkKind::Loopback,
            "wg0" => LinkKind::PointToPoint,
            _ => LinkKind::Ethernet,
        };
        let is_internal = name == "docker0";
        host.links.push(Link {
            name: name.to_owned(),
            kind,
            mtu: 1500,
            is_up: true,
            lacks_carrier: false,
            is_internal,
        });
    }
    host.links.iter_mut().find(|link| link.name == name).expect("it was added")
}
