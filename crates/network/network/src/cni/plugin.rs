//! Our pod network as a CNI plugin.
//!
//! With `socket`, the plugin passes each request to the node's running network, so policies and routes to other nodes
//! apply. With `subnets`, it manages a bridge by itself. Either way its attachments are stored, because they are the only
//! record of which addresses are in use.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_cri::{PodNetwork, PodNetworkRequest, PortMapping, Protocol};
use coracle_host_net::{HostNet as _, Kernel};
use coracle_json::{Value, json};
use ipnet::IpNet;
use serde::Deserialize;

use super::store::{Store, is_identifier};
use super::{POD_ANNOTATIONS, VALID_ATTACHMENTS, VERSIONS};
use crate::network::POD_INTERFACE;
use crate::{Network, bandwidth, names};

/// Error codes. Source: the specification's section "Error".
const INCOMPATIBLE_VERSION: u32 = 1;
const UNKNOWN_CONTAINER: u32 = 3;
const INVALID_ENVIRONMENT: u32 = 4;
const UNDECODABLE: u32 = 6;
const INVALID_CONFIGURATION: u32 = 7;
const TRY_AGAIN: u32 = 11;
const NOT_AVAILABLE: u32 = 50;
const OTHER: u32 = 999;

const BRIDGE_DEFAULT: &str = "cni-coracle0";
const INTERFACE_NAME_BYTES_MAX: usize = 15;
/// Attachments end with a reboot, and so do their records.
const DATA_DIR_DEFAULT: &str = "/run/cni/coracle";

/// Returns the network behind a socket, given the sandboxes that it must know.
pub type Connect = fn(&Path, &[PodNetworkRequest]) -> Arc<dyn PodNetwork>;
/// The environment variables of one run.
pub type Environment = BTreeMap<String, String>;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Config {
    name: String,
    socket: Option<PathBuf>,
    #[serde(default)]
    subnets: Vec<String>,
    #[serde(default, rename = "nonMasqueradeCIDRs")]
    non_masquerade_cidrs: Vec<String>,
    bridge: Option<String>,
    mtu: Option<u32>,
    data_dir: Option<PathBuf>,
}

struct Failure(u32, String);

impl From<crate::Error> for Failure {
    fn from(error: crate::Error) -> Failure {
        Failure(OTHER, error.to_string())
    }
}

impl From<coracle_cri::Error> for Failure {
    fn from(error: coracle_cri::Error) -> Failure {
        Failure(if matches!(error, coracle_cri::Error::Unavailable(_)) { TRY_AGAIN } else { OTHER }, error.to_string())
    }
}

/// Runs one operation. Returns what to print, if anything; an `Err` also calls for a failing exit status.
#[coracle_tasks::boxed]
pub async fn run(environment: &Environment, input: &[u8], connect: Connect) -> Result<Option<Value>, Value> {
    let input = coracle_json::from_slice::<Value>(input);
    let version = input.as_ref().ok().and_then(|input| input["cniVersion"].as_str()).unwrap_or("1.1.0").to_owned();
    let outcome = match (variable(environment, "CNI_COMMAND"), input) {
        ("VERSION", _) => Ok(Some(json!({"cniVersion": version, "supportedVersions": VERSIONS.to_vec()}))),
        (_, Err(error)) => Err(Failure(UNDECODABLE, format!("the configuration is not JSON: {error}"))),
        _ if !VERSIONS.contains(&version.as_str()) => {
            Err(Failure(INCOMPATIBLE_VERSION, format!("cniVersion {version:?} is none of {}", VERSIONS.join(", "))))
        }
        (command, Ok(input)) => operate(command, environment, &input, connect).await,
    };
    outcome.map_err(|Failure(code, message)| json!({"cniVersion": version, "code": code, "msg": message}))
}

/// Tells a starting network about the sandboxes that the plugin has attached through `socket`. Call it before serving.
pub async fn reconcile(socket: &Path, network: &dyn PodNetwork) -> coracle_cri::Result<()> {
    let store = Store(records_of(socket));
    let _lock = store.lock().await?;
    network.reconcile(&store.all()).await
}

/// The directory of the attachments that were made through a socket.
pub fn records_of(socket: &Path) -> PathBuf {
    socket.with_extension("attachments")
}

