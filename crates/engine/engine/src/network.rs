//! Networks: their records, and the containers on them.
//!
//! A network is a file in the data directory. Its bridge and rules are restored from that whenever a container joins it.

mod bridge;
mod cluster_ports;
mod dns;
mod forwarding;
mod lease;
mod links;
mod options;
mod ports;
mod relay;
mod rules;
mod stale;
mod subnets;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

use coracle_api_meta::fnv;
use coracle_host::{fs as host_fs, info};
use coracle_runtime::standalone::new_id;
use serde::{Deserialize, Serialize};

pub(crate) use self::bridge::{release_abandoned, reset};
pub(crate) use self::dns::{ADDRESS as DNS_ADDRESS, SYSTEMD_RESOLV_CONF};
pub(crate) use self::links::{LinkRemoval, Links};
pub(crate) use self::stale::delete_stale_tables;
pub use self::subnets::Subnet;
use crate::store::{create_private_dir, entry_names, read_json};
use crate::{Container, Engine, Error, Event, Result, names};

/// The name of the network of containers that name none.
pub const DEFAULT_NETWORK: &str = "bridge";
const PREDEFINED: [(&str, NetworkDriver); 3] =
    [(DEFAULT_NETWORK, NetworkDriver::Bridge), ("host", NetworkDriver::Host), ("none", NetworkDriver::Null)];
/// Each takes a bridge and a table, which every forwarded packet passes.
const NETWORKS_MAX: usize = 256;
/// Of one container on one network.
const ALIASES_MAX: usize = 256;

/// The settings of a network. It is stored, so it may only gain fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkConfig {
    /// Unique among the engine's networks.
    pub name: String,
    /// Given at creation.
    pub labels: BTreeMap<String, String>,
    /// Its containers reach only each other and the host.
    pub internal: bool,
    /// Its containers get an IPv6 address too.
    pub ipv6: bool,
    /// Recorded for Docker's clients. Any container can join any network.
    pub attachable: bool,
    /// At most one of each family. Those that are missing are chosen at creation.
    pub subnets: Vec<Subnet>,
    /// Options of Docker's driver, such as the MTU.
    pub options: BTreeMap<String, String>,
    /// Recorded for Docker's clients. They have no effect.
    pub ipam_options: BTreeMap<String, String>,
    /// Its containers are on the link of a host's interface instead of a bridge. This is no [`NetworkDriver`], because the
    /// monitors of earlier releases read all networks.
    pub macvlan: bool,
}

/// What kind of network it is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NetworkDriver {
    /// A bridge on the host.
    #[default]
    Bridge,
    /// The predefined network `host`.
    Host,
    /// The predefined network `none`.
    Null,
}

impl NetworkDriver {
    /// Returns Docker's name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Bridge => "bridge",
            Self::Host => "host",
            Self::Null => "null",
        }
    }
}

/// A network. It is stored, so it may only gain fields.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Network {
    /// 64 hexadecimal digits.
    pub id: String,
    /// Nanoseconds since the epoch; 0 for a predefined network.
    pub created_at: i64,
    /// Its kind.
    pub driver: NetworkDriver,
    /// Its settings, with the subnets and gateways that were chosen.
    pub config: NetworkConfig,
    /// Whether the user gave a subnet, which fixed addresses need.
    pub has_own_subnet: bool,
}

impl Network {
    /// Returns whether it is `bridge`, `host` or `none`.
    #[must_use]
    pub fn is_predefined(&self) -> bool {
        PREDEFINED.iter().any(|(name, _)| *name == self.config.name)
    }

    /// Returns Docker's name for its kind.
    #[must_use]
    pub fn driver_name(&self) -> &'static str {
        if self.config.macvlan { "macvlan" } else { self.driver.name() }
    }
}

/// How a container is connected to one network. It is stored, so it may only gain fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Endpoint {
    /// The network's name. An ID is accepted, and replaced by the name.
    pub network: String,
    /// Further names by which the network's other containers find this one.
    pub aliases: Vec<String>,
    /// A fixed IPv4 address.
    pub ipv4: Option<Ipv4Addr>,
    /// A fixed IPv6 address.
    pub ipv6: Option<Ipv6Addr>,
    /// Further addresses, which are valid only on the link.
    pub link_local: Vec<IpAddr>,
    /// A fixed MAC address.
    pub mac: Option<[u8; 6]>,
    /// `container[:alias]` entries: names by which this container finds others.
    pub links: Vec<String>,
    /// Recorded for Docker's clients, whose bridge driver too ignores options that are not its own.
    pub options: BTreeMap<String, String>,
}

impl Endpoint {
    /// Returns an endpoint without settings.
    #[must_use]
    pub fn on(network: &str) -> Self {
        Self { network: network.to_owned(), ..Self::default() }
    }

