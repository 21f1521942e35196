//! The options of Docker's bridge and macvlan drivers. Each is honored, refused, or named in a warning.

use std::net::IpAddr;

use super::NetworkConfig;
use crate::{Error, Result, names, parse};

const MTU: &str = "com.docker.network.driver.mtu";
const MASQUERADE: &str = "com.docker.network.bridge.enable_ip_masquerade";
const ICC: &str = "com.docker.network.bridge.enable_icc";
const BRIDGE_NAME: &str = "com.docker.network.bridge.name";
const HOST_BINDING: &str = "com.docker.network.bridge.host_binding_ipv4";
const INTERFACE_PREFIX: &str = "com.docker.network.container_iface_prefix";
const PARENT: &str = "parent";
const MACVLAN_MODE: &str = "macvlan_mode";
/// Source: linux `IFNAMSIZ`.
const INTERFACE_BYTES_MAX: usize = 15;

impl NetworkConfig {
    /// Returns a warning that names the options without effect, if there are any.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let unknown = self.options.iter().filter(|(key, value)| self.supports(key, value).is_none());
        let names: Vec<_> = unknown.chain(&self.ipam_options).map(|(key, _)| key.as_str()).collect();
        (!names.is_empty()).then(|| format!("these options have no effect: {}", names.join(", ")))
    }

    pub(super) fn mtu(&self) -> Option<u32> {
        self.option(MTU)?.parse().ok()
    }

    pub(super) fn masquerades(&self) -> bool {
        !self.internal && !self.is_off(MASQUERADE)
    }

    /// Returns whether its containers must not reach each other.
    pub(super) fn isolates(&self) -> bool {
        self.is_off(ICC)
    }

    pub(super) fn bridge_name(&self) -> Option<&str> {
        self.option(BRIDGE_NAME).filter(|_| !self.macvlan)
    }

    /// Returns the address of the published ports that name none.
    pub(super) fn host_binding(&self) -> Option<IpAddr> {
        self.option(HOST_BINDING).filter(|address| *address != "0.0.0.0")?.parse().ok()
    }

    pub(super) fn interface_prefix(&self) -> &str {
        self.option(INTERFACE_PREFIX).unwrap_or("eth")
    }

    /// Returns the host's interface and the mode of a macvlan network.
    pub(super) fn macvlan_link(&self) -> Option<(&str, &str)> {
        Some((self.option(PARENT).filter(|_| self.macvlan)?, self.option(MACVLAN_MODE).unwrap_or("bridge")))
    }

    fn option(&self, key: &str) -> Option<&str> {
        self.options.get(key).map(String::as_str)
    }

    fn is_off(&self, key: &str) -> bool {
        self.option(key).is_some_and(|value| matches!(parse::boolean(value), Ok(false)))
    }

    /// Returns `None` for an option that has no effect, and that nothing depends on.
    fn supports(&self, key: &str, value: &str) -> Option<bool> {
        let is_interface = |name: &str| names::is_valid(name) && name.len() <= INTERFACE_BYTES_MAX;
        Some(match (key, self.macvlan) {
            (INTERFACE_PREFIX, _) => is_interface(&format!("{value}00")),
            (PARENT, true) | (BRIDGE_NAME, false) => is_interface(value),
            (MACVLAN_MODE, true) => ["bridge", "private", "vepa", "passthru"].contains(&value),
            (ICC, true) => !self.isolates(),
            (_, true) => return None,
            (MTU, _) => value.parse::<u16>().is_ok_and(|mtu| mtu >= if self.ipv6 { 1280 } else { 68 }),
            (MASQUERADE | ICC, _) => parse::boolean(value).is_ok(),
            (HOST_BINDING, _) => value.parse::<IpAddr>().is_ok(),
            // These decide who reaches a container, and under which address it leaves.
            _ => match key.strip_prefix("com.docker.network.")? {
                "bridge.gateway_mode_ipv4" | "bridge.gateway_mode_ipv6" => value == "nat",
                "bridge.inhibit_ipv4" => self.is_off(key),
                "host_ipv4" | "host_ipv6" => false,
                _ => return None,
            },
        })
    }
}

pub(super) fn validate(config: &NetworkConfig) -> Result<()> {
    let refused = config.options.iter().find(|(key, value)| config.supports(key, value) == Some(false));
    let problem = match refused {
        Some((key, value)) => format!("the network option {key}={value} is not supported"),
        None if !config.macvlan => return Ok(()),
        None if coracle_rootless::is_inside() => "a macvlan network needs root".to_owned(),
        None if config.macvlan_link().is_none() => "a macvlan network needs the option parent=INTERFACE".to_owned(),
        None => return Ok(()),
    };
    Err(Error::Invalid(problem))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_option_is_honored_refused_or_named() {
        for (key, value, macvlan, expected) in [
            (MTU, "1400", false, "honored"),
            (MTU, "1", false, "refused"),
            (ICC, "false", false, "honored"),
            (BRIDGE_NAME, "../a", false, "refused"),
            ("com.docker.network.bridge.gateway_mode_ipv4", "isolated", false, "refused"),
            (PARENT, "eth0", false, "named"),
            (PARENT, "eth0", true, "honored"),
            (MACVLAN_MODE, "vepa", true, "refused"),
        ] {
            let config =
                NetworkConfig { options: [(key.into(), value.into())].into(), macvlan, ..NetworkConfig::default() };
            let actual = validate(&config).map_or("refused", |()| config.warning().map_or("honored", |_| "named"));
            assert_eq!(actual, expected, "{key}={value}");
        }
    }
}