async fn operate(
    command: &str,
    environment: &Environment,
    input: &Value,
    connect: Connect,
) -> Result<Option<Value>, Failure> {
    let config = Config::parse(input)?;
    let sandbox = match command {
        "ADD" | "DEL" | "CHECK" => sandbox(command, environment, input)?,
        "GC" | "STATUS" => PodNetworkRequest::default(),
        _ => return Err(Failure(INVALID_ENVIRONMENT, format!("unknown CNI_COMMAND {command:?}"))),
    };
    let store = config.store();
    let _lock = store.lock().await?;
    let live: Vec<PodNetworkRequest> = store.all();
    let network = match &config.socket {
        Some(socket) => connect(socket, &live),
        None => config
            .start(&live)
            .await
            .map_err(|Failure(code, text)| Failure(if command == "STATUS" { NOT_AVAILABLE } else { code }, text))?,
    };
    let gone: Vec<&PodNetworkRequest> = match command {
        "ADD" => return add(&*network, &store, sandbox, input).await.map(Some),
        "CHECK" => return check(&store, &sandbox).await.map(|()| None),
        "STATUS" => return network.ready().await.map(|()| None).map_err(|reason| Failure(NOT_AVAILABLE, reason.0)),
        "DEL" => vec![&sandbox],
        _ => {
            let valid = || input[VALID_ATTACHMENTS].as_array().into_iter().flatten();
            live.iter()
                .filter(|own| valid().all(|valid| valid["containerID"].as_str() != Some(&own.sandbox_id)))
                .collect()
        }
    };
    for sandbox in gone {
        network.teardown(sandbox).await?;
        store.remove(&sandbox.sandbox_id)?;
    }
    Ok(None)
}

impl Config {
    fn parse(input: &Value) -> Result<Config, Failure> {
        let invalid = |reason: &str| Failure(INVALID_CONFIGURATION, format!("invalid configuration: {reason}"));
        let config: Config = coracle_json::from_value(input.clone()).map_err(|error| invalid(&error.to_string()))?;
        let is_link_name = |name: &String| is_identifier(name) && name.len() <= INTERFACE_NAME_BYTES_MAX;
        if !is_identifier(&config.name) || !config.bridge.iter().all(is_link_name) {
            return Err(invalid("`name` or `bridge` is not a valid name"));
        }
        if config.socket.is_some() != config.subnets.is_empty() {
            return Err(invalid("set either `socket` or `subnets`"));
        }
        let has_own_settings = config.bridge.is_some()
            || config.mtu.is_some()
            || config.data_dir.is_some()
            || !config.non_masquerade_cidrs.is_empty();
        if config.socket.is_some() && has_own_settings {
            return Err(invalid("`bridge`, `mtu`, `dataDir` and `nonMasqueradeCIDRs` do not apply with `socket`"));
        }
        Ok(config)
    }

    fn store(&self) -> Store {
        let own = || self.data_dir.as_deref().unwrap_or(Path::new(DATA_DIR_DEFAULT)).join(&self.name);
        Store(self.socket.as_deref().map_or_else(own, records_of))
    }

    async fn start(&self, live: &[PodNetworkRequest]) -> Result<Arc<dyn PodNetwork>, Failure> {
        let parse = |cidrs: &[String]| -> Result<Vec<IpNet>, Failure> {
            let invalid =
                |cidr| Failure(INVALID_CONFIGURATION, format!("invalid configuration: {cidr:?} is not a CIDR"));
            cidrs.iter().map(|cidr| cidr.parse().map_err(|_| invalid(cidr.clone()))).collect()
        };
        let bridge = self.bridge.as_deref().unwrap_or(BRIDGE_DEFAULT);
        let config = crate::Config {
            bridge: bridge.to_owned(),
            table: format!("cni-{bridge}"),
            pod_cidrs: parse(&self.subnets)?,
            non_masquerade_cidrs: parse(&self.non_masquerade_cidrs)?,
            mtu: self.mtu,
            ..crate::Config::default()
        };
        let network = Network::start(config, Arc::new(Kernel::new().map_err(crate::Error::from)?)).await?;
        network.restore_allocations(live)?;
        Ok(network)
    }
}

async fn add(
    network: &dyn PodNetwork,
    store: &Store,
    sandbox: PodNetworkRequest,
    input: &Value,
) -> Result<Value, Failure> {
    let sandbox = PodNetworkRequest { ips: network.setup(&sandbox).await?.ips, ..sandbox };
    if let Err(error) = store.put(&sandbox.sandbox_id, &sandbox) {
        network.teardown(&sandbox).await?;
        return Err(error.into());
    }
    Ok(result_of(&sandbox, &sandbox.ips, input["cniVersion"].as_str().unwrap_or("1.1.0")))
}

