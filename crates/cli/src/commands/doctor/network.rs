//! What a node gets from the host's network, and what Coracle has closed in it.

use anyhow::Result;
use coracle_bootstrap::DataDir;
use coracle_doctor::{Check, Finding, Severity};
use coracle_instance::host_network;
use coracle_network::forward_policy::Status;
use coracle_plan_host::Family;

pub(super) async fn check(data_dir: &DataDir) -> Vec<Finding> {
    let mut findings = check_ranges(data_dir).await.unwrap_or_else(|error| {
        vec![
            Check::Network
                .finding(Severity::Warning, format!("failed to read the network ({error:#}): try `ip route`")),
        ]
    });
    for family in [Family::Ip, Family::Ip6] {
        findings.extend(check_forwarding(family).await);
    }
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
async fn check_forwarding(family: Family) -> Option<Finding> {
    // An ordinary user's engine forwards only in that user's namespaces.
    if coracle_rootless::is_inside() {
        return None;
    }

    let iptables = if family == Family::Ip { "iptables" } else { "ip6tables" };
    let (severity, state) = match coracle_engine::Engine::forward_policy(family).await.ok()?? {
        Status::Dropping => (
            Severity::Note,
            format!(
                "the policy DROP of the chain FORWARD keeps the host from routing between its links: to allow some traffic, \
                 accept it with `{iptables} -I FORWARD`; to allow all, pass --ip-forward-no-drop to `coracle system service`, \
                 or --docker-ip-forward-no-drop to `coracle up`"
            ),
        ),
        Status::Changed => (
            Severity::Note,
            format!(
                "the policy of the chain FORWARD was changed to ACCEPT, so the host routes between its links: to end that, \
                 run `{iptables} -P FORWARD DROP`"
            ),
        ),
        Status::Lost => (
            Severity::Warning,
            "another program has removed its rules from the chain FORWARD, so the host may route between its links: start the \
             cluster or any container on a bridge network, which restores them"
                .to_owned(),
        ),
    };
    Some(Check::Firewall.finding(severity, format!("Coracle has turned IP forwarding on, and {state}")))
}
