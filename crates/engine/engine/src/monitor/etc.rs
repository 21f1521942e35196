//! A container's `/etc/hostname`, `/etc/hosts` and `/etc/resolv.conf`, which are written anew at each start.

use std::net::{IpAddr, Ipv4Addr};

use coracle_host::Context as _;
use coracle_selinux::files;

use crate::network::{DNS_ADDRESS, SYSTEMD_RESOLV_CONF};
use crate::{Container, Dns, Engine, HostAddress, NetworkMode, Result};

pub(crate) const FILES: [&str; 3] = ["hostname", "hosts", "resolv.conf"];
const LOCALHOST: &str = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\nfe00::0\tip6-localnet\n\
    ff00::0\tip6-mcastprefix\nff02::1\tip6-allnodes\nff02::2\tip6-allrouters\n";

/// Writes the files into the container's directory. `peer` is the container whose network it shares.
pub(super) fn write(engine: &Engine, container: &Container, has_dns: bool, peer: Option<&Container>) -> Result<()> {
    let config = container.config();
    let address = container.status.address;
    let on_host = config.network == NetworkMode::Host;
    let mut hosts = if on_host { read_optional("/etc/hosts") } else { LOCALHOST.to_owned() };
    if !hosts.ends_with('\n') {
        hosts.push('\n');
    }
    let gateway = if on_host { Some(Ipv4Addr::LOCALHOST) } else { address.map(|address| address.gateway) };
    // Without root, the bridge ends in the user's network namespace.
    let gateway = gateway.map(|gateway| coracle_rootless::host_address().unwrap_or(gateway));
    let extra = config.extra_hosts.iter().filter_map(|(name, address)| match address {
        HostAddress::Ip(ip) => Some((name, *ip)),
        HostAddress::HostGateway => Some((name, IpAddr::V4(gateway?))),
    });
    let own_names = match config.domainname.as_str() {
        "" => config.hostname.clone(),
        domain => format!("{0}.{domain} {0}", config.hostname),
    };
    let own = container.status.attachments.iter().flat_map(|it| &it.addresses).map(|it| (&own_names, it.ip));
    hosts.extend(extra.chain(own).map(|(name, ip)| format!("{ip}\t{name}\n")));
    hosts += &engine.link_hosts(config)?;
    let mut of_host = read_optional("/etc/resolv.conf");
    if !on_host && of_host.contains("127.0.0.53") {
        of_host = Some(read_optional(SYSTEMD_RESOLV_CONF)).filter(|text| !text.is_empty()).unwrap_or(of_host);
    }
    let dns = if has_dns { with_own_server(&config.dns, &of_host) } else { config.dns.clone() };
    let contents = [format!("{}\n", config.hostname), hosts, resolv_conf(&of_host, &dns, on_host)];
    for (name, content) in FILES.iter().zip(contents) {
        let path = container.dir.join(name);
        let written = match peer {
            Some(peer) => std::fs::copy(peer.dir.join(name), &path).map(drop),
            None => std::fs::write(&path, content),
        };
        written.context(|| format!("write {}", path.display()))?;
        label(container, name, peer)?;
    }
    Ok(())
}

/// Gives a file the container's SELinux label. One that several containers mount gets the label that all may use, and keeps it.
fn label(container: &Container, name: &str, peer: Option<&Container>) -> Result<()> {
    let Some(labels) = &container.record.selinux else { return Ok(()) };
    let path = peer.unwrap_or(container).dir.join(name);
    let shared = labels.shared_file();
    let is_shared = peer.is_some() || files::label_of(&path).as_ref() == Some(&shared);
    Ok(files::set_label(&path, if is_shared { &shared } else { &labels.file })?)
}

/// With `ndots:0`, a container's name is looked up before any search domain is tried.
fn with_own_server(dns: &Dns, of_host: &str) -> Dns {
    let mut options = dns.options.clone();
    if options.is_empty() {
        let inherited = of_host.lines().filter_map(|line| line.strip_prefix("options")).flat_map(str::split_whitespace);
        options.extend(inherited.filter(|option| !option.starts_with("ndots:")).map(str::to_owned));
    }
    if !options.iter().any(|option| option.starts_with("ndots:")) {
        options.push("ndots:0".to_owned());
    }
    Dns { servers: vec![DNS_ADDRESS.into()], searches: dns.searches.clone(), options }
}

/// A host need not have these files.
fn read_optional(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// Applies `dns` to the host's file. Off the host's network, only IPv4 servers that are not on its loopback are reachable.
fn resolv_conf(of_host: &str, dns: &Dns, on_host: bool) -> String {
    let is_reachable = |server: &str| on_host || server.parse::<Ipv4Addr>().is_ok_and(|ip| !ip.is_loopback());
    let is_kept = |line: &&str| match line.split_whitespace().collect::<Vec<_>>().as_slice() {
        ["nameserver", server, ..] => dns.servers.is_empty() && is_reachable(server),
        ["search" | "domain", ..] => dns.searches.is_empty(),
        ["options", ..] => dns.options.is_empty(),
        _ => false,
    };
    let mut lines: Vec<String> = dns.servers.iter().map(|server| format!("nameserver {server}")).collect();
    lines.extend(of_host.lines().filter(is_kept).map(str::to_owned));
    // `--dns-search .` asks for no search domain.
    lines.extend((dns.searches.iter().any(|name| name != ".")).then(|| format!("search {}", dns.searches.join(" "))));
    lines.extend((!dns.options.is_empty()).then(|| format!("options {}", dns.options.join(" "))));
    lines.into_iter().map(|line| line + "\n").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_unreachable_servers_and_applies_overrides() {
        let of_host = "# comment\nnameserver 127.0.0.1\nnameserver 192.0.2.53\nsearch a.test\n";
        assert_eq!(resolv_conf(of_host, &Dns::default(), false), "nameserver 192.0.2.53\nsearch a.test\n");
        assert!(resolv_conf(of_host, &Dns::default(), true).contains("127.0.0.1"));
        let servers = vec![Ipv4Addr::new(192, 0, 2, 1).into()];
        let dns = Dns { servers, searches: vec![".".into()], options: vec!["ndots:2".into()] };
        assert_eq!(resolv_conf(of_host, &dns, false), "nameserver 192.0.2.1\noptions ndots:2\n");
    }
}
