//! What Docker and former clusters have left on this host, as far as it matters to a node.

use std::collections::BTreeMap;

use coracle_bootstrap::DataDir;
use coracle_doctor::{Check, Finding, Severity};
use coracle_host_net::{HostNet as _, Kernel};

pub(super) async fn check(data_dir: &DataDir, other_clusters: &[DataDir]) -> Vec<Finding> {
    let mut findings = Vec::from_iter(check_mirror(data_dir));
    // An existing node has its port and its networks, and may run CNI plugins itself.
    if !data_dir.exists() {
        if !other_clusters.iter().any(super::clusters::has_kubelet_root) {
            let kubelet = coracle_instance::reservations::other_kubelet();
            findings.extend(kubelet.map(|message| Check::Ports.finding(Severity::Warning, message)));
        }
        findings
            .extend(check_links().await.into_iter().map(|message| Check::Network.finding(Severity::Warning, message)));
    }
    findings
}

fn check_mirror(data_dir: &DataDir) -> Option<Finding> {
    let advice = coracle_image::mirrors::advice_from_docker()?;
    let config = coracle_image::Config::with_saved_registries(data_dir.node().join("images"));
    let message = match config.and_then(|config| config.has_mirror_of_docker_hub()) {
        Ok(true) => return None,
        Ok(false) => format!("pulls go straight to Docker Hub: {advice}"),
        Err(error) => format!("pulls will fail: {error}"),
    };
    Some(Check::Network.finding(Severity::Warning, message))
}

async fn check_links() -> Vec<String> {
    let routes = match async { Kernel::new()?.routes().await }.await {
        Ok(routes) => routes,
        Err(error) => return vec![format!("failed to read the routes ({error}): try `ip route`")],
    };

    let mut by_link = BTreeMap::new();
    for route in &routes {
        if let Some(remedy) = coracle_network::leftover_remedy(&route.device) {
            let message =
                format!("{} is routed to {}, so a node cannot use that network: {remedy}", route.net, route.device);
            by_link.entry(&route.device).or_insert(message);
        }
    }
    by_link.into_values().collect()
}
