//! Resolves the names of `ExternalName` Services and authentication URLs. Their authors control what they resolve to, so
//! the addresses are checked, and only those that were checked are connected to.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coracle_plan_routes::Translation;
use coracle_resolve::ResolvConf;
use coracle_tasks::{locked, warn_limited};
use coracle_well_known::ports::NODE_PORTS;
use foldhash::HashMap;
use tokio::sync::OnceCell;

use crate::Config;
use crate::balance::Balancer;
use crate::state::Shared;

const CACHE_TIME: Duration = Duration::from_secs(10);
const FAILURE_CACHE_TIME: Duration = Duration::from_secs(1);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
const NAMES_MAX: usize = 4096;
const ADDRESSES_MAX: usize = 64;

/// The addresses, if there are any, and when they expire. Concurrent requests wait for one lookup.
type Lookup = OnceCell<(Option<Arc<Balancer>>, Instant)>;

/// A name with its port, and the namespace that asks for it.
type Key = ((String, u16), String);

#[derive(Default)]
pub(crate) struct Names(Mutex<HashMap<Key, Arc<Lookup>>>);

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Lookup(#[from] coracle_resolve::LookupError),
    #[error("the lookup timed out")]
    Timeout,
    #[error(
        "it leads to loopback, a link-local address, the cluster's own ports or networks, another namespace's pods, or past this node's firewall"
    )]
    Forbidden,
}

impl Names {
    /// Returns `None` if the name has no permitted address. `service_name` is that of the model's endpoints, and
    /// `namespace` that of the route.
    pub async fn resolve(
        &self,
        key: &(String, u16),
        service_name: Option<&str>,
        namespace: &str,
        shared: &Shared,
    ) -> Option<Arc<Balancer>> {
        let look_up = || async {
            match look_up(&key.0, key.1, service_name, namespace, shared).await {
                Ok(balancer) => (Some(Arc::new(balancer)), Instant::now() + CACHE_TIME),
                Err(error) => {
                    warn_limited!(%error, object = key.0, port = key.1, "failed to resolve a backend");
                    (None, Instant::now() + FAILURE_CACHE_TIME)
                }
            }
        };
        self.lookup((key.clone(), namespace.to_owned())).get_or_init(look_up).await.0.clone()
    }

    fn lookup(&self, key: Key) -> Arc<Lookup> {
        let mut names = locked(&self.0);
        if let Some(lookup) = names.get(&key).filter(|it| it.get().is_none_or(|(_, until)| Instant::now() < *until)) {
            return lookup.clone();
        }
        if names.len() >= NAMES_MAX {
            names.clear();
        }
        let lookup = Arc::<Lookup>::default();
        names.insert(key, lookup.clone());
        lookup
    }
}

async fn look_up(
    name: &str,
    port: u16,
    service_name: Option<&str>,
    namespace: &str,
    shared: &Shared,
) -> Result<Balancer, Error> {
    let config = &shared.config;
    let own = service_name.and_then(|service_name| in_cluster_zone(name, service_name, &config.cluster_domain));
    let name = own.as_deref().unwrap_or(name);
    let found = match name.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) => vec![address],
        Err(_) => {
            // As in a pod, but without the domain of a namespace.
            let conf = ResolvConf {
                nameservers: config.name_servers.iter().map(|address| (*address).into()).collect(),
                searches: vec![format!("svc.{}", config.cluster_domain), config.cluster_domain.clone()],
                options: vec!["ndots:5".to_owned()],
            };
            let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, coracle_resolve::lookup_at(&conf, name));
            lookup.await.map_err(|_| Error::Timeout)??
        }
    };
    let addresses = found.into_iter().map(|address| SocketAddr::new(address.to_canonical(), port));
    let mut addresses =
        Vec::from_iter(addresses.filter(|address| is_permitted(*address, own.is_some(), config)).take(ADDRESSES_MAX));
    // A connection to the node's own address does not pass its firewall, and a node port leads to any Service.
    let is_node_port = own.is_none() && NODE_PORTS.contains(&port);
    if is_node_port || (config.is_host_guarded && !locked(&shared.bound).contains(&port)) {
        addresses.retain(|address| !is_local(*address));
    }
    if own.is_none() {
        addresses.retain(|address| !is_translated(*address, namespace, shared));
    }
    // A node may have no route for the other family.
    if addresses.iter().any(|address| address.is_ipv4() == config.listen.is_ipv4()) {
        addresses.retain(|address| address.is_ipv4() == config.listen.is_ipv4());
    }
    if addresses.is_empty() {
        return Err(Error::Forbidden);
    }
    let mut balancer = Balancer::new(addresses);
    balancer.is_external = own.is_none();
    Ok(balancer)
}

