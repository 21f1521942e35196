//! Creates, describes and removes networks, and connects containers to them.

pub(crate) mod endpoints;

use bollard_stubs::models::{IpamConfig, NetworkConnectRequest, NetworkCreateRequest, NetworkDisconnectRequest};
use coracle_engine::{NetworkConfig, Subnet};
use coracle_json::json;

use crate::Service;
use crate::containers::settings::{optional, parse_text};
use crate::error::{Error, Result, reject_settings};
use crate::http::{Request, Response, decode};

pub(crate) fn list(service: &Service, request: &mut Request, _: &str) -> Result<Response> {
    let networks = service.engine.find_networks(&request.query.filters()?)?;
    let described = networks.iter().map(|network| Ok(service.engine.summarize_network(network)?));
    Ok(Response::json(200, &json!(described.collect::<Result<Vec<_>>>()?)))
}

pub(crate) fn inspect(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let network = service.engine.network(name)?;
    if !["", "local"].contains(&request.query.text("scope")) {
        return Err(Error::not_found(format!("network {name} not found")));
    }
    Ok(Response::json(200, &service.engine.inspect_network(&network)?))
}

pub(crate) fn create(service: &Service, request: &mut Request, _: &str) -> Result<Response> {
    let network = service.engine.create_network(config(decode(&request.json()?)?)?)?;
    Ok(Response::json(201, &json!({"Id": network.id, "Warning": network.config.warning().unwrap_or_default()})))
}

pub(crate) fn remove(service: &Service, _: &mut Request, name: &str) -> Result<Response> {
    service.engine.remove_network(name)?;
    Ok(Response::empty(204))
}

pub(crate) fn prune(service: &Service, request: &mut Request, _: &str) -> Result<Response> {
    let (names, _) = service.engine.prune_networks(&request.query.filters()?)?;
    Ok(Response::json(200, &json!({"NetworksDeleted": names})))
}

pub(crate) fn connect(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let body: NetworkConnectRequest = decode(&request.json()?)?;
    let endpoint = endpoints::endpoint(name.to_owned(), body.endpoint_config.unwrap_or_default())?;
    service.engine.connect(&service.container(&body.container)?, endpoint)?;
    Ok(Response::empty(200))
}

pub(crate) fn disconnect(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let body: NetworkDisconnectRequest = decode(&request.json()?)?;
    service.engine.disconnect(&service.container(&body.container)?, name)?;
    Ok(Response::empty(200))
}

pub(crate) fn config(body: NetworkCreateRequest) -> Result<NetworkConfig> {
    let ipam = body.ipam.unwrap_or_default();
    let macvlan = body.driver.as_deref() == Some("macvlan");
    for (driver, own) in [(body.driver.filter(|_| !macvlan), "bridge"), (ipam.driver, "default")] {
        if let Some(driver) = driver.filter(|driver| !driver.is_empty() && driver != own) {
            return Err(Error::not_found(format!(
                "plugin {driver:?} not found: Coracle has bridge and macvlan networks with the default IPAM"
            )));
        }
    }
    reject_settings(&[
        (
            "a network's Scope other than local",
            body.scope.is_some_and(|scope| !["", "local"].contains(&scope.as_str())),
        ),
        ("an Ingress network", body.ingress == Some(true)),
        ("ConfigOnly", body.config_only == Some(true)),
        ("ConfigFrom", body.config_from.and_then(|from| from.network).is_some_and(|name| !name.is_empty())),
        ("a network without IPv4", body.enable_ipv4 == Some(false)),
    ])?;
    Ok(NetworkConfig {
        name: body.name,
        labels: body.labels.into_iter().flatten().collect(),
        options: body.options.into_iter().flatten().collect(),
        ipam_options: ipam.options.into_iter().flatten().collect(),
        macvlan,
        internal: body.internal == Some(true),
        attachable: body.attachable == Some(true),
        ipv6: body.enable_ipv6 == Some(true),
        subnets: ipam.config.into_iter().flatten().map(subnet).collect::<Result<_>>()?,
    })
}

fn subnet(config: IpamConfig) -> Result<Subnet> {
    let reserved = config.auxiliary_addresses.into_iter().flatten();
    Ok(Subnet {
        net: parse_text("subnet", &config.subnet.unwrap_or_default())?,
        gateway: optional("gateway", config.gateway.as_deref())?,
        range: optional("IP range", config.ip_range.as_deref())?,
        reserved: reserved.map(|(name, ip)| Ok((name, parse_text("address", &ip)?))).collect::<Result<_>>()?,
    })
}
