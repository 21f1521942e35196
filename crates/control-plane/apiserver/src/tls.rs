//! TLS: serving certificates and optional client certificates.
//!
//! The handshake accepts any client certificate. It is verified afterwards, once per connection, so that an expired or
//! untrusted one gets a Status response instead of a handshake failure.
//!
//! Source: `RequestClientCert` of the secure serving options.

mod p521;

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, PoisonError, RwLock};

use coracle_tls::ClientVerifier;
use rustls::crypto::{CryptoProvider, SupportedKxGroup};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{CipherSuite, ServerConfig, SupportedCipherSuite, SupportedProtocolVersion};

use crate::InvalidFlag;
use crate::client_cas::{CaBundle, Session};
use crate::config::{Config, ServingCertificate, StartError};
use crate::http::authn::{Peer, certificate_user};

static ONLY_TLS13: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];

/// TLS settings beyond the cluster's own serving certificate. Source: `--tls-*`.
#[derive(Debug, Clone, Default)]
pub struct TlsOptions {
    /// Replaces the cluster's certificate, except for clients that use the in-cluster `kubernetes*` names.
    pub certificate: Option<ServingCertificate>,
    /// Served to clients that ask for one of their names.
    pub sni_certificates: Vec<NamedCertificate>,
    /// Addresses that pods connect to, which always get the cluster's own certificate.
    pub in_cluster_addresses: Vec<IpAddr>,
    /// The suites that clients may negotiate.
    pub cipher_suites: CipherSuites,
}

/// A serving certificate selected by SNI.
#[derive(Debug, Clone)]
pub struct NamedCertificate {
    /// What is served for `names`.
    pub certificate: ServingCertificate,
    /// Host names, `*.` wildcards for one label, and IP addresses. Empty last_used the names in the certificate.
    pub names: Vec<String>,
}

/// The allowed TLS versions and cipher suites.
#[derive(Debug, Clone, Default)]
pub struct CipherSuites {
    only_tls13: bool,
    /// Empty allows all secure suites.
    chosen: Vec<CipherSuite>,
    /// The key exchange groups. Empty allows the default ones.
    groups: Vec<&'static dyn SupportedKxGroup>,
}

/// Suites that Go accepts but that are insecure. They are ignored.
const INSECURE_SUITES: [&str; 15] = [
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
];

impl CipherSuites {
    /// Parses `--tls-min-version` and `--tls-cipher-suites`, dropping insecure suites.
    pub fn new(version_min: &str, names: &[String]) -> Result<Self, InvalidFlag> {
        let only_tls13 = match version_min {
            "" | "VersionTLS12" => false,
            "VersionTLS13" => true,
            "VersionTLS10" | "VersionTLS11" => {
                return Err(InvalidFlag(format!(
                    "--tls-min-version {version_min} is not safe: use VersionTLS12 or VersionTLS13"
                )));
            }
            other => return Err(InvalidFlag(format!("unknown tls version {other:?}"))),
        };
        let supported = rustls::crypto::aws_lc_rs::default_provider().cipher_suites;
        let mut chosen = Vec::new();
        for name in names {
            let find = |suite: &&SupportedCipherSuite| {
                let go_name = format!("{:?}", suite.suite()).replace("TLS13_", "TLS_");
                go_name == *name || go_name == format!("{name}_SHA256")
            };
            match supported.iter().find(find) {
                Some(suite) => chosen.push(suite.suite()),
                None if INSECURE_SUITES.contains(&name.as_str()) => {}
                None => return Err(InvalidFlag(format!("Cipher suite {name} not supported or doesn't exist"))),
            }
        }
        let is_tls13 = |suite: &CipherSuite| format!("{suite:?}").starts_with("TLS13_");
        if !names.is_empty() && !only_tls13 && chosen.iter().all(is_tls13) {
            return Err(InvalidFlag("--tls-cipher-suites includes no secure TLS 1.2 suite".to_owned()));
        }
        Ok(Self { only_tls13, chosen, groups: Vec::new() })
    }