/// Returns the result of ADD for a sandbox that the built-in network has given `ips`.
pub(super) fn result_of(sandbox: &PodNetworkRequest, ips: &[String], version: &str) -> Value {
    let ips: Vec<IpAddr> = ips.iter().filter_map(|ip| ip.parse().ok()).collect();
    let mac = names::pod_mac(&ips).map(|byte| format!("{byte:02x}")).join(":");
    let address = |ip: &IpAddr| {
        let mut entry = json!({"address": IpNet::from(*ip).to_string(), "interface": 1});
        if version.starts_with("0.") {
            entry["version"] = json!(if ip.is_ipv4() { "4" } else { "6" });
        }
        entry
    };
    let route = |ip: &IpAddr| json!({"dst": if ip.is_ipv4() { "0.0.0.0/0" } else { "::/0" }});
    json!({
        "cniVersion": version,
        "interfaces": [{"name": names::veth_name(&sandbox.sandbox_id)}, {"name": POD_INTERFACE, "mac": mac, "sandbox": sandbox.netns_path}],
        "ips": ips.iter().map(address).collect::<Vec<_>>(),
        "routes": ips.iter().map(route).collect::<Vec<_>>(),
    })
}

async fn check(store: &Store, sandbox: &PodNetworkRequest) -> Result<(), Failure> {
    let id = &sandbox.sandbox_id;
    let stored: PodNetworkRequest =
        store.get(id).ok_or_else(|| Failure(UNKNOWN_CONTAINER, format!("container {id} is not attached")))?;
    let read = async { Kernel::new()?.pod_addresses(Path::new(&sandbox.netns_path), POD_INTERFACE).await };
    let existing = read.await.map_err(crate::Error::from)?.unwrap_or_default();
    match stored.ips.iter().find(|ip| !ip.parse().is_ok_and(|ip| existing.contains(&ip))) {
        Some(ip) => Err(Failure(OTHER, format!("{POD_INTERFACE} of container {id} does not have the address {ip}"))),
        None => Ok(()),
    }
}

fn variable<'a>(environment: &'a Environment, name: &str) -> &'a str {
    environment.get(name).map_or("", String::as_str)
}

fn sandbox(command: &str, environment: &Environment, input: &Value) -> Result<PodNetworkRequest, Failure> {
    let [id, netns, interface, arguments] =
        ["CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME", "CNI_ARGS"].map(|name| variable(environment, name));
    if !is_identifier(id) || interface != POD_INTERFACE || (netns.is_empty() && command != "DEL") {
        let message =
            format!("CNI_CONTAINERID and CNI_NETNS must be set and valid, and CNI_IFNAME must be {POD_INTERFACE}");
        return Err(Failure(INVALID_ENVIRONMENT, message));
    }
    let argument = |key| arguments.split(';').find_map(|pair| pair.strip_prefix(key)).unwrap_or_default().to_owned();
    let runtime = &input["runtimeConfig"];
    let mut annotations: BTreeMap<String, String> =
        coracle_json::from_value(runtime[POD_ANNOTATIONS].clone()).unwrap_or_default();
    for (name, annotation) in [("ingressRate", bandwidth::INGRESS), ("egressRate", bandwidth::EGRESS)] {
        let rate = field(&runtime["bandwidth"], name).and_then(Value::as_u64).filter(|rate| *rate > 0);
        annotations.extend(rate.map(|rate| (annotation.to_owned(), rate.to_string())));
    }
    let mapping = |entry: &Value| {
        port_mapping(entry).ok_or_else(|| Failure(INVALID_CONFIGURATION, format!("invalid port mapping {entry}")))
    };
    Ok(PodNetworkRequest {
        sandbox_id: id.to_owned(),
        pod_name: argument("K8S_POD_NAME="),
        pod_namespace: argument("K8S_POD_NAMESPACE="),
        pod_uid: argument("K8S_POD_UID="),
        netns_path: netns.to_owned(),
        port_mappings: runtime["portMappings"]
            .as_array()
            .into_iter()
            .flatten()
            .map(mapping)
            .collect::<Result<_, _>>()?,
        annotations,
        ..PodNetworkRequest::default()
    })
}

/// containerd capitalizes the fields of capabilities, which Go's decoder accepts.
fn field<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    object.as_object()?.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

fn port_mapping(entry: &Value) -> Option<PortMapping> {
    let port = |name| u16::try_from(field(entry, name)?.as_u64()?).ok();
    let text = |name| field(entry, name).and_then(Value::as_str).unwrap_or_default();
    let protocol = match text("protocol").to_ascii_lowercase().as_str() {
        "" | "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        "sctp" => Protocol::Sctp,
        _ => return None,
    };
    Some(PortMapping {
        protocol,
        container_port: port("containerPort")?,
        host_port: port("hostPort")?,
        host_ip: text("hostIP").to_owned(),
    })
}
