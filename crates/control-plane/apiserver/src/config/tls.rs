//! The TLS settings: further serving certificates, versions and cipher suites.

use std::net::IpAddr;
use std::sync::Arc;

use rustls::crypto::{CryptoProvider, SupportedKxGroup};
use rustls::sign::CertifiedKey;
use rustls::{CipherSuite, SupportedCipherSuite, SupportedProtocolVersion};

use super::{InvalidFlag, ServingCertificate, StartError, p521};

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
    /// Host names, `*.` wildcards for one label, and IP addresses. Empty means the names in the certificate.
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
    pub(crate) fn provider(&self) -> Arc<CryptoProvider> {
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

    pub(crate) fn versions(&self) -> &'static [&'static SupportedProtocolVersion] {
        if self.only_tls13 { ONLY_TLS13 } else { rustls::ALL_VERSIONS }
    }
}

pub(crate) fn certified_key(certificate: &ServingCertificate) -> Result<Arc<CertifiedKey>, StartError> {
    coracle_tls::identity(certificate.certificate_pem.as_bytes(), certificate.key_pem.as_bytes())
        .map_err(|error| certificate_error(&error))
}

pub(crate) fn certificate_error(error: &dyn std::fmt::Display) -> StartError {
    StartError::Certificate(error.to_string())
}