    /// Allows only the key exchange groups with these IANA numbers. Source: `--tls-curve-preferences`.
    pub fn with_groups(mut self, numbers: &[u16]) -> Result<Self, InvalidFlag> {
        let supported = || rustls::crypto::aws_lc_rs::ALL_KX_GROUPS.iter().copied().chain([p521::GROUP]);
        for number in numbers {
            let Some(group) = supported().find(|group| u16::from(group.name()) == *number) else {
                let known: Vec<u16> = supported().map(|group| group.name().into()).collect();
                return Err(InvalidFlag(format!("--tls-curve-preferences: {number} is not one of {known:?}")));
            };
            self.groups.push(group);
        }
        Ok(self)
    }

    /// Returns the crypto provider. As in Go, TLS 1.3 suites are not configurable.
    fn provider(&self) -> Arc<CryptoProvider> {
        let mut provider = rustls::crypto::aws_lc_rs::default_provider();
        if !self.chosen.is_empty() {
            provider.cipher_suites.retain(|suite| suite.tls13().is_some() || self.chosen.contains(&suite.suite()));
        }
        if !self.groups.is_empty() {
            provider.kx_groups.clone_from(&self.groups);
        }
        Arc::new(provider)
    }

    /// Returns a provider that has no suite of an excluded TLS version, for a server that takes nothing else.
    #[must_use]
    pub fn exclusive_provider(&self) -> Arc<CryptoProvider> {
        let mut provider = self.provider();
        Arc::make_mut(&mut provider).cipher_suites.retain(|suite| suite.tls13().is_some() || !self.only_tls13);
        provider
    }

    fn versions(&self) -> &'static [&'static SupportedProtocolVersion] {
        if self.only_tls13 { ONLY_TLS13 } else { rustls::ALL_VERSIONS }
    }
}

/// Serving certificates by server name.
#[derive(Debug)]
struct Certificates {
    named: Vec<(Vec<String>, Slot)>,
    default: Slot,
    /// The certificate issued by the cluster CA. It is also `default` or one of `named`.
    cluster: Slot,
}

/// A certificate that can be replaced while the server runs.
#[derive(Debug, Clone)]
struct Slot(Arc<RwLock<Arc<CertifiedKey>>>);

impl Slot {
    fn new(key: Arc<CertifiedKey>) -> Self {
        Self(Arc::new(RwLock::new(key)))
    }

    fn get(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.0.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn set(&self, key: Arc<CertifiedKey>) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = key;
    }
}

/// Selects the certificate for one local address. Clients that send no SNI get `at_address`.
#[derive(Debug)]
struct CertificateResolver {
    certificates: Arc<Certificates>,
    at_address: Option<Slot>,
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let all = &self.certificates;
        let default = || all.default.get();
        match hello.server_name() {
            Some(name) => Some(all.for_name(name).unwrap_or_else(default)),
            None => Some(self.at_address.as_ref().map_or_else(default, Slot::get)),
        }
    }
}

impl Certificates {
    fn for_name(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        let wildcard = name.split_once('.').map(|(_, rest)| format!("*.{rest}")).unwrap_or_default();
        let find =
            |requested: &str| self.named.iter().find(|(names, _)| names.iter().any(|candidate| candidate == requested));
        find(name).or_else(|| find(&wildcard)).map(|(_, key)| key.get())
    }
}

pub(crate) fn certified_key(certificate: &ServingCertificate) -> Result<Arc<CertifiedKey>, StartError> {
    coracle_tls::identity(certificate.certificate_pem.as_bytes(), certificate.key_pem.as_bytes())
        .map_err(|error| certificate_error(&error))
}

/// Returns a certificate's DNS names and IP addresses.
fn names_of(certificate: &ServingCertificate) -> Vec<String> {
    let Ok(info) = coracle_pki::certificate_info(&certificate.certificate_pem) else { return Vec::new() };
    info.dns_names.into_iter().chain(info.ip_addresses.iter().map(ToString::to_string)).collect()
}

/// The server's TLS configuration and client certificate verification.
pub(crate) struct Tls {
    certificates: Arc<Certificates>,
    suites: CipherSuites,
    current: RwLock<Arc<Current>>,
}

/// What changes with the client CAs. The configurations name them to clients.
struct Current {
    clients: CaBundle,
    proxies: Arc<CaBundle>,
    config: Arc<ServerConfig>,
    /// Configurations for local addresses that have their own certificate.
    by_address: Vec<(IpAddr, Arc<ServerConfig>)>,
}

fn certificate_error(error: &dyn std::fmt::Display) -> StartError {
    StartError::Certificate(error.to_string())
}