    /// Returns the fixed addresses.
    pub fn fixed_addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        self.ipv4.map(IpAddr::V4).into_iter().chain(self.ipv6.map(IpAddr::V6))
    }

    /// Returns each link's container and alias.
    pub(crate) fn link_names(&self) -> impl Iterator<Item = (&str, &str)> {
        self.links.iter().map(|link| {
            // Docker's own form is `/container:/this/alias`.
            let (name, alias) = link.split_once(':').unwrap_or((link, link));
            (name.trim_start_matches('/'), alias.rsplit('/').next().unwrap_or(alias))
        })
    }
}

impl Engine {
    fn networks_dir(&self) -> PathBuf {
        self.dir().join("networks")
    }

    fn network_file(&self, id: &str) -> PathBuf {
        self.networks_dir().join(format!("{id}.json"))
    }

    /// Returns all networks, sorted by name. The subnet of `bridge` is known only to [`Self::inspect_network`].
    pub fn networks(&self) -> Result<Vec<Network>> {
        let predefined = PREDEFINED.map(|(name, driver)| {
            let part = |index: u8| fnv::hash64(&[&[index], self.names.instance.as_bytes(), name.as_bytes(), b"id"]);
            let id = (0..4).map(|index| format!("{:016x}", part(index))).collect::<Vec<_>>().concat();
            let config = NetworkConfig { name: name.to_owned(), ..NetworkConfig::default() };
            Network { id, driver, config, ..Network::default() }
        });
        let mut networks = Vec::from(predefined);
        for id in entry_names(&self.networks_dir())?.iter().filter_map(|name| name.strip_suffix(".json")) {
            networks.extend(read_json::<Network>(&self.network_file(id))?);
        }
        networks.sort_by(|a, b| a.config.name.cmp(&b.config.name));
        Ok(networks)
    }

    /// Finds a network by its ID, its name, or a unique prefix of its ID.
    pub fn network(&self, reference: &str) -> Result<Network> {
        let name = if reference == "default" { DEFAULT_NETWORK } else { reference };
        let mut networks = self.networks()?;
        let exact = networks.iter().position(|network| network.id == name);
        if let Some(index) = exact.or_else(|| networks.iter().position(|network| network.config.name == name)) {
            return Ok(networks.swap_remove(index));
        }
        networks.retain(|network| !name.is_empty() && network.id.starts_with(name));
        match (networks.pop(), networks.is_empty()) {
            (Some(network), true) => Ok(network),
            (None, _) => Err(Error::NoSuchNetwork(reference.to_owned())),
            _ => Err(Error::Invalid(format!("several network IDs start with {name}: use a longer prefix"))),
        }
    }

    /// Creates a network and its bridge.
    pub fn create_network(&self, config: NetworkConfig) -> Result<Network> {
        validate(&config)?;
        self.register()?;
        create_private_dir(&self.networks_dir())?;
        let _lock = lease::Pool::of_default(&self.names).lock()?;
        let name = &config.name;
        let others = self.networks()?;
        if others.iter().any(|other| other.config.name == *name) {
            return Err(Error::Conflict(format!("network with name {name} already exists")));
        }
        if let Some(bridge) =
            config.bridge_name().filter(|name| others.iter().any(|it| it.config.bridge_name() == Some(*name)))
        {
            return Err(Error::Forbidden(format!("another network has the bridge {bridge}")));
        }
        if others.len() >= NETWORKS_MAX + PREDEFINED.len() {
            return Err(Error::Forbidden(format!("there are {NETWORKS_MAX} networks: remove those that are not used")));
        }
        let id = new_id()?;
        let has_own_subnet = !config.subnets.is_empty();
        let mut network = Network { id, created_at: info::now_nanos(), has_own_subnet, config, ..Network::default() };
        let file = self.network_file(&network.id);
        bridge::create(self, &mut network, &others, |network| {
            Ok(host_fs::replace(&file, &coracle_json::to_vec(network)?, true)?)
        })
        .inspect_err(|_| drop(host_fs::remove_all(&file)))?;
        self.record_network(&network, "create", None);
        Ok(network)
    }

    /// Removes a network on which no container runs. Stopped ones start again once a network has its name.
    pub fn remove_network(&self, reference: &str) -> Result<()> {
        let network = self.network(reference)?;
        if network.is_predefined() {
            let name = &network.config.name;
            return Err(Error::Forbidden(format!("{name} is a pre-defined network and cannot be removed")));
        }
        self.register()?;
        bridge::remove(&self.names, &network, || Ok(host_fs::remove_all(&self.network_file(&network.id))?))?;
        self.record_network(&network, "destroy", None);
        Ok(())
    }

    /// Returns the containers that run on a network, or wait to be restarted on it.
    pub fn network_users(&self, network: &Network) -> Result<Vec<Container>> {
        let (mut containers, _) = self.containers()?;
        containers.retain(|container| {
            container.status.phase.is_active() && container.config().network_names().contains(&network.config.name)
        });
        Ok(containers)
    }

