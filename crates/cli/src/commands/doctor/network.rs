//! What a node gets from the host's network, and what the engine has closed in it.

use anyhow::Result;
use coracle_bootstrap::DataDir;
use coracle_doctor::{Check, Finding, Severity};
use coracle_instance::host_network;
use coracle_plan_host::Family;

pub(super) async fn check(data_dir: &DataDir) -> Vec<Finding> {
    let mut findings = check_ranges(data_dir).await.unwrap_or_else(|error| {
        vec![
            Check::Network
                .finding(Severity::Warning, format!("failed to read the network ({error:#}): try `ip route`")),
        ]
    });
    findings.extend(check_forwarding().await);
    findings
}

async fn check_ranges(data_dir: &DataDir) -> Result<Vec<Finding>> {
    if let Some(settings) = coracle_bootstrap::load_settings(data_dir).ok().filter(|settings| settings.begun) {
        let warnings = host_network::range_warnings(&settings).await?;
        return Ok(warnings.into_iter().map(|text| Check::Network.finding(Severity::Warning, text)).collect());
    }

    let taken = host_network::taken(data_dir).await?;
    let mut findings = Vec::new();
    for family in host_network::present_families(false).await? {
        let address = coracle_instance::host_address::detect_ip(*family == Family::Ip).await?;
        let address = address.map_or("no address of the host".to_owned(), |ip| format!("the address {ip}"));
        findings.push(match taken.pod_range(*family, false).zip(taken.service_range(*family)) {
            Some((pods, services)) => {
                let text = format!("a new cluster gets {address}, {pods} for pods and {services} for Services");
                Check::Network.finding(Severity::Ok, text)
            }
            None => {
                let text = "the host needs all default ranges: pass --pod-cidr and --service-cidr";
                Check::Network.finding(Severity::Warning, text)
            }
        });
    }
    Ok(findings)
}

/// Without the right to read the rules, the check of the firewall has a finding.
async fn check_forwarding() -> Option<Finding> {
    // An ordinary user's engine forwards only in that user's namespaces.
    if coracle_rootless::is_inside() {
        return None;
    }

    let links = coracle_engine::Engine::closed_links().await.ok()?;
    if !links.exposed.is_empty() {
        let text = format!(
            "the engine has turned IP forwarding on, and another program has removed the rules of the table coracle-forwarding, \
             so the host routes between {}: start any container on a bridge network, which restores them",
            Vec::from_iter(links.exposed).join(", ")
        );
        return Some(Check::Firewall.finding(Severity::Warning, text));
    }
    if links.closed.is_empty() {
        return None;
    }

    let text = format!(
        "the engine has turned IP forwarding on, and the table coracle-forwarding keeps the host from routing between {}: \
         to allow that, pass --ip-forward-no-drop to `coracle system service`, or --docker-ip-forward-no-drop to `coracle up`",
        Vec::from_iter(links.closed).join(", ")
    );
    Some(Check::Firewall.finding(Severity::Note, text))
}
