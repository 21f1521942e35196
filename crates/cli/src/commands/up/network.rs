//! The IP families and the ranges of a cluster, where the flags leave them to the host's network.

use anyhow::{Context as _, Result};
use coracle_bootstrap::{ClusterSettings, DataDir};
use coracle_instance::host_network;
use coracle_plan_host::Family;
use coracle_plan_host::ranges::Taken;
use ipnet::IpNet;

use super::Options;
use crate::commands::init::InitFlags;
use crate::flags::ip_families::{IpFamily, Requested, primary};

const NO_POD_RANGE: &str = "this host needs all default ranges of pods: choose one with --pod-cidr";
const NO_SERVICE_RANGE: &str = "this host needs all default ranges of Services: choose one with --service-cidr";

/// Sets `--ip-families` for a new cluster on a host that has IPv6 and no IPv4, and says so. Returns that flag.
pub async fn choose_families(options: &mut Options, init: Option<&InitFlags>) -> Result<Option<&'static str>> {
    let has_ranges =
        options.pod_cidr.is_some() || options.service_cidr.is_some() || init.is_some_and(InitFlags::has_ranges);
    let uses_network = !options.no_node || init.is_some();
    if !options.ip_families.is_empty() || has_ranges || !uses_network || exists(&options.data_dir()?) {
        return Ok(None);
    }

    let announce = |wait| {
        complain!(
            "coracle: this host has IPv6 and no IPv4. Waiting {wait:?} for a DHCP lease; --ip-families skips that"
        )
    };
    let families = match options.config.dry_run {
        true => host_network::present_families(init.is_some()).await?,
        false => host_network::settled_families(init.is_some(), announce).await?,
    };
    let (chosen, flag, outcome) = match families {
        [Family::Ip6] => (vec![IpFamily::Ipv6], "--ip-families=IPv6", "the cluster uses IPv6 only"),
        [_, _] => (
            vec![IpFamily::Ipv4, IpFamily::Ipv6],
            "--ip-families=IPv4,IPv6",
            "pods also get IPv6 addresses, to reach the outside",
        ),
        _ => return Ok(None),
    };
    complain!("coracle: this host has no IPv4 address, so {outcome}. That is final; --ip-families chooses otherwise");
    options.ip_families = chosen;
    Ok(Some(flag))
}

/// Returns the pod CIDR and the service CIDR that a new cluster gets in its primary family.
pub(super) fn primary_ranges(
    options: &Options,
    init: Option<&InitFlags>,
    data_dir: &DataDir,
    taken: &Taken,
) -> Result<[String; 2]> {
    // The stored ranges will replace the result, so the host need have none free.
    let nothing = Taken::default();
    let taken = if exists(data_dir) { &nothing } else { taken };
    let family = if options.ip_families.first() == Some(&IpFamily::Ipv6) { Family::Ip6 } else { Family::Ip };

    let of_network = init.map(InitFlags::first_pod_cidr).transpose()?.flatten();
    let pods = match primary(&options.pod_cidr) {
        Some(given) => given.to_owned(),
        None => of_network.or_else(|| taken.pod_range(family, init.is_some())).context(NO_POD_RANGE)?.to_string(),
    };
    let services = match primary(&options.service_cidr) {
        Some(given) => given.to_owned(),
        None => taken.service_range(family).context(NO_SERVICE_RANGE)?.to_string(),
    };
    Ok([pods, services])
}

/// Returns the same for the second family, if the cluster gains one.
pub(super) async fn secondary_ranges(
    options: &Options,
    is_joinable: bool,
    data_dir: &DataDir,
    requested: &Requested,
    settings: &ClusterSettings,
) -> Result<Option<[IpNet; 2]>> {
    if !requested.is_dual_stack() || settings.secondary.as_ref().is_some_and(|stored| stored.begun) {
        return Ok(None);
    }

    let taken = if options.no_node { Taken::default() } else { host_network::taken(data_dir).await? };
    let family = if settings.pod_cidr.contains(':') { Family::Ip } else { Family::Ip6 };
    let is_joinable = is_joinable || settings.init.is_some();
    let pods = requested.pod_cidr.or(requested.cluster_cidr).or_else(|| taken.pod_range(family, is_joinable));
    let services = requested.service_cidr.or_else(|| taken.service_range(family));
    Ok(Some([pods.context(NO_POD_RANGE)?, services.context(NO_SERVICE_RANGE)?]))
}

/// Says what the cluster's ranges take from the host.
pub async fn warn_of_ranges(has_node: bool, settings: &ClusterSettings) -> Result<()> {
    if has_node {
        for warning in host_network::range_warnings(settings).await? {
            complain!("coracle: warning: {warning}");
        }
    }
    Ok(())
}

/// Returns whether the data directory has a cluster whose ranges are fixed.
fn exists(data_dir: &DataDir) -> bool {
    data_dir.store().exists() || coracle_bootstrap::load_settings(data_dir).is_ok_and(|settings| settings.begun)
}