impl Certificates {
    fn new(config: &Config) -> Result<Self, StartError> {
        let options = &config.options.tls;
        let cluster = Slot::new(certified_key(&config.serving)?);
        let mut named = Vec::new();
        for entry in &options.sni_certificates {
            let names = if entry.names.is_empty() { names_of(&entry.certificate) } else { entry.names.clone() };
            named.push((names, Slot::new(certified_key(&entry.certificate)?)));
        }
        let Some(default) = &options.certificate else { return Ok(Self { named, default: cluster.clone(), cluster }) };
        let mut in_cluster_names = names_of(&config.serving);
        in_cluster_names.retain(|name| name.starts_with("kubernetes"));
        in_cluster_names.extend(options.in_cluster_addresses.iter().map(ToString::to_string));
        named.push((in_cluster_names, cluster.clone()));
        Ok(Self { named, default: Slot::new(certified_key(default)?), cluster })
    }
}

impl Current {
    fn new(
        clients: CaBundle,
        proxies: Arc<CaBundle>,
        certificates: &Arc<Certificates>,
        suites: &CipherSuites,
    ) -> Result<Self, StartError> {
        let authorities: Vec<_> = clients.certificates().chain(proxies.certificates()).collect();
        let verifier = Arc::new(ClientVerifier::deferred(&authorities));
        let provider = suites.provider();
        let config = |at_address: Option<Slot>| {
            let resolver = CertificateResolver { certificates: Arc::clone(certificates), at_address };
            let mut tls = ServerConfig::builder_with_provider(Arc::clone(&provider))
                .with_protocol_versions(suites.versions())
                .map_err(|error| certificate_error(&error))?
                .with_client_cert_verifier(verifier.clone())
                .with_cert_resolver(Arc::new(resolver));
            tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
            Ok::<_, StartError>(Arc::new(tls))
        };
        let mut by_address = Vec::new();
        for (names, key) in &certificates.named {
            for address in names.iter().filter_map(|name| name.parse::<IpAddr>().ok()) {
                by_address.push((address, config(Some(key.clone()))?));
            }
        }
        Ok(Self { clients, proxies, config: config(None)?, by_address })
    }
}

impl Tls {
    pub(crate) fn new(config: &Config) -> Result<Self, StartError> {
        let read = |pem: &str| CaBundle::new(pem, &CaBundle::default());
        let clients = read(&config.client_ca_pem)?;
        let proxies = config.access.request_header.as_ref().map(|proxy| read(&proxy.client_ca_pem));
        let proxies = proxies.transpose()?.unwrap_or_default();
        let certificates = Arc::new(Certificates::new(config)?);
        let suites = config.options.tls.cipher_suites.clone();
        let current = RwLock::new(Arc::new(Current::new(clients, Arc::new(proxies), &certificates, &suites)?));
        Ok(Self { certificates, suites, current })
    }

