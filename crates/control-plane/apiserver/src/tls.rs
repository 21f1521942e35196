//! TLS: serving certificates and optional client certificates.
//!
//! The handshake accepts any client certificate. It is verified afterwards, once per connection, so that an expired or
//! untrusted one gets a Status response instead of a handshake failure.
//!
//! Source: `RequestClientCert` of the secure serving options.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, PoisonError, RwLock};

use jiff::Timestamp;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, CipherSuite, DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig,
    SignatureScheme, SupportedCipherSuite, SupportedProtocolVersion,
};

use crate::InvalidFlag;
use crate::config::{Config, ServingCertificate, StartError};
use crate::http::authn::{Peer, certificate_user};
use crate::lenient_x509::{self, Usage};

static ONLY_TLS13: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];

/// The CAs trusted to sign client certificates.
struct CaBundle {
    all: Vec<Ca>,
    hints: Vec<DistinguishedName>,
    algorithms: WebPkiSupportedAlgorithms,
}

/// One trusted CA. An expired CA is not trusted, because its key may no longer be protected.
struct Ca {
    certificate: CertificateDer<'static>,
    verifier: Arc<dyn ClientCertVerifier>,
    expires: Timestamp,
}

/// Returns a certificate's expiry. One that fails to parse here is left to rustls to judge.
fn expiry_of(certificate: &CertificateDer<'_>) -> Timestamp {
    coracle_pki::CertificateInfo::from_der(certificate).map_or(Timestamp::MAX, |info| info.not_after)
}

