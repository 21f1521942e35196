//! Links on the default network, which has no DNS: entries of `/etc/hosts`, variables and further names of containers.
//!
//! Source: Docker's manual, "Legacy container links".

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use crate::{Config, Container, DEFAULT_NETWORK, Endpoint, Engine, Result, names};

impl Config {
    /// Returns the container and the alias of each link on the default network.
    pub fn legacy_links(&self) -> impl Iterator<Item = (&str, &str)> {
        self.networks.iter().filter(|endpoint| endpoint.network == DEFAULT_NETWORK).flat_map(Endpoint::link_names)
    }
}

impl Engine {
    /// Returns the names `/container/alias` of the links of `containers`, by the ID that they lead to.
    #[must_use]
    pub fn link_names(&self, containers: &[Container]) -> BTreeMap<String, Vec<String>> {
        let mut names = BTreeMap::<_, Vec<_>>::new();
        for config in containers.iter().map(Container::config) {
            for (target, alias) in config.legacy_links() {
                // The target may have been removed.
                let Ok(target) = self.linked_container(target) else { continue };
                names.entry(target.record.id).or_default().push(format!("/{}/{alias}", config.name));
            }
        }
        names
    }

    /// Resolves `container/alias`.
    pub(crate) fn id_of_link(&self, name: &str) -> Option<String> {
        let (owner, alias) = name.split_once('/').filter(|(owner, _)| names::is_valid(owner))?;
        let owner = self.linked_container(owner).ok()?;
        let (target, _) = owner.config().legacy_links().find(|(_, own)| *own == alias)?;
        Some(self.linked_container(target).ok()?.record.id)
    }

    /// Returns the lines for `/etc/hosts`.
    pub(crate) fn link_hosts(&self, config: &Config) -> Result<String> {
        let line = |(name, alias)| {
            let (target, ip) = self.link_target(name)?;
            Ok(format!("{ip}\t{alias} {} {}\n", target.config().hostname, target.config().name))
        };
        config.legacy_links().map(line).collect()
    }

    /// Returns `NAME=value` entries with the ports and the environment of the linked containers.
    pub(crate) fn link_variables(&self, config: &Config) -> Result<Vec<String>> {
        let mut all = Vec::new();
        for (name, alias) in config.legacy_links() {
            let (target, ip) = self.link_target(name)?;
            let prefix = alias.to_uppercase().replace('-', "_");
            all.push(format!("{prefix}_NAME=/{}/{alias}", config.name));
            all.extend(variables(target.config(), ip).iter().map(|entry| format!("{prefix}_{entry}")));
        }
        Ok(all)
    }

    fn link_target(&self, name: &str) -> Result<(Container, Ipv4Addr)> {
        let target = self.linked_container(name)?;
        let attachment = target.status.attachments.iter().find(|attachment| attachment.network == DEFAULT_NETWORK);
        match attachment.and_then(|attachment| attachment.ipv4()) {
            Some(address) => Ok((target, address.ip)),
            None => Err(target.conflict("cannot be linked to: it does not run on the default network")),
        }
    }
}

fn variables(target: &Config, ip: Ipv4Addr) -> Vec<String> {
    let mut ports: Vec<_> = target.exposed_ports.iter().filter_map(|port| port.split_once('/')).collect();
    ports.sort_by_key(|(port, _)| port.parse::<u16>().ok());

    let mut entries = Vec::from_iter(ports.first().map(|(port, protocol)| format!("PORT={protocol}://{ip}:{port}")));
    for (port, protocol) in ports {
        let name = format!("PORT_{port}_{}", protocol.to_uppercase());
        entries.push(format!("{name}={protocol}://{ip}:{port}"));
        entries.extend([
            format!("{name}_ADDR={ip}"),
            format!("{name}_PORT={port}"),
            format!("{name}_PROTO={protocol}"),
        ]);
    }

    let inherited =
        target.environment.iter().filter(|entry| !entry.starts_with("HOME=") && !entry.starts_with("PATH="));
    entries.extend(inherited.map(|entry| format!("ENV_{entry}")));
    entries
}