    /// Returns the subnets of a network. Those of `bridge` are looked up on the host.
    pub(crate) fn subnets_of(&self, network: &Network) -> Result<Vec<Subnet>> {
        match network.config.name.as_str() {
            DEFAULT_NETWORK => bridge::default_subnets(self),
            _ => Ok(network.config.subnets.clone()),
        }
    }

    /// Checks an endpoint, and makes it name its network by name.
    pub(crate) fn resolve_endpoint(&self, endpoint: &mut Endpoint) -> Result<()> {
        let network = self.network(&endpoint.network)?;
        endpoint.network.clone_from(&network.config.name);
        validate_endpoint(endpoint, &network)
    }

    pub(crate) fn record_network(&self, network: &Network, action: &str, container: Option<&str>) {
        let own = [("name", network.config.name.as_str()), ("type", network.driver_name())];
        let attributes: Vec<_> = own.into_iter().chain(container.map(|id| ("container", id))).collect();
        self.record(Event::new("network", action, &network.id, &attributes));
    }
}

fn validate(config: &NetworkConfig) -> Result<()> {
    let name = config.name.as_str();
    names::validate("network", name)?;
    if name == "default" || PREDEFINED.iter().any(|(predefined, _)| *predefined == name) {
        return Err(Error::Forbidden(format!("{name} is a pre-defined network and cannot be created")));
    }
    options::validate(config)?;
    subnets::validate(&config.subnets, config.ipv6)
}

fn validate_endpoint(endpoint: &Endpoint, network: &Network) -> Result<()> {
    let name = &network.config.name;
    let invalid = |text: String| Err(Error::Invalid(text));
    if network.driver != NetworkDriver::Bridge {
        return invalid(format!("the network {name} cannot be connected to, or combined with another"));
    }
    if network.is_predefined() && !endpoint.aliases.is_empty() {
        return invalid("network-scoped aliases are only supported for user-defined networks".to_owned());
    }
    if endpoint.aliases.len().max(endpoint.links.len()) > ALIASES_MAX {
        return invalid(format!("more than {ALIASES_MAX} aliases or links on the network {name}"));
    }
    let links = endpoint.link_names().flat_map(|(container, alias)| [container, alias]);
    endpoint.aliases.iter().map(String::as_str).chain(links).try_for_each(|alias| names::validate("host", alias))?;
    if endpoint.mac.is_some_and(|mac| mac[0] & 1 != 0 || mac == [0; 6]) {
        return invalid("the MAC address must be a unicast address".to_owned());
    }
    let is_link_local = |address: &IpAddr| match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    if endpoint.link_local.len() > ALIASES_MAX || !endpoint.link_local.iter().all(is_link_local) {
        return invalid(format!("use at most {ALIASES_MAX} link-local addresses, of 169.254.0.0/16 or fe80::/10"));
    }
    for address in endpoint.fixed_addresses() {
        if !network.has_own_subnet {
            return invalid(format!("a fixed address needs a network that was created with --subnet, unlike {name}"));
        }
        if !network.config.subnets.iter().any(|subnet| subnet.allows(address)) {
            return invalid(format!(
                "invalid address {address}: it is reserved, or in no subnet of the network {name}"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_must_fit_its_network() {
        let mut subnet = Subnet::new("10.1.0.0/24".parse().expect("a subnet"));
        subnet.reserved.insert("printer".into(), [10, 1, 0, 9].into());
        let config = NetworkConfig { name: "app".into(), subnets: vec![subnet], ..NetworkConfig::default() };
        let network = Network { config, has_own_subnet: true, ..Network::default() };
        let fixed = |last| Endpoint { ipv4: Some([10, 1, 0, last].into()), ..Endpoint::default() };
        let accepted = [0, 1, 2, 9, 254, 255].map(|last| validate_endpoint(&fixed(last), &network).is_ok());
        assert_eq!(accepted, [false, false, true, false, true, false]);
        assert!(validate_endpoint(&fixed(2), &Network { has_own_subnet: false, ..network.clone() }).is_err());
        let link = |text: &str| Endpoint { links: vec![text.into()], ..Endpoint::default() };
        assert_eq!(link("/db:/web/sql").link_names().collect::<Vec<_>>(), [("db", "sql")]);
        assert!(validate_endpoint(&link("db:a\n192.0.2.1 b"), &network).is_err());
    }

    #[test]
    fn predefined_names_are_refused() {
        let status = |name: &str| {
            validate(&NetworkConfig { name: name.into(), ..NetworkConfig::default() }).err().map(|error| error.status())
        };
        assert_eq!([status("app"), status("host")], [None, Some(403)]);
    }
}