impl CaBundle {
    fn new(pem: &str, provider: &Arc<CryptoProvider>) -> Result<Self, StartError> {
        let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
        let certificates = certificates.map_err(|error| certificate_error(&error))?;
        let hints = verifier(&certificates, provider)?.root_hint_subjects().to_vec();
        let authority = |certificate: CertificateDer<'static>| {
            Ok::<_, StartError>(Ca {
                verifier: verifier(std::slice::from_ref(&certificate), provider)?,
                expires: expiry_of(&certificate),
                certificate,
            })
        };
        Ok(Self {
            all: certificates.into_iter().map(authority).collect::<Result<_, _>>()?,
            hints,
            algorithms: provider.signature_verification_algorithms,
        })
    }

    /// Returns when trust in `leaf` expires, or `None` if no CA has signed it.
    fn trusted_until(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Option<Timestamp> {
        let timestamp = crate::time::now();
        let valid = self.all.iter().filter(|ca| ca.expires >= timestamp);
        let issuers = valid.filter(|ca| {
            let root = std::slice::from_ref(&ca.certificate);
            ca.verifier.verify_client_cert(leaf, intermediates, now).is_ok()
                || lenient_x509::is_trusted(leaf, Usage::Client, root, now, &self.algorithms)
        });
        let until = issuers.map(|ca| ca.expires).max()?;
        // Already expired certificates were not part of the verified chain.
        let chain = std::iter::once(leaf).chain(intermediates).map(expiry_of).filter(|at| *at >= timestamp);
        Some(chain.fold(until, Timestamp::min))
    }
}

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
        Ok(Self { only_tls13, chosen })
    }

    /// Returns the crypto provider. As in Go, TLS 1.3 suites are not configurable.
    fn provider(&self) -> Arc<CryptoProvider> {
        let mut provider = rustls::crypto::aws_lc_rs::default_provider();
        if !self.chosen.is_empty() {
            provider.cipher_suites.retain(|suite| suite.tls13().is_some() || self.chosen.contains(&suite.suite()));
        }
        Arc::new(provider)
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

pub(crate) fn certified_key(
    certificate: &ServingCertificate,
    provider: &CryptoProvider,
) -> Result<Arc<CertifiedKey>, StartError> {
    let chain = CertificateDer::pem_slice_iter(certificate.certificate_pem.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| certificate_error(&error))?;
    let key =
        PrivateKeyDer::from_pem_slice(certificate.key_pem.as_bytes()).map_err(|error| certificate_error(&error))?;
    CertifiedKey::from_der(chain, key, provider).map(Arc::new).map_err(|error| certificate_error(&error))
}

/// Returns a certificate's DNS names and IP addresses.
fn names_of(certificate: &ServingCertificate) -> Vec<String> {
    let leaf = CertificateDer::from_pem_slice(certificate.certificate_pem.as_bytes()).ok();
    let Some(info) = leaf.and_then(|leaf| coracle_pki::CertificateInfo::from_der(&leaf).ok()) else {
        return Vec::new();
    };
    info.dns_names.into_iter().chain(info.ip_addresses.iter().map(ToString::to_string)).collect()
}

/// The server's TLS configuration and client certificate verification.
pub(crate) struct Tls {
    config: Arc<ServerConfig>,
    /// Configurations for local addresses that have their own certificate.
    by_address: Vec<(IpAddr, Arc<ServerConfig>)>,
    certificates: Arc<Certificates>,
    provider: Arc<CryptoProvider>,
    clients: CaBundle,
    proxies: Option<CaBundle>,
}

fn certificate_error(error: &dyn std::fmt::Display) -> StartError {
    StartError::Certificate(error.to_string())
}

fn verifier(
    authorities: &[CertificateDer<'static>],
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, StartError> {
    let mut roots = RootCertStore::empty();
    for certificate in authorities {
        roots.add(certificate.clone()).map_err(|error| certificate_error(&error))?;
    }
    WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider))
        .build()
        .map_err(|error| certificate_error(&error))
}

impl Certificates {
    fn new(config: &Config, provider: &CryptoProvider) -> Result<Self, StartError> {
        let options = &config.options.tls;
        let cluster = Slot::new(certified_key(&config.serving, provider)?);
        let mut named = Vec::new();
        for entry in &options.sni_certificates {
            let names = if entry.names.is_empty() { names_of(&entry.certificate) } else { entry.names.clone() };
            named.push((names, Slot::new(certified_key(&entry.certificate, provider)?)));
        }
        let Some(default) = &options.certificate else { return Ok(Self { named, default: cluster.clone(), cluster }) };
        let mut in_cluster_names = names_of(&config.serving);
        in_cluster_names.retain(|name| name.starts_with("kubernetes"));
        in_cluster_names.extend(options.in_cluster_addresses.iter().map(ToString::to_string));
        named.push((in_cluster_names, cluster.clone()));
        Ok(Self { named, default: Slot::new(certified_key(default, provider)?), cluster })
    }
}

impl Tls {
    pub(crate) fn new(config: &Config) -> Result<Self, StartError> {
        let provider = config.options.tls.cipher_suites.provider();
        let clients = CaBundle::new(&config.client_ca_pem, &provider)?;
        let proxies = config.access.request_header.as_ref();
        let proxies = proxies.map(|proxy| CaBundle::new(&proxy.client_ca_pem, &provider)).transpose()?;
        let mut hints = clients.hints.clone();
        hints.extend(proxies.iter().flat_map(|proxies| &proxies.hints).cloned());
        let certificates = Arc::new(Certificates::new(config, &provider)?);
        let verifier = Arc::new(AnyCertificate { provider: Arc::clone(&provider), hints });
        let config = |at_address: Option<Slot>| {
            let mut tls = ServerConfig::builder_with_provider(Arc::clone(&provider))
                .with_protocol_versions(config.options.tls.cipher_suites.versions())
                .map_err(|error| certificate_error(&error))?
                .with_client_cert_verifier(Arc::clone(&verifier) as Arc<dyn ClientCertVerifier>)
                .with_cert_resolver(Arc::new(CertificateResolver {
                    certificates: Arc::clone(&certificates),
                    at_address,
                }));
            tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
            Ok::<_, StartError>(Arc::new(tls))
        };
        let mut by_address = Vec::new();
        for (names, key) in &certificates.named {
            for address in names.iter().filter_map(|name| name.parse::<IpAddr>().ok()) {
                by_address.push((address, config(Some(key.clone()))?));
            }
        }
        Ok(Self {
            config: config(None)?,
            by_address,
            certificates: Arc::clone(&certificates),
            provider: Arc::clone(&provider),
            clients,
            proxies,
        })
    }

    /// Replaces the default serving certificate.
    pub(crate) fn replace(&self, certificate: &ServingCertificate) -> Result<(), StartError> {
        let key = certified_key(certificate, &self.provider)?;
        self.certificates.default.set(key);
        Ok(())
    }

    /// Replaces the certificate issued by the cluster CA.
    pub(crate) fn replace_cluster_certificate(&self, certificate: &ServingCertificate) -> Result<(), StartError> {
        self.certificates.cluster.set(certified_key(certificate, &self.provider)?);
        Ok(())
    }

    /// Returns the configuration for a connection to `local`.
    pub(crate) fn acceptor(&self, local: Option<SocketAddr>) -> Arc<ServerConfig> {
        let matching = self.by_address.iter().find(|(address, _)| local.is_some_and(|local| local.ip() == *address));
        Arc::clone(matching.map_or(&self.config, |(_, config)| config))
    }

    /// Verifies a client's certificate chain, leaf first, and returns the identities that it proves.
    pub(crate) fn peer(&self, chain: &[CertificateDer<'_>]) -> Peer {
        let Some((leaf, intermediates)) = chain.split_first() else { return Peer::default() };
        let now = UnixTime::now();
        let client = self.clients.trusted_until(leaf, intermediates, now);
        let proxy = self.proxies.as_ref().and_then(|proxies| proxies.trusted_until(leaf, intermediates, now));
        let name = || coracle_pki::CertificateInfo::from_der(leaf).ok().map(|info| Arc::from(info.common_name));
        let user = client.map(|_| certificate_user(leaf)).transpose();
        if let Err(error) = &user {
            tracing::debug!(%error, "rejected a client certificate");
        }
        Peer {
            proxy: proxy.and_then(|_| name()),
            is_untrusted: client.is_none() || user.is_err(),
            user: user.ok().flatten().flatten().map(Arc::new),
            expires: client.into_iter().chain(proxy).min(),
        }
    }
}

/// Accepts any certificate whose private key the client holds. The rustls verifier would also check extensions and
/// more.
#[derive(Debug)]
struct AnyCertificate {
    provider: Arc<CryptoProvider>,
    /// CA names, which clients use to choose a certificate.
    hints: Vec<DistinguishedName>,
}

impl ClientCertVerifier for AnyCertificate {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        _leaf: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let schemes = self.provider.signature_verification_algorithms.mapping;
        // The scheme does not determine the curve.
        let possible = schemes.iter().find(|(scheme, _)| *scheme == signed.scheme).map(|(_, all)| *all);
        if lenient_x509::verify_handshake_signature(leaf, possible.unwrap_or_default(), message, signed.signature()) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let key = lenient_x509::public_key(leaf).ok_or(CertificateError::BadEncoding)?;
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trust_ends_at_the_earliest_expiry() {
        let (now, provider) = (crate::time::now(), CipherSuites::default().provider());
        let seconds = |of_authority: i64, of_leaf: i64| {
            let valid_for = jiff::SignedDuration::from_secs(of_authority);
            let (authority, ca) = coracle_pki::Authority::create("clients", now, valid_for).expect("authority");
            let leaf = coracle_pki::LeafParams {
                common_name: "jane",
                organizations: &[],
                alt_names: &[],
                client: true,
                server: false,
                valid_for: jiff::SignedDuration::from_secs(of_leaf),
            };
            let issued = authority.issue(&leaf, now).expect("certificate");
            let leaf = CertificateDer::from_pem_slice(issued.cert_pem.as_bytes()).expect("PEM");
            let authorities = CaBundle::new(&ca.cert_pem, &provider).expect("authorities");
            let until = authorities.trusted_until(&leaf, &[], UnixTime::now()).expect("trust");
            until.as_second() - now.as_second()
        };
        assert_eq!((seconds(5000, 7000), seconds(7000, 5000)), (5000, 5000));
    }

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
