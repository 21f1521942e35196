//! Stub domains, upstream servers and hosts entries, from the ConfigMap `kube-dns`.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};

use coracle_well_known::ports;
use hickory_proto::rr::rdata::{A, AAAA, PTR};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use serde::{Deserialize, Serialize};

use crate::cache::Question;

/// Maximum number of servers in one list.
const SERVERS_MAX: usize = 8;
const HOSTS_TTL_SECONDS: u32 = 5;

/// The valid entries of the ConfigMap, as the feed sends them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entries {
    stub_domains: BTreeMap<String, Vec<SocketAddr>>,
    upstreams: Vec<SocketAddr>,
    hosts: Vec<(IpAddr, String)>,
}

impl Entries {
    /// Also returns what is wrong with the entries that are left out.
    pub(crate) fn parse(data: &BTreeMap<String, String>) -> (Entries, Vec<String>) {
        let mut entries = Entries::default();
        let mut errors = Vec::new();
        for (key, text) in data.iter().filter(|(_, text)| !text.trim().is_empty()) {
            let results = match key.as_str() {
                "stubDomains" => entries.add_stub_domains(text),
                "upstreamNameservers" => vec![entries.set_upstreams(text)],
                "hosts" => text.lines().map(|line| entries.add_hosts(line)).collect(),
                _ => vec![Err("unknown key; use stubDomains, upstreamNameservers or hosts".to_owned())],
            };
            errors.extend(results.into_iter().filter_map(Result::err).map(|error| format!("{key}: {error}")));
        }
        (entries, errors)
    }

    /// Returns a problem for each server that is one of the addresses of cluster DNS.
    pub(crate) fn loops(&self, own: &[IpAddr]) -> Vec<String> {
        let stubs = self.stub_domains.values().flatten().map(|server| ("stubDomains", server));
        let servers = stubs.chain(self.upstreams.iter().map(|server| ("upstreamNameservers", server)));
        let looping = servers.filter(|(_, server)| server.port() == ports::DNS && own.contains(&server.ip()));
        looping.map(|(key, server)| format!("{key}: {} is cluster DNS itself", server.ip())).collect()
    }

