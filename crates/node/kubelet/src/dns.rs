//! Builds the DNS configuration of a pod.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use coracle_api_types::Object;
use coracle_cri::DnsConfig;
use coracle_resolve::{Nameserver, ResolvConf};
use k8s_openapi::api::core::v1::{Pod, PodDNSConfig};

/// Resolver limits. Source: kubelet `dns` (`MaxDNSNameservers`, `MaxDNSSearchPaths`, `MaxDNSSearchListChars`).
const SERVERS_MAX: usize = 3;
const SEARCHES_MAX: usize = 32;
const SEARCH_CHARACTERS_MAX: usize = 2048;
/// A longer search domain aborts some versions of glibc.
const DOMAIN_CHARACTERS_MAX: usize = 253;

/// The addresses of systemd-resolved's stub, and the file that lists the servers behind it. Source: systemd-resolved(8).
const RESOLVED_STUBS: [Ipv4Addr; 2] = [Ipv4Addr::new(127, 0, 0, 53), Ipv4Addr::new(127, 0, 0, 54)];
const RESOLVED_UPSTREAM_CONF: &str = "/run/systemd/resolve/resolv.conf";

/// The reasons and messages of Warning events.
pub(crate) type Warnings = Vec<(&'static str, String)>;

/// The node's resolver configuration.
#[derive(Debug, Default)]
pub(crate) struct HostConfig {
    conf: ResolvConf,
    /// The servers behind systemd-resolved, if `conf` names its stub.
    behind_stub: Vec<Nameserver>,
}

impl HostConfig {
    /// Reads the configuration. As for the C library, a missing file is an empty one.
    pub(crate) fn read(path: &Path) -> HostConfig {
        let read = |path: &Path| {
            ResolvConf::read(path).unwrap_or_else(|error| {
                if error.kind() != std::io::ErrorKind::NotFound {
                    tracing::warn!(%error, path = %path.display(), "failed to read the resolver configuration");
                }
                ResolvConf::default()
            })
        };
        let conf = read(path);
        let uses_stub = conf.nameservers.iter().any(is_stub);
        let behind_stub = if uses_stub { read(Path::new(RESOLVED_UPSTREAM_CONF)).nameservers } else { Vec::new() };
        HostConfig { conf, behind_stub }
    }

    /// Describes what makes the search list too long for pods, which get three more domains.
    pub(crate) fn excess_searches(&self) -> Option<String> {
        let searches = &self.conf.searches;
        if searches.len() > SEARCHES_MAX - 3 {
            Some(format!("search line consisting of more than {} domains", SEARCHES_MAX - 3))
        } else if searches.iter().any(|domain| domain.len() > DOMAIN_CHARACTERS_MAX) {
            Some(format!("a search path which length is more than allowed {DOMAIN_CHARACTERS_MAX} chars"))
        } else {
            let is_long = searches.join(" ").len() > SEARCH_CHARACTERS_MAX;
            is_long.then(|| format!("search line which length is more than allowed {SEARCH_CHARACTERS_MAX} chars"))
        }
    }

    /// The configuration as it is, for pods on the host network.
    fn verbatim(&self) -> DnsConfig {
        DnsConfig {
            servers: self.conf.nameservers.iter().map(ToString::to_string).collect(),
            searches: self.conf.searches.clone(),
            options: self.conf.options.clone(),
        }
    }

    /// The configuration for a pod with its own network namespace. The stub is replaced by the servers behind it, and a
    /// server that the pod cannot reach by cluster DNS, which forwards to it from the host's namespace.
    fn for_pod_network(&self, cluster_dns: &[IpAddr]) -> DnsConfig {
        let mut servers = Vec::new();
        for server in self.conf.effective_nameservers() {
            let expand = is_stub(&server) && !self.behind_stub.is_empty();
            for server in if expand { self.behind_stub.clone() } else { vec![server] } {
                if is_reachable(server.address.ip(), cluster_dns) {
                    servers.push(server.to_string());
                } else {
                    servers.extend(cluster_dns.iter().map(ToString::to_string));
                }
            }
        }
        DnsConfig { servers, ..self.verbatim() }
    }
}

fn is_stub(server: &Nameserver) -> bool {
    RESOLVED_STUBS.iter().any(|stub| server.address.ip() == *stub)
}

/// Whether a pod can reach the address. Pods have the address families of cluster DNS.
fn is_reachable(address: IpAddr, cluster_dns: &[IpAddr]) -> bool {
    let link_local = matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
    let has_family = cluster_dns.is_empty() || cluster_dns.iter().any(|dns| dns.is_ipv4() == address.is_ipv4());
    has_family && !link_local && !address.is_loopback() && !address.is_unspecified()
}

/// Returns the resolver configuration of a pod, according to its `dnsPolicy` and `dnsConfig`, and the reason and
/// message of an event for each part that the pod does not get.
pub(crate) fn config_for(
    pod: &Pod,
    cluster_dns: &[IpAddr],
    cluster_domain: &str,
    host: &HostConfig,
) -> (DnsConfig, Warnings) {
    let Some(spec) = &pod.spec else { return Default::default() };
    let mut warnings = Warnings::new();
    let host_network = spec.host_network == Some(true);
    let inherited = || if host_network { host.verbatim() } else { host.for_pod_network(cluster_dns) };
    let mut config = match spec.dns_policy.as_deref() {
        Some("None") => DnsConfig::default(),
        Some("Default") => inherited(),
        Some("ClusterFirst") | None if host_network => inherited(),
        _ if cluster_dns.is_empty() => {
            let message = format!(
                "pod: {:?}. kubelet does not have ClusterDNS IP configured and cannot create Pod using \"ClusterFirst\" \
                 policy. Falling back to \"Default\" policy.",
                coracle_plan_pods::pod_text(pod)
            );
            warnings.push(("MissingClusterDNS", message));
            inherited()
        }
        _ => cluster_first(pod.namespace(), cluster_dns, cluster_domain, &host.conf),
    };
    if let Some(pod_dns) = &spec.dns_config {
        append(&mut config, pod_dns);
    }
    limit(&mut config, &mut warnings);
    (config, warnings)
}

fn cluster_first(namespace: &str, cluster_dns: &[IpAddr], domain: &str, host: &ResolvConf) -> DnsConfig {
    let mut searches = vec![format!("{namespace}.svc.{domain}"), format!("svc.{domain}"), domain.to_owned()];
    searches.extend(host.searches.iter().cloned());
    DnsConfig {
        servers: cluster_dns.iter().map(ToString::to_string).collect(),
        searches,
        options: vec!["ndots:5".to_owned()],
    }
}

fn append(config: &mut DnsConfig, pod_dns: &PodDNSConfig) {
    config.servers.extend(pod_dns.nameservers.iter().flatten().cloned());
    config.searches.extend(pod_dns.searches.iter().flatten().cloned());
    for option in pod_dns.options.iter().flatten() {
        let Some(name) = &option.name else { continue };
        config.options.retain(|other| other.split(':').next() != Some(name));
        config.options.push(match option.value.as_deref().filter(|value| !value.is_empty()) {
            Some(value) => format!("{name}:{value}"),
            None => name.clone(),
        });
    }
}

fn limit(config: &mut DnsConfig, warnings: &mut Warnings) {
    let dedup = |list: &mut Vec<String>| {
        let mut seen = std::collections::BTreeSet::new();
        list.retain(|item| seen.insert(item.clone()));
    };
    dedup(&mut config.servers);
    dedup(&mut config.searches);

    if config.servers.len() > SERVERS_MAX {
        config.servers.truncate(SERVERS_MAX);
        let problem = "Nameserver limits were exceeded, some nameservers have been omitted";
        let line = config.servers.join(" ");
        warnings.push(("DNSConfigForming", format!("{problem}, the applied nameserver line is: {line}")));
    }

    let requested = config.searches.len();
    config.searches.truncate(SEARCHES_MAX);
    config.searches.retain(|domain| domain.len() <= DOMAIN_CHARACTERS_MAX);
    while config.searches.join(" ").len() > SEARCH_CHARACTERS_MAX {
        config.searches.pop();
    }
    if config.searches.len() < requested {
        let problem = "Search Line limits were exceeded, some search paths have been omitted";
        let line = config.searches.join(" ");
        warnings.push(("DNSConfigForming", format!("{problem}, the applied search line is: {line}")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use expect_test::{Expect, expect};

    fn config(spec: &str, conf: &str, behind_stub: &str) -> DnsConfig {
        let text = format!(
            r#"{{"apiVersion":"v1","kind":"Pod","metadata":{{"namespace":"n"}},"spec":{{"containers":[],{spec}}}}}"#
        );
        let pod = Pod::from_slice(text.as_bytes()).expect("pod");
        let host =
            HostConfig { conf: ResolvConf::parse(conf), behind_stub: ResolvConf::parse(behind_stub).nameservers };
        config_for(&pod, &["10.96.0.10".parse().expect("ip")], "cluster.local", &host).0
    }

    fn check(spec: &str, expected: Expect) {
        let dns = config(spec, "# host\nnameserver 9.9.9.9\nsearch corp.example.\noptions timeout:2\n", "");
        expected.assert_eq(&format!(
            "{} | {} | {}",
            dns.servers.join(" "),
            dns.searches.join(" "),
            dns.options.join(" ")
        ));
    }

    #[test]
    fn default_policy_gives_reachable_servers() {
        let servers = |conf, behind_stub| config(r#""dnsPolicy":"Default""#, conf, behind_stub).servers.join(" ");
        assert_eq!(servers("nameserver 192.0.2.1", ""), "192.0.2.1");
        assert_eq!(servers("nameserver 127.0.0.53", "nameserver 192.0.2.53"), "192.0.2.53");
        assert_eq!(servers("nameserver 127.0.0.53", "nameserver fe80::1%2"), "10.96.0.10");
        assert_eq!(servers("nameserver 127.0.0.1\nnameserver ::1\nnameserver 192.0.2.1", ""), "10.96.0.10 192.0.2.1");
        for conf in ["", "nameserver 127.0.0.53", "nameserver 0.0.0.0", "nameserver 2001:db8::1"] {
            assert_eq!(servers(conf, ""), "10.96.0.10", "{conf}");
        }
    }

    #[test]
    fn host_network_pods_keep_the_stub() {
        let conf = "nameserver 127.0.0.53\nnameserver fe80::1%wlan0";
        let dns = config(r#""dnsPolicy":"Default","hostNetwork":true"#, conf, "nameserver 192.0.2.53");
        assert_eq!(dns.servers, ["127.0.0.53", "fe80::1%wlan0"]);
    }

    #[test]
    fn applies_each_dns_policy() {
        check(
            r#""dnsPolicy":"ClusterFirst""#,
            expect!["10.96.0.10 | n.svc.cluster.local svc.cluster.local cluster.local corp.example | ndots:5"],
        );
        check(r#""dnsPolicy":"ClusterFirst","hostNetwork":true"#, expect!["9.9.9.9 | corp.example | timeout:2"]);
        check(
            r#""dnsPolicy":"ClusterFirstWithHostNet","hostNetwork":true"#,
            expect!["10.96.0.10 | n.svc.cluster.local svc.cluster.local cluster.local corp.example | ndots:5"],
        );
        check(
            r#""dnsPolicy":"None","dnsConfig":{"nameservers":["1.1.1.1"],"searches":["a.b"],"options":[{"name":"ndots","value":"2"},{"name":"edns0"}]}"#,
            expect!["1.1.1.1 | a.b | ndots:2 edns0"],
        );
    }

    #[test]
    fn reports_what_exceeds_the_limits() {
        let servers = ["a", "b", "a", "c", "d"].map(String::from).into();
        let mut config = DnsConfig { servers, searches: vec!["x".repeat(254), "y".into()], options: Vec::new() };
        let mut warnings = Warnings::new();
        limit(&mut config, &mut warnings);
        limit(&mut config, &mut warnings);
        let lines: Vec<_> = warnings.iter().filter_map(|(_, message)| message.rsplit("applied ").next()).collect();
        assert_eq!(lines, ["nameserver line is: a b c", "search line is: y"]);
    }
}