/// Returns the absolute name of a Service, for which no server outside the cluster answers, if `name` is a form of it.
fn in_cluster_zone(name: &str, service_name: &str, domain: &str) -> Option<String> {
    let rest = name.strip_prefix(service_name)?;
    let is_form = matches!(rest, "" | ".svc") || rest.strip_prefix(".svc.") == Some(domain);
    is_form.then(|| format!("{service_name}.svc.{domain}."))
}

/// Returns whether a node would translate the address to pods that the namespace may not use.
fn is_translated(address: SocketAddr, namespace: &str, shared: &Shared) -> bool {
    let is_local = is_local(address);
    // A Service can list the proxy's own socket as an external IP, but does not get it.
    if is_local && locked(&shared.bound).contains(&address.port()) {
        return false;
    }

    let state = shared.state();
    let all = Vec::from_iter(state.translations.values().map(Arc::as_ref));
    Translation::forbids(&all, address, is_local, namespace)
}

/// Sends nothing. With `ip_nonlocal_bind` any address can be bound, but only a local one has a route from itself.
fn is_local(address: SocketAddr) -> bool {
    use std::io::ErrorKind::{AddrNotAvailable, InvalidInput, NetworkUnreachable};
    let connected = UdpSocket::bind((address.ip(), 0)).and_then(|socket| socket.connect(address));
    !connected.is_err_and(|error| matches!(error.kind(), AddrNotAvailable | InvalidInput | NetworkUnreachable))
}

fn is_permitted(address: SocketAddr, is_service: bool, config: &Config) -> bool {
    let ip = address.ip().to_canonical();
    let is_special = match ip {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast() || v4.octets()[0] == 0,
        IpAddr::V6(v6) => v6.is_unicast_link_local() || v6.to_ipv4().is_some(),
    };
    let is_cluster = config.cluster_ports.contains(&address.port()) || config.cluster_addresses.contains(&ip);
    // It would pass the authentication and the source ranges of another namespace's routes.
    let is_inside = !is_service && config.cluster_networks.iter().any(|range| range.contains(ip));
    !(is_special || is_cluster || is_inside || ip.is_loopback() || ip.is_multicast())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ordinary_addresses_are_permitted() {
        let config = Config {
            listen: [0, 0, 0, 0].into(),
            cluster_ports: [6443].into(),
            cluster_addresses: vec![[192, 0, 2, 1].into()],
            cluster_networks: vec!["10.244.0.0/16".parse().expect("a range")],
            is_host_guarded: false,
            name_servers: Vec::new(),
            cluster_domain: String::new(),
            marks: None,
            open_files_max: 0,
            relayed_ports: None,
            published: std::collections::BTreeMap::new(),
            head_timeout: Duration::ZERO,
            buffer_directory: Default::default(),
            buffer_bytes_max: 0,
        };
        let permitted = |text: &&str| is_permitted(text.parse().expect("an address"), false, &config);
        assert!(["192.0.2.2:443", "[2001:db8::1]:80"].iter().all(permitted));
        let ipv4 = ["127.0.0.2:80", "0.0.0.0:80", "169.254.0.1:80", "224.0.0.1:80", "192.0.2.2:6443", "192.0.2.1:443"];
        let ipv6 = ["[::]:80", "[::1]:80", "[::ffff:127.0.0.1]:80", "[fe80::1]:80", "[::ffff:192.0.2.1]:443"];
        assert_eq!(ipv4.into_iter().chain(ipv6).find(permitted), None);
        let pod = ([10, 244, 1, 5], 80).into();
        assert_eq!([false, true].map(|is_service| is_permitted(pod, is_service, &config)), [false, true]);
    }

    #[test]
    fn only_cluster_dns_answers_for_a_service() {
        let absolute = |name| in_cluster_zone(name, "db-0.db.ns", "cluster.test");
        for name in ["db-0.db.ns", "db-0.db.ns.svc", "db-0.db.ns.svc.cluster.test"] {
            assert_eq!(absolute(name).as_deref(), Some("db-0.db.ns.svc.cluster.test."));
        }
        assert_eq!(absolute("db-0.db.ns.svc.outside.test"), None);
    }
}
