//! A stub DNS resolver that does not use the C library: a static binary has no working `getaddrinfo`.
//!
//! [`lookup`] resolves a host name, reading `/etc/hosts` and `/etc/resolv.conf` on every call, as both change.
//! [`ResolvConf`] and [`Resolver`] are its parts, which cluster DNS and the kubelet share.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod conf;
#[doc(hidden)]
pub mod internals;
mod message;
mod resolver;
#[cfg(test)]
mod tests;
mod transport;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;

pub use conf::{Nameserver, ResolvConf};
pub use message::{Query, Response};
pub use resolver::{QueryError, Resolver};

/// How long IPv4 addresses wait for the AAAA response, which some servers never send.
const AAAA_WAIT_MAX: Duration = Duration::from_secs(1);

static RESOLVER: LazyLock<Resolver> = LazyLock::new(Resolver::default);

/// Why a name has no address, in Go's wording: `lookup nope.example: no such host`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("lookup {name}: {reason}")]
pub struct LookupError {
    name: String,
    reason: String,
}

/// Returns the addresses of a host, IPv4 first. An IP address resolves to itself.
#[coracle_tasks::boxed]
pub async fn lookup(host: &str) -> Result<Vec<IpAddr>, LookupError> {
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    if let Ok(address) = bare.parse() {
        return Ok(vec![address]);
    }
    // As for the C library, a file that cannot be read is an empty one.
    let hosts = std::fs::read("/etc/hosts").unwrap_or_default();
    let listed = hosts_entries(&String::from_utf8_lossy(&hosts), host);
    if !listed.is_empty() {
        return Ok(listed);
    }
    if host == "localhost" || host.ends_with(".localhost") {
        return Ok(vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]);
    }
    let conf = ResolvConf::read(Path::new("/etc/resolv.conf")).unwrap_or_default();
    search(&RESOLVER, &conf, host).await
}

/// Like [`lookup`], but asks only the servers of `conf`.
pub async fn lookup_at(conf: &ResolvConf, host: &str) -> Result<Vec<IpAddr>, LookupError> {
    search(&RESOLVER, conf, host).await
}

fn hosts_entries(hosts: &str, name: &str) -> Vec<IpAddr> {
    let name = name.trim_end_matches('.');
    let lines = hosts.lines().map(|line| line.split('#').next().unwrap_or_default());
    let entries = lines.filter_map(|line| {
        let mut fields = line.split_whitespace();
        let address = fields.next()?.parse().ok()?;
        fields.any(|field| field.trim_end_matches('.').eq_ignore_ascii_case(name)).then_some(address)
    });
    entries.collect()
}

async fn search(resolver: &Resolver, conf: &ResolvConf, host: &str) -> Result<Vec<IpAddr>, LookupError> {
    let mut reason = "no such host".to_owned();
    for name in candidates(host, conf) {
        match both_families(resolver, conf, &name).await {
            Ok(addresses) if addresses.is_empty() => {}
            Ok(addresses) => return Ok(addresses),
            Err(error) => reason = error,
        }
    }
    Err(LookupError { name: host.to_owned(), reason })
}

/// The names to try for a host, in order.
fn candidates(host: &str, conf: &ResolvConf) -> Vec<String> {
    if let Some(absolute) = host.strip_suffix('.') {
        return vec![absolute.to_owned()];
    }
    let mut names = conf.searches.iter().map(|search| format!("{host}.{search}")).collect::<Vec<_>>();
    let at = if host.matches('.').count() >= conf.ndots() { 0 } else { names.len() };
    names.insert(at, host.to_owned());
    names
}

async fn both_families(resolver: &Resolver, conf: &ResolvConf, name: &str) -> Result<Vec<IpAddr>, String> {
    let mut v4 = std::pin::pin!(addresses(resolver, conf, name, RecordType::A));
    let mut v6 = std::pin::pin!(addresses(resolver, conf, name, RecordType::AAAA));
    let results = tokio::select! {
        v4 = &mut v4 => match v4 {
            Ok(found) if !found.is_empty() => {
                (Ok(found), tokio::time::timeout(AAAA_WAIT_MAX, v6).await.unwrap_or(Ok(Vec::new())))
            }
            v4 => (v4, v6.await),
        },
        v6 = &mut v6 => (v4.await, v6),
    };
    match results {
        (Ok(v4), Ok(v6)) => Ok([v4, v6].concat()),
        (Ok(found), Err(_)) => Ok(found),
        (Err(_), Ok(found)) if !found.is_empty() => Ok(found),
        (Err(error), _) => Err(error),
    }
}

async fn addresses(
    resolver: &Resolver,
    conf: &ResolvConf,
    name: &str,
    record_type: RecordType,
) -> Result<Vec<IpAddr>, String> {
    let Some(query) = Query::new(name.split('.').map(str::as_bytes), record_type) else { return Ok(Vec::new()) };
    let response = resolver.query(conf, &query).await.map_err(|error| error.to_string())?;
    match response.code() {
        ResponseCode::NoError => response.addresses().ok_or_else(|| "server misbehaving".to_owned()),
        ResponseCode::NXDomain => Ok(Vec::new()),
        code => Err(format!("server misbehaving (code {})", u16::from(code))),
    }
}