    fn current(&self) -> Arc<Current> {
        Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Replaces the default serving certificate.
    pub(crate) fn replace(&self, certificate: &ServingCertificate) -> Result<(), StartError> {
        self.certificates.default.set(certified_key(certificate)?);
        Ok(())
    }

    /// Replaces the certificate issued by the cluster CA.
    pub(crate) fn replace_cluster_certificate(&self, certificate: &ServingCertificate) -> Result<(), StartError> {
        self.certificates.cluster.set(certified_key(certificate)?);
        Ok(())
    }

    /// Replaces the client CAs. Open connections that a removed one authenticated lose their user.
    pub(crate) fn replace_client_cas(&self, pem: &str) -> Result<(), StartError> {
        let mut current = self.current.write().unwrap_or_else(PoisonError::into_inner);
        let next = Current::new(
            CaBundle::new(pem, &current.clients)?,
            Arc::clone(&current.proxies),
            &self.certificates,
            &self.suites,
        )?;
        current.clients.retire_for(&next.clients);
        *current = Arc::new(next);
        Ok(())
    }

    /// Replaces the client CAs and those of authenticating proxies at once, so that no CA has both roles in between.
    pub(crate) fn replace_all_cas(&self, clients: &str, proxies: Option<&str>) -> Result<(), StartError> {
        let mut current = self.current.write().unwrap_or_else(PoisonError::into_inner);
        let clients = CaBundle::new(clients, &current.clients)?;
        let proxies = proxies.map(|pem| CaBundle::new(pem, &current.proxies)).transpose()?.unwrap_or_default();
        let next = Current::new(clients, Arc::new(proxies), &self.certificates, &self.suites)?;

        current.clients.retire_for(&next.clients);
        current.proxies.retire_for(&next.proxies);
        *current = Arc::new(next);
        Ok(())
    }

    /// Replaces one of [`TlsOptions::sni_certificates`]. It is served for the same names.
    pub(crate) fn replace_named(&self, index: usize, certificate: &ServingCertificate) -> Result<(), StartError> {
        let Certificates { named, cluster, .. } = &*self.certificates;
        let mut slots = named.iter().map(|(_, slot)| slot).filter(|slot| !Arc::ptr_eq(&slot.0, &cluster.0));
        let slot =
            slots.nth(index).ok_or_else(|| StartError::Certificate(format!("there is no SNI certificate {index}")))?;
        slot.set(certified_key(certificate)?);
        Ok(())
    }

    /// See [`CaBundle::dependents`].
    pub(crate) fn dependents(&self, pem: &str) -> Vec<(String, IpAddr)> {
        self.current().clients.dependents(pem, std::time::Instant::now())
    }

    /// Returns the configuration for a connection to `local`.
    pub(crate) fn acceptor(&self, local: Option<SocketAddr>) -> Arc<ServerConfig> {
        let current = self.current();
        let matching = current.by_address.iter().find(|(address, _)| local.is_some_and(|local| local.ip() == *address));
        Arc::clone(matching.map_or(&current.config, |(_, config)| config))
    }

    /// Verifies the certificate chain of the client at `address`, leaf first. Returns the identities that it proves, and
    /// the sessions to keep while the connection is open.
    pub(crate) fn peer(&self, chain: &[CertificateDer<'_>], address: IpAddr) -> (Peer, Vec<Session>) {
        let Some((leaf, intermediates)) = chain.split_first() else { return (Peer::default(), Vec::new()) };
        let now = UnixTime::now();
        let current = self.current();
        let (issuer, client) = current.clients.issuer(leaf, intermediates, now).unzip();
        let (proxy_issuer, proxy) = current.proxies.issuer(leaf, intermediates, now).unzip();
        let name = || coracle_pki::CertificateInfo::from_der(leaf).ok().map(|info| Arc::from(info.common_name));
        let user = client.map(|_| certificate_user(leaf)).transpose();
        if let Err(error) = &user {
            tracing::debug!(%error, "rejected a client certificate");
        }
        let peer = Peer {
            proxy: proxy.and_then(|_| name()),
            is_untrusted: client.is_none() || user.is_err(),
            user: user.ok().flatten().flatten().map(Arc::new),
            expires: client.into_iter().chain(proxy).min(),
        };
        let session =
            issuer.zip(peer.user.as_ref()).map(|(issuer, user)| issuer.begin_session(&user.username, address));
        let as_proxy = proxy_issuer.zip(peer.proxy.as_ref()).map(|(issuer, name)| issuer.begin_session(name, address));
        (peer, session.into_iter().chain(as_proxy).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_cipher_suites_by_go_name() {
        let new = |version: &str, names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            CipherSuites::new(version, &names).map_err(|error| error.0)
        };
        let chosen =
            new("", &["TLS_RSA_WITH_AES_128_GCM_SHA256", "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305"]).expect("valid");
        let tls12: Vec<String> = chosen
            .provider()
            .cipher_suites
            .iter()
            .filter(|suite| suite.tls13().is_none())
            .map(|suite| format!("{:?}", suite.suite()))
            .collect();
        assert_eq!(tls12, ["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256"]);
        assert_eq!(new("VersionTLS13", &[]).expect("valid").versions().len(), 1);
        let error_of = |version, names: &[&str]| new(version, names).expect_err("rejected");
        assert!(error_of("VersionTLS11", &[]).contains("is not safe"));
        assert_eq!(error_of("", &["TLS_NULL"]), "Cipher suite TLS_NULL not supported or doesn't exist");
        assert!(error_of("", &["TLS_RSA_WITH_AES_128_CBC_SHA"]).contains("no secure TLS 1.2 suite"));
    }
}
