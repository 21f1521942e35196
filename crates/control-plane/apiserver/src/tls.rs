//! TLS: the server's certificate, and certificates of clients where they show one.
//!
//! Any certificate may be shown; what it is good for is found out once per connection, so that one that is over or unknown
//! is answered by a Status and not by a broken connection. Source: `RequestClientCert` of the secure serving options.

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

use crate::config::{Config, ServingCertificate, StartError};
use crate::http::authn::{Peer, user_of_certificate};
use crate::plain_certificates::{self, Usage};

static ONLY_TLS13: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];

/// Who is trusted to sign certificates of clients.
struct Authorities {
    all: Vec<Authority>,
    hints: Vec<DistinguishedName>,
    algorithms: WebPkiSupportedAlgorithms,
}

/// One of them. Once its own certificate is over it vouches for nobody: its key may be anybody's then.
struct Authority {
    certificate: CertificateDer<'static>,
    verifier: Arc<dyn ClientCertVerifier>,
    expires: Timestamp,
}

/// When a certificate is over. One that cannot be read is judged by the TLS library alone.
fn end_of(certificate: &CertificateDer<'_>) -> Timestamp {
    coracle_pki::CertificateInfo::from_der(certificate).map_or(Timestamp::MAX, |info| info.not_after)
}

impl Authorities {
    fn new(pem: &str, provider: &Arc<CryptoProvider>) -> Result<Self, StartError> {
        let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
        let certificates = certificates.map_err(|error| failed(&error))?;
        let hints = verifier(&certificates, provider)?.root_hint_subjects().to_vec();
        let authority = |certificate: CertificateDer<'static>| {
            Ok::<_, StartError>(Authority {
                verifier: verifier(std::slice::from_ref(&certificate), provider)?,
                expires: end_of(&certificate),
                certificate,
            })
        };
        Ok(Self {
            all: certificates.into_iter().map(authority).collect::<Result<_, _>>()?,
            hints,
            algorithms: provider.signature_verification_algorithms,
        })
    }

    /// Until when one of them vouches for `leaf`; `None` if none does.
    fn vouch_for(&self, leaf: &CertificateDer<'_>, between: &[CertificateDer<'_>], now: UnixTime) -> Option<Timestamp> {
        let today = crate::time::now();
        let valid = self.all.iter().filter(|own| own.expires >= today);
        let vouching = valid.filter(|own| {
            let root = std::slice::from_ref(&own.certificate);
            own.verifier.verify_client_cert(leaf, between, now).is_ok()
                || plain_certificates::is_signed(leaf, Usage::Client, root, now, &self.algorithms)
        });
        let until = vouching.map(|own| own.expires).max()?;
        // Those that were over already had no part in it.
        let chain = std::iter::once(leaf).chain(between).map(end_of).filter(|at| *at >= today);
        Some(chain.fold(until, Timestamp::min))
    }
}

/// How connections are secured, beyond the cluster's own certificate. Source: `--tls-*`.
#[derive(Debug, Clone, Default)]
pub struct TlsOptions {
    /// Shown instead of the cluster's own certificate, but not to who asks for the cluster by its name inside.
    pub certificate: Option<ServingCertificate>,
    pub named: Vec<NamedCertificate>,
    /// Addresses at which the cluster's own certificate is shown all the same: what pods call.
    pub own_addresses: Vec<IpAddr>,
    pub cipher_suites: CipherSuites,
}

/// A certificate for who asks for certain names.
#[derive(Debug, Clone)]
pub struct NamedCertificate {
    pub certificate: ServingCertificate,
    /// Names and addresses, with `*.` for one label; empty: those of the certificate.
    pub names: Vec<String>,
}

/// What may be spoken.
#[derive(Debug, Clone, Default)]
pub struct CipherSuites {
    only_tls13: bool,
    /// Empty: all that are safe.
    chosen: Vec<CipherSuite>,
}

