//! Translates a request's network mode and endpoints into the engine's.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use bollard_stubs::models::EndpointSettings;
use coracle_engine::{Endpoint, NetworkMode, parse};

use crate::containers::settings::{optional, parse_text};
use crate::error::{Error, Result, reject_settings};

/// Returns the endpoints of a new container, that of `mode` first. `links` and `mac` are for that one.
pub(crate) fn of_container(
    mode: &str,
    requested: HashMap<String, EndpointSettings>,
    links: &[String],
    mac: &str,
) -> Result<(NetworkMode, Vec<Endpoint>)> {
    let named = |name: &str| if ["", "default"].contains(&name) { "bridge" } else { name }.to_owned();
    let is_unset = ["", "default"].contains(&mode);
    let mut requested: Vec<_> = requested.into_iter().map(|(name, settings)| (named(&name), settings)).collect();
    let is_mode = |(name, _): &(String, EndpointSettings)| *name == named(mode);
    // The first has the default route.
    requested.sort_by_key(|entry| (Reverse(entry.1.gw_priority.unwrap_or(0)), !is_mode(entry), entry.0.clone()));
    let first =
        if is_unset { requested.first().map(|(name, _)| name.as_str()) } else { Some(mode) }.unwrap_or("bridge");
    let special = match (first, first.strip_prefix("container:")) {
        ("host", _) => Some(NetworkMode::Host),
        ("none", _) => Some(NetworkMode::None),
        (_, other) => other.map(|name| NetworkMode::Container(name.to_owned())),
    };
    if let Some(special) = special {
        if !links.is_empty() || requested.iter().any(|(name, _)| name != first) {
            return Err(Error::invalid(format!("the network mode {first} excludes links and other networks")));
        }
        return Ok((special, Vec::new()));
    }
    // As in Docker, endpoints replace the network of the mode, which may be the ID of one of them.
    if requested.is_empty() {
        requested.push((named(mode), EndpointSettings::default()));
    }
    if let Some((_, settings)) = requested.first_mut() {
        settings.links.get_or_insert_default().extend_from_slice(links);
        settings.mac_address = settings.mac_address.take().filter(|own| !own.is_empty()).or(Some(mac.to_owned()));
    }
    let endpoints = requested.into_iter().map(|(name, settings)| endpoint(name, settings));
    Ok((NetworkMode::Bridge, endpoints.collect::<Result<_>>()?))
}

pub(super) fn endpoint(network: String, settings: EndpointSettings) -> Result<Endpoint> {
    let ipam = settings.ipam_config.unwrap_or_default();
    let options: BTreeMap<_, _> = settings.driver_opts.into_iter().flatten().collect();
    reject_settings(&[(
        "an endpoint's option com.docker.network.*",
        options.keys().any(|key| key.starts_with("com.docker.network.")),
    )])?;
    let mut links = settings.links.unwrap_or_default();
    links.sort();
    links.dedup();
    Ok(Endpoint {
        network,
        aliases: settings.aliases.unwrap_or_default(),
        ipv4: optional("IPv4 address", ipam.ipv4_address.as_deref())?,
        ipv6: optional("IPv6 address", ipam.ipv6_address.as_deref())?,
        mac: settings.mac_address.filter(|mac| !mac.is_empty()).map(|mac| parse::mac(&mac)).transpose()?,
        link_local: ipam.link_local_ips.iter().flatten().map(|ip| parse_text("address", ip)).collect::<Result<_>>()?,
        links,
        options,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mode_names_the_first_network() {
        for (mode, requested, expected) in [
            ("", &[][..], "bridge: bridge"),
            ("default", &["default"], "bridge: bridge"),
            ("b", &[], "bridge: b"),
            ("b", &["a", "b", "c"], "bridge: b a c"),
            ("", &["b", "a"], "bridge: a b"),
            ("0123abcd", &["a"], "bridge: a"),
            ("host", &["host"], "host: "),
            ("container:x", &[], "container:x: "),
            ("none", &["a"], "400"),
        ] {
            let requested = requested.iter().map(|name| ((*name).to_owned(), EndpointSettings::default())).collect();
            let actual = of_container(mode, requested, &[], "").map(|(mode, endpoints)| {
                format!("{mode}: {}", endpoints.iter().map(|it| it.network.as_str()).collect::<Vec<_>>().join(" "))
            });
            assert_eq!(actual.unwrap_or_else(|error| error.status.to_string()), expected, "{mode}");
        }
    }
}
