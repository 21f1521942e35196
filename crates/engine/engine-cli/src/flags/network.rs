//! The flags that connect a container to networks.

use std::net::{Ipv4Addr, Ipv6Addr};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use coracle_engine::{DEFAULT_NETWORK, Endpoint, NetworkMode, parse};

#[derive(Debug, Args)]
pub(super) struct EndpointFlags {
    /// A network, or host, none or container:NAME. Repeat it for several networks. The form name=NETWORK,alias=ALIAS,ip=IP
    /// also takes ip6 and mac-address [default: bridge].
    #[arg(long, alias = "net", value_name = "NETWORK", value_parser = network)]
    network: Vec<(NetworkMode, Option<Endpoint>)>,
    /// A further name of the container on its first network.
    #[arg(long, alias = "net-alias", value_name = "ALIAS")]
    network_alias: Vec<String>,
    /// Fixed IPv4 address on the first network.
    #[arg(long)]
    ip: Option<Ipv4Addr>,
    /// Fixed IPv6 address on the first network.
    #[arg(long)]
    ip6: Option<Ipv6Addr>,
    /// MAC address on the first network.
    #[arg(long, value_name = "ADDRESS", value_parser = parse::mac)]
    mac_address: Option<[u8; 6]>,
    /// Gives another container on the first network a name for this one to use.
    #[arg(long, value_name = "CONTAINER[:ALIAS]")]
    link: Vec<String>,
}

impl EndpointFlags {
    pub fn into_networks(self) -> Result<(NetworkMode, Vec<Endpoint>)> {
        let (modes, endpoints): (Vec<_>, Vec<_>) = self.network.into_iter().unzip();
        let mut endpoints: Vec<Endpoint> = endpoints.into_iter().flatten().collect();
        let aliases = self.network_alias;
        let links = self.link;
        let own =
            Endpoint { aliases, ipv4: self.ip, ipv6: self.ip6, mac: self.mac_address, links, ..Endpoint::default() };
        if let Some(mode) = modes.iter().find(|mode| **mode != NetworkMode::Bridge) {
            ensure!(
                modes.iter().all(|other| other == mode),
                "conflicting options: --network {mode} and another network"
            );
            ensure!(own == Endpoint::default(), "--network {mode} conflicts with aliases, links and fixed addresses");
            return Ok((mode.clone(), Vec::new()));
        }
        if endpoints.is_empty() {
            endpoints.push(Endpoint::on(DEFAULT_NETWORK));
        }
        if let Some(first) = endpoints.first_mut() {
            first.aliases.extend(own.aliases);
            first.links = own.links;
            (first.ipv4, first.ipv6, first.mac) =
                (own.ipv4.or(first.ipv4), own.ipv6.or(first.ipv6), own.mac.or(first.mac));
        }
        endpoints.dedup();
        Ok((NetworkMode::Bridge, endpoints))
    }
}

fn network(text: &str) -> Result<(NetworkMode, Option<Endpoint>)> {
    if !text.contains('=') {
        return Ok(parse::network(text));
    }
    let mut endpoint = Endpoint::default();
    for field in text.split(',') {
        match field.split_once('=').with_context(|| format!("{field:?} is not KEY=VALUE"))? {
            ("name", name) => name.clone_into(&mut endpoint.network),
            ("alias", alias) => endpoint.aliases.push(alias.to_owned()),
            ("ip", ip) => endpoint.ipv4 = Some(ip.parse()?),
            ("ip6", ip) => endpoint.ipv6 = Some(ip.parse()?),
            ("mac-address", mac) => endpoint.mac = Some(parse::mac(mac)?),
            (key, _) => bail!("the field {key:?} is not supported: use name, alias, ip, ip6 or mac-address"),
        }
    }
    ensure!(!endpoint.network.is_empty(), "the field name is missing");
    Ok((NetworkMode::Bridge, Some(endpoint)))
}
