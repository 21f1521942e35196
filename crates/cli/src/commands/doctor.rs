//! `coracle doctor`, and the preflight checks of `up`.

mod clusters;
mod neighbors;
mod network;
mod security;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Args;
use coracle_bootstrap::DataDir;
use coracle_doctor::{Check, Finding, Ignored, Port, PortUse, Protocol, Request, Severity};
use coracle_supervisor::ProxyAddresses;
use coracle_well_known::ports;

use crate::commands::rootless;

const DEFAULT_LISTEN: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), ports::API_SERVER);
/// The first address of the default pod CIDR.
const DEFAULT_GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 244, 0, 1);

#[derive(Debug, Args)]
pub struct Options {
    /// Data directory to check [default: that of `up`].
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Address of the API server to check [default: that of `up`].
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen: Option<SocketAddr>,
    /// Checks only what `up --no-node` needs.
    #[arg(long)]
    no_node: bool,
    /// Checks the running cluster against the CIS Kubernetes Benchmark instead. It changes nothing.
    #[arg(long, conflicts_with_all = ["listen", "no_node"])]
    security: bool,
}

impl Options {
    /// Returns whether the host is checked for running pods.
    pub fn checks_node(&self) -> bool {
        !self.no_node && !self.security
    }

    /// Returns the data directory, with an absolute path.
    pub fn data_dir(&self) -> Result<DataDir> {
        let default = || coracle_location::default_data_dir(coracle_instance::is_root());
        Ok(DataDir::new(&crate::flags::values::absolute(&self.data_dir.clone().unwrap_or_else(default))?))
    }
}

/// Prints all findings; fails if one of them is an error.
pub async fn run(options: Options) -> Result<ExitCode> {
    if options.security {
        let location = coracle_location::ClusterLocation { data_dir: options.data_dir, ..Default::default() };
        return security::run(&location.data_dir(coracle_instance::is_root())?).await;
    }
    let data_dir = options.data_dir()?;
    let ports = ports(&options, &data_dir);
    let others = clusters::others(&data_dir);
    let mut findings = coracle_doctor::examine(&Request {
        data_dir: data_dir.root(),
        node: !options.no_node,
        ports: &ports,
        running_pid: data_dir.lock_holder(),
        neighbors: &Vec::from_iter(others.iter().map(clusters::describe)),
        thorough: true,
    });
    rootless::amend(&mut findings);
    // The first port is the API's, which an ordinary user needs outside the namespaces too.
    if let Some(api) = ports.first().filter(|_| data_dir.lock_holder().is_none())
        && (api.usage.severity == Severity::Error
            || !others.iter().any(|other| clusters::serves_api(other, api.address)))
        && let Err(error) = rootless::forward_api(api.address)
    {
        findings.retain(|finding| finding.check != Check::Ports || finding.severity != Severity::Ok);
        findings.push(Check::Ports.finding(api.usage.severity, format!("{error:#}: {}", api.usage.remedy)));
    }
    if !options.no_node && coracle_instance::is_root() {
        findings.extend(check_firewall().await);
        findings.extend(network::check(&data_dir).await);
        findings.extend(neighbors::check(&data_dir, &others).await);
    }
    if !options.no_node {
        let missing = coracle_engine::dockerd::missing_protections(data_dir.root(), None);
        findings.extend(missing.into_iter().map(|text| Check::Features.finding(Severity::Warning, text)));
    }
    for finding in &findings {
        say!("{finding}");
    }
    if findings.iter().any(|finding| finding.severity == Severity::Error) {
        say!("\n`coracle up` cannot work on this host until the errors are fixed.");
        return Ok(ExitCode::FAILURE);
    }
    say!("\n`coracle up` can work on this host.");
    Ok(ExitCode::SUCCESS)
}

/// Prints the warnings about a host that is to run pods, and fails on errors other than those of the `ignored` checks.
/// Ports and firewalls are left to the components, which report their own conflicts.
pub fn preflight(data_dir: &Path, ignored: &[Ignored]) -> Result<()> {
    let request = Request { data_dir, node: true, ports: &[], running_pid: None, neighbors: &[], thorough: false };
    let mut problems = coracle_doctor::examine(&request);
    rootless::amend(&mut problems);
    problems.retain(|finding| finding.severity >= Severity::Warning);
    let mut failed = Vec::new();
    for problem in problems {
        let severity =
            if ignored.iter().any(|item| item.covers(problem.check)) { Severity::Warning } else { problem.severity };
        if severity == Severity::Error {
            failed.push(problem.check.name());
        }
        complain!("{}", Finding { severity, ..problem });
    }
    failed.dedup();
    if failed.contains(&Check::Privileges.name()) {
        bail!(
            "this process cannot run pods: fix the errors above, or run the control plane alone with `coracle up --no-node`"
        );
    }
    if !failed.is_empty() {
        bail!(
            "this host cannot run pods: fix the errors above, or pass --ignore-preflight-errors={}",
            failed.join(",")
        );
    }
    Ok(())
}

async fn check_firewall() -> Vec<Finding> {
    let finding = |severity, message: String| Check::Firewall.finding(severity, message);
    match async { coracle_host_net::Kernel::new()?.firewall_findings().await }.await {
        Ok(rules) if rules.is_empty() => {
            vec![finding(Severity::Ok, "no firewall drops the traffic of pods by default".to_owned())]
        }
        Ok(rules) => rules
            .iter()
            .map(|rule| finding(if rule.handled { Severity::Ok } else { Severity::Warning }, rule.to_string()))
            .collect(),
        Err(error) => {
            vec![finding(Severity::Warning, format!("failed to read the rules ({error}): try `nft list ruleset`"))]
        }
    }
}

fn ports(options: &Options, data_dir: &DataDir) -> Vec<Port> {
    let settings = coracle_bootstrap::load_settings(data_dir).ok();
    let port = |protocol, address, component, severity, remedy| Port {
        protocol,
        address,
        usage: PortUse { component, severity, remedy },
    };
    let tcp = |address, component, severity, remedy| port(Protocol::Tcp, address, component, severity, remedy);
    let fallback = "`up` chooses another port and prints it";
    let stored = settings.as_ref().and_then(|settings| settings.listen.replace("localhost", "127.0.0.1").parse().ok());
    let mut ports = vec![match options.listen.or(stored) {
        Some(address) => tcp(address, "the API server", Severity::Error, "stop it, or choose another with --listen"),
        None => tcp(DEFAULT_LISTEN, "the API server", Severity::Warning, fallback),
    }];
    if settings.as_ref().is_some_and(|settings| settings.server.is_some()) {
        // A worker runs no API server.
        ports.clear();
    }
    if options.no_node {
        return ports;
    }
    let proxy = ProxyAddresses::default();
    let names = settings.and_then(|settings| coracle_instance::Names::of(&settings).ok());
    let dns = SocketAddr::new(names.map_or(DEFAULT_GATEWAY.into(), |names| names.gateway), ports::DNS);
    let dns_remedy = "make it listen on specific addresses (dnsmasq: bind-dynamic)";
    ports.extend([
        tcp((Ipv4Addr::UNSPECIFIED, ports::KUBELET).into(), "the kubelet", Severity::Warning, fallback),
        tcp(proxy.healthz, "the proxy's health check", Severity::Warning, "stop it, or set --healthz-bind-address"),
        tcp(proxy.metrics, "the proxy's metrics", Severity::Warning, "stop it, or set --metrics-bind-address"),
        port(Protocol::Udp, dns, "cluster DNS", Severity::Warning, dns_remedy),
        tcp(dns, "cluster DNS", Severity::Warning, dns_remedy),
    ]);
    ports
}
