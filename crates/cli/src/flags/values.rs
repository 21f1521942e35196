//! Checks and converts the values that several flags take.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};

/// Maximum length of a label value.
const LABEL_BYTES_MAX: usize = 63;

/// Makes a path absolute, so that it does not depend on a component's working directory.
pub fn absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path).with_context(|| format!("path {}", path.display()))
}

/// Parses the value of `--listen`.
pub fn address(text: &str) -> Result<SocketAddr> {
    let text = text.replace("localhost", "127.0.0.1");
    text.parse().with_context(|| format!("--listen {text:?} is not ADDRESS:PORT, such as 127.0.0.1:6443"))
}

/// Fails unless a Node can have this name.
pub fn check_node_name(name: &str) -> Result<()> {
    if let Some(reason) = coracle_api_meta::names::is_dns1123_subdomain(name).first() {
        bail!("--node-name {name:?}: {reason}");
    }
    if name.len() > LABEL_BYTES_MAX {
        bail!(
            "--node-name {name:?}: must be no more than {LABEL_BYTES_MAX} characters, because it is also a label value"
        );
    }
    Ok(())
}

/// Returns the networks that upstream reads from the value of a flag, if the value has bits set beyond a prefix.
pub fn without_host_bits(flag: &str, value: &str) -> Option<String> {
    if !["cluster-cidr", "pod-network-cidr", "service-cidr", "service-cluster-ip-range"].contains(&flag) {
        return None;
    }
    let given: Vec<ipnet::IpNet> = value.split(',').map(|cidr| cidr.trim().parse().ok()).collect::<Option<_>>()?;
    let networks: Vec<_> = given.iter().map(ipnet::IpNet::trunc).collect();
    (networks != given).then(|| coracle_instance::names::comma_separated(&networks))
}

/// Fails unless pods or Services can have this network.
pub fn check_cidr(flag: &str, text: &str) -> Result<()> {
    let cidr: ipnet::IpNet =
        text.parse().with_context(|| format!("{flag} {text:?} is not a network such as 10.244.0.0/24"))?;
    let address = cidr.network();
    if address.is_loopback() || address.is_multicast() || address.is_unspecified() {
        bail!("{flag} {text:?} cannot be used for pods or services: choose a private network such as 10.244.0.0/24");
    }
    if cidr.addr() != cidr.network() {
        bail!("{flag} {text:?} has bits set beyond its prefix: did you mean {}?", cidr.trunc());
    }
    if cidr.max_prefix_len() - cidr.prefix_len() < 4 {
        bail!(
            "{flag} {text:?} holds too few addresses: a prefix of /{} or shorter is needed",
            cidr.max_prefix_len() - 4
        );
    }
    Ok(())
}