/// Suites that Go knows and nobody should use.
const NOT_SPOKEN: [&str; 15] = [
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
    /// By the names of `--tls-min-version` and `--tls-cipher-suites`. Suites that are not safe are left out.
    pub fn new(version_min: &str, names: &[String]) -> Result<Self, String> {
        let only_tls13 = match version_min {
            "" | "VersionTLS12" => false,
            "VersionTLS13" => true,
            "VersionTLS10" | "VersionTLS11" => {
                return Err(format!("--tls-min-version {version_min} is not safe: use VersionTLS12 or VersionTLS13"));
            }
            other => return Err(format!("unknown tls version {other:?}")),
        };
        let known = rustls::crypto::aws_lc_rs::default_provider().cipher_suites;
        let mut chosen = Vec::new();
        for name in names {
            let find = |suite: &&SupportedCipherSuite| {
                let own = format!("{:?}", suite.suite()).replace("TLS13_", "TLS_");
                own == *name || own == format!("{name}_SHA256")
            };
            match known.iter().find(find) {
                Some(suite) => chosen.push(suite.suite()),
                None if NOT_SPOKEN.contains(&name.as_str()) => {}
                None => return Err(format!("Cipher suite {name} not supported or doesn't exist")),
            }
        }
        let is_tls13 = |suite: &CipherSuite| format!("{suite:?}").starts_with("TLS13_");
        if !names.is_empty() && !only_tls13 && chosen.iter().all(is_tls13) {
            return Err("--tls-cipher-suites names no suite of TLS 1.2 that is safe".to_owned());
        }
        Ok(Self { only_tls13, chosen })
    }

    /// Those of TLS 1.3 are not for choosing, as in Go.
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

/// The certificates that are shown, by the name that is asked for.
#[derive(Debug)]
struct Certificates {
    named: Vec<(Vec<String>, Slot)>,
    usual: Slot,
    /// The certificate issued by the cluster CA. It is also `usual` or one of `named`.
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

/// What is shown at one address: a certificate of its own to who asks for no name.
#[derive(Debug)]
struct Shown {
    certificates: Arc<Certificates>,
    at_address: Option<Slot>,
}

impl ResolvesServerCert for Shown {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let all = &self.certificates;
        let usual = || all.usual.get();
        match hello.server_name() {
            Some(name) => Some(all.for_name(name).unwrap_or_else(usual)),
            None => Some(self.at_address.as_ref().map_or_else(usual, Slot::get)),
        }
    }
}

impl Certificates {
    fn for_name(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        let any = name.split_once('.').map(|(_, rest)| format!("*.{rest}")).unwrap_or_default();
        let find = |wanted: &str| self.named.iter().find(|(names, _)| names.iter().any(|own| own == wanted));
        find(name).or_else(|| find(&any)).map(|(_, key)| key.get())
    }
}

pub(crate) fn certified(
    certificate: &ServingCertificate,
    provider: &CryptoProvider,
) -> Result<Arc<CertifiedKey>, StartError> {
    let chain = CertificateDer::pem_slice_iter(certificate.certificate_pem.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| failed(&error))?;
    let key = PrivateKeyDer::from_pem_slice(certificate.key_pem.as_bytes()).map_err(|error| failed(&error))?;
    CertifiedKey::from_der(chain, key, provider).map(Arc::new).map_err(|error| failed(&error))
}

/// The names and addresses that a certificate is for.
fn names_of(certificate: &ServingCertificate) -> Vec<String> {
    let leaf = CertificateDer::from_pem_slice(certificate.certificate_pem.as_bytes()).ok();
    let Some(info) = leaf.and_then(|leaf| coracle_pki::CertificateInfo::from_der(&leaf).ok()) else {
        return Vec::new();
    };
    info.dns_names.into_iter().chain(info.ip_addresses.iter().map(ToString::to_string)).collect()
}

/// How connections are secured, and what certificates of clients are good for.
pub(crate) struct Tls {
    config: Arc<ServerConfig>,
    /// For those who come to an address that a certificate is for.
    by_address: Vec<(IpAddr, Arc<ServerConfig>)>,
    certificates: Arc<Certificates>,
    provider: Arc<CryptoProvider>,
    clients: Authorities,
    proxies: Option<Authorities>,
}

fn failed(error: &dyn std::fmt::Display) -> StartError {
    StartError::Certificate(error.to_string())
}

fn verifier(
    authorities: &[CertificateDer<'static>],
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, StartError> {
    let mut roots = RootCertStore::empty();
    for certificate in authorities {
        roots.add(certificate.clone()).map_err(|error| failed(&error))?;
    }
    WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider))
        .build()
        .map_err(|error| failed(&error))
}

impl Certificates {
    fn new(config: &Config, provider: &CryptoProvider) -> Result<Self, StartError> {
        let options = &config.options.tls;
        let own = Slot::new(certified(&config.serving, provider)?);
        let mut named = Vec::new();
        for one in &options.named {
            let names = if one.names.is_empty() { names_of(&one.certificate) } else { one.names.clone() };
            named.push((names, Slot::new(certified(&one.certificate, provider)?)));
        }
        let Some(usual) = &options.certificate else { return Ok(Self { named, usual: own.clone(), cluster: own }) };
        let mut inside = names_of(&config.serving);
        inside.retain(|name| name.starts_with("kubernetes"));
        inside.extend(options.own_addresses.iter().map(ToString::to_string));
        named.push((inside, own.clone()));
        Ok(Self { named, usual: Slot::new(certified(usual, provider)?), cluster: own })
    }
}

impl Tls {
    pub(crate) fn new(config: &Config) -> Result<Self, StartError> {
        let provider = config.options.tls.cipher_suites.provider();
        let clients = Authorities::new(&config.client_ca_pem, &provider)?;
        let proxies = config.access.request_header.as_ref();
        let proxies = proxies.map(|proxy| Authorities::new(&proxy.client_ca_pem, &provider)).transpose()?;
        let mut hints = clients.hints.clone();
        hints.extend(proxies.iter().flat_map(|proxies| &proxies.hints).cloned());
        let certificates = Arc::new(Certificates::new(config, &provider)?);
        let verifier = Arc::new(AnyCertificate { provider: Arc::clone(&provider), hints });
        let config = |at_address: Option<Slot>| {
            let mut tls = ServerConfig::builder_with_provider(Arc::clone(&provider))
                .with_protocol_versions(config.options.tls.cipher_suites.versions())
                .map_err(|error| failed(&error))?
                .with_client_cert_verifier(Arc::clone(&verifier) as Arc<dyn ClientCertVerifier>)
                .with_cert_resolver(Arc::new(Shown { certificates: Arc::clone(&certificates), at_address }));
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

    /// Shows another certificate to who asks for none in particular.
    pub(crate) fn replace(&self, certificate: &ServingCertificate) -> Result<(), StartError> {
        let key = certified(certificate, &self.provider)?;
        self.certificates.usual.set(key);
        Ok(())
    }

    /// Replaces the certificate issued by the cluster CA.
    pub(crate) fn replace_cluster_certificate(&self, certificate: &ServingCertificate) -> Result<(), StartError> {
        self.certificates.cluster.set(certified(certificate, &self.provider)?);
        Ok(())
    }

    /// For a connection to `local`.
    pub(crate) fn acceptor(&self, local: Option<SocketAddr>) -> Arc<ServerConfig> {
        let own = self.by_address.iter().find(|(address, _)| local.is_some_and(|local| local.ip() == *address));
        Arc::clone(own.map_or(&self.config, |(_, config)| config))
    }

    /// What the certificates that a client showed, its own first, are good for.
    pub(crate) fn peer(&self, chain: &[CertificateDer<'_>]) -> Peer {
        let Some((leaf, between)) = chain.split_first() else { return Peer::default() };
        let now = UnixTime::now();
        let client = self.clients.vouch_for(leaf, between, now);
        let proxy = self.proxies.as_ref().and_then(|proxies| proxies.vouch_for(leaf, between, now));
        let name = || coracle_pki::CertificateInfo::from_der(leaf).ok().map(|info| Arc::from(info.common_name));
        let named = client.map(|_| user_of_certificate(leaf)).transpose();
        if let Err(why) = &named {
            tracing::debug!(%why, "a client certificate is refused");
        }
        Peer {
            proxy: proxy.and_then(|_| name()),
            is_unknown: client.is_none() || named.is_err(),
            user: named.ok().flatten().flatten().map(Arc::new),
            expires: client.into_iter().chain(proxy).min(),
        }
    }
}

/// Takes every certificate whose key the client has. The TLS library would look at more than the key, such as extensions.
#[derive(Debug)]
struct AnyCertificate {
    provider: Arc<CryptoProvider>,
    /// Names of the authorities, by which clients choose.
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
        _between: &[CertificateDer<'_>],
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
        // The scheme leaves the curve open.
        let possible = schemes.iter().find(|(scheme, _)| *scheme == signed.scheme).map(|(_, all)| *all);
        if plain_certificates::has_signed(leaf, possible.unwrap_or_default(), message, signed.signature()) {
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
        let key = plain_certificates::public_key(leaf).ok_or(CertificateError::BadEncoding)?;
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
    fn trust_ends_with_the_first_certificate_that_is_over() {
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
            let authorities = Authorities::new(&ca.cert_pem, &provider).expect("authorities");
            let until = authorities.vouch_for(&leaf, &[], UnixTime::now()).expect("trust");
            until.as_second() - now.as_second()
        };
        assert_eq!((seconds(5000, 7000), seconds(7000, 5000)), (5000, 5000));
    }

    #[test]
    fn ciphers_are_chosen_by_their_names_in_go() {
        let new = |version: &str, names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            CipherSuites::new(version, &names)
        };
        let chosen =
            new("", &["TLS_RSA_WITH_AES_128_GCM_SHA256", "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305"]).expect("known");
        let tls12: Vec<String> = chosen
            .provider()
            .cipher_suites
            .iter()
            .filter(|suite| suite.tls13().is_none())
            .map(|suite| format!("{:?}", suite.suite()))
            .collect();
        assert_eq!(tls12, ["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256"]);
        assert_eq!(new("VersionTLS13", &[]).expect("known").versions().len(), 1);
        let refused = |version, names: &[&str]| new(version, names).expect_err("refused");
        assert!(refused("VersionTLS11", &[]).contains("is not safe"));
        assert_eq!(refused("", &["TLS_NULL"]), "Cipher suite TLS_NULL not supported or doesn't exist");
        assert!(refused("", &["TLS_RSA_WITH_AES_128_CBC_SHA"]).contains("no suite of TLS 1.2 that is safe"));
    }
}
