//! TLS: serving certificates and optional client certificates.
//!
//! The handshake accepts any client certificate. It is verified afterwards, once per connection, so that an expired or
//! untrusted one gets a Status response instead of a handshake failure.
//!
//! Source: `RequestClientCert` of the secure serving options.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, PoisonError, RwLock};

use coracle_tls::ClientVerifier;
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::client_cas::{CaBundle, Session};
use crate::authn::{Peer, certificate_user};
use crate::config::tls::{CipherSuites, certificate_error, certified_key};
use crate::config::{Config, ServingCertificate, StartError};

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
        let provider = suites.exclusive_provider();
        let served = Vec::from_iter(certificates.named.iter().map(|(_, slot)| slot).chain([&certificates.default]));
        if let Some(obstacle) = served.into_iter().find_map(|slot| coracle_tls::tls12_obstacle(&provider, &slot.get()))
        {
            tracing::warn!("--tls-cipher-suites: {obstacle}");
        }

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