    fn add_stub_domains(&mut self, text: &str) -> Vec<Result<(), String>> {
        let Ok(domains) = coracle_json::from_slice::<BTreeMap<String, Vec<String>>>(text.as_bytes()) else {
            return vec![Err(r#"must be JSON such as {"corp.example": ["192.0.2.53"]}"#.to_owned())];
        };
        let add = |(domain, addresses): (String, Vec<String>)| {
            parse_name(&domain)?;
            self.stub_domains.insert(domain, parse_servers(&addresses)?);
            Ok(())
        };
        domains.into_iter().map(add).collect()
    }

    fn set_upstreams(&mut self, text: &str) -> Result<(), String> {
        let addresses = coracle_json::from_slice::<Vec<String>>(text.as_bytes());
        let addresses = addresses.map_err(|_| r#"must be JSON such as ["192.0.2.53"]"#)?;
        if !addresses.is_empty() {
            self.upstreams = parse_servers(&addresses)?;
        }
        Ok(())
    }

    fn add_hosts(&mut self, line: &str) -> Result<(), String> {
        let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
        let Some(first) = words.next() else { return Ok(()) };
        let address = first.parse().map_err(|_| format!("{first:?} is not an IP address"))?;
        words.clone().next().ok_or_else(|| format!("{address} has no name"))?;
        words.clone().try_for_each(|name| parse_name(name).map(drop))?;
        self.hosts.extend(words.map(|name| (address, name.to_owned())));
        Ok(())
    }
}

fn parse_name(text: &str) -> Result<Name, String> {
    let name = Name::from_ascii(format!("{}.", text.trim_end_matches('.'))).ok();
    let name = name.filter(|name| !name.is_root() && !name.is_wildcard());
    name.map(|name| name.to_lowercase()).ok_or_else(|| format!("{text:?} is not a domain name"))
}

fn parse_servers(addresses: &[String]) -> Result<Vec<SocketAddr>, String> {
    if !(1..=SERVERS_MAX).contains(&addresses.len()) {
        return Err(format!("a list must have 1 to {SERVERS_MAX} servers"));
    }
    let parse = |text: &String| {
        let server = text.parse().or_else(|_| text.parse().map(|address| SocketAddr::new(address, ports::DNS)));
        server.map_err(|_| format!("{text:?} is not IP or IP:PORT"))
    };
    addresses.iter().map(parse).collect()
}

/// The entries, indexed by name.
#[derive(Debug, Default)]
pub(crate) struct Overrides {
    stub_domains: HashMap<Name, Vec<SocketAddr>>,
    upstreams: Vec<SocketAddr>,
    records: HashMap<Name, Vec<RData>>,
}

impl Overrides {
    pub(crate) fn new(entries: Entries) -> Overrides {
        let mut records: HashMap<Name, Vec<RData>> = HashMap::new();
        for (address, name) in entries.hosts {
            let Ok(name) = parse_name(&name) else { continue };
            // The first name of an address is its canonical one.
            records.entry(Name::from(address)).or_insert_with(|| vec![RData::PTR(PTR(name.clone()))]);
            records.entry(name).or_default().push(match address {
                IpAddr::V4(v4) => RData::A(A(v4)),
                IpAddr::V6(v6) => RData::AAAA(AAAA(v6)),
            });
        }
        let stubs = entries.stub_domains.into_iter();
        let stub_domains = stubs.filter_map(|(domain, servers)| Some((parse_name(&domain).ok()?, servers))).collect();
        Overrides { stub_domains, upstreams: entries.upstreams, records }
    }

    /// The answers from the hosts entries. Other types of a listed name, such as MX, are left to the upstream servers.
    pub(crate) fn answer(&self, question: &Question) -> Option<Vec<Record>> {
        if self.records.is_empty() || !matches!(question.kind, RecordType::A | RecordType::AAAA | RecordType::PTR) {
            return None;
        }
        let of_type = self.records.get(&question.name)?.iter().filter(|data| data.record_type() == question.kind);
        let answers = of_type.map(|data| Record::from_rdata(question.name.clone(), HOSTS_TTL_SECONDS, data.clone()));
        Some(answers.collect())
    }

    /// The servers of each matching stub domain from the longest, and then the configured upstream servers.
    pub(crate) fn servers<'a>(&'a self, name: &'a Name) -> impl Iterator<Item = &'a [SocketAddr]> {
        let suffixes = (1..=name.iter().count()).rev().map(|labels| name.trim_to(labels));
        let stubs = suffixes.filter_map(|suffix| self.stub_domains.get(&suffix));
        stubs.chain([&self.upstreams]).map(Vec::as_slice).filter(|servers| !servers.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_entries_are_reported_and_the_others_kept() {
        let data = [
            ("hosts", "# none\n192.0.2.1 a.example # first\nb.example\n192.0.2.2"),
            ("stubDomains", r#"{"a.example": ["192.0.2.1", "[::1]:5353"], "b.example": ["dns.example"], "c": []}"#),
            ("upstreamNameservers", "192.0.2.53"),
            ("Corefile", "."),
        ];
        let (entries, errors) = Entries::parse(&data.map(|(key, text)| (key.to_owned(), text.to_owned())).into());
        let expected = [
            "Corefile: unknown key; use stubDomains, upstreamNameservers or hosts",
            r#"hosts: "b.example" is not an IP address"#,
            "hosts: 192.0.2.2 has no name",
            r#"stubDomains: "dns.example" is not IP or IP:PORT"#,
            "stubDomains: a list must have 1 to 8 servers",
            r#"upstreamNameservers: must be JSON such as ["192.0.2.53"]"#,
        ];
        assert_eq!(errors, expected);
        let own = ["192.0.2.1", "::1"].map(|ip| ip.parse().expect("an address"));
        assert_eq!(entries.loops(&own), ["stubDomains: 192.0.2.1 is cluster DNS itself"]);
        let overrides = Overrides::new(entries);
        let servers = |name| overrides.servers(&parse_name(name).expect("a name")).next().map(<[_]>::len);
        assert_eq!(
            ["x.A.example", "a.example", "xa.example", "b.example"].map(servers),
            [Some(2), Some(2), None, None]
        );
        let answers = |name: &str, kind| {
            let name = parse_name(name).expect("a name");
            let question = Question { name, kind, dnssec_ok: false, checking_disabled: false, authentic_data: false };
            Some(overrides.answer(&question)?.iter().map(|record| record.data.to_string()).collect::<String>())
        };
        assert_eq!(answers("1.2.0.192.in-addr.arpa", RecordType::PTR).as_deref(), Some("a.example."));
        assert_eq!(answers("a.example", RecordType::AAAA).as_deref(), Some(""));
        assert_eq!(answers("a.example", RecordType::MX), None);
    }
}
