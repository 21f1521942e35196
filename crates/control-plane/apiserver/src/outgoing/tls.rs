//! TLS client configuration, server certificate verification and handshake error messages.

use std::sync::Arc;

use coracle_pki::CertificateInfo;
use coracle_tls::{Verifier, cached_system_roots};
use rustls::client::danger::ServerCertVerifier;
use rustls::{CertificateError, ClientConfig};

use super::{Destination, Dialers, Identity, Trust};

/// Returns a verifier that trusts the CAs in `pem`, or the system roots.
pub(crate) fn verifier(pem: Option<&[u8]>) -> Arc<dyn ServerCertVerifier> {
    let roots = match pem {
        Some(pem) => coracle_tls::certificates(pem),
        None => cached_system_roots(),
    };
    Arc::new(Verifier::new(roots))
}

/// Returns an error if a `caBundle` has no usable certificate. An empty bundle is valid and means the system roots.
/// Source: `client-go/transport/transport.go`, `rootCertPool`.
pub(crate) fn ca_bundle_error(pem: &[u8]) -> Option<String> {
    let certificates = coracle_tls::certificates(pem).into_iter();
    let read: Vec<_> = certificates.map(|certificate| CertificateInfo::from_der(&certificate)).collect();
    if pem.is_empty() || read.iter().any(Result::is_ok) {
        return None;
    }
    let message = match read.into_iter().find_map(Result::err) {
        Some(error) => format!("failed to parse certificate: {error}"),
        None => "unable to parse bytes as PEM block".to_owned(),
    };
    Some(format!("unable to load root certificates: {message}"))
}

/// Builds the TLS configuration for a destination. `h2` offers HTTP/2 through ALPN.
pub(super) fn client_config(to: &Destination, dialers: &Dialers, h2: bool) -> Result<Arc<ClientConfig>, String> {
    let verifier = match &to.trust {
        Trust::Bundle(pem) => {
            let found: Vec<_> = coracle_tls::certificates(pem);
            if found.is_empty() {
                return Err("unable to load root certificates: unable to parse bytes as PEM block".to_owned());
            }
            Verifier::new(found)
        }
        Trust::System => Verifier::new(cached_system_roots()),
        Trust::Insecure => Verifier::insecure(),
    };
    let builder = coracle_tls::client(coracle_tls::Trust::Verifier(verifier));
    let front_proxy = dialers.front_proxy.as_ref().map(|current| current.borrow().clone());
    let identity = match (&to.identity, &front_proxy) {
        (Identity::Client(certificate), _) => Some((certificate.chain_pem.as_slice(), certificate.key_pem.as_slice())),
        (Identity::FrontProxy, Some(certificate)) => {
            Some((certificate.certificate_pem.as_bytes(), certificate.key_pem.as_bytes()))
        }
        _ => None,
    };
    let mut config = match identity {
        Some((chain, key)) => {
            let identity = coracle_tls::identity(chain, key).map_err(|error| error.to_string())?;
            builder.with_client_cert_resolver(coracle_tls::single(identity))
        }
        None => builder.with_no_client_auth(),
    };
    if h2 {
        config.alpn_protocols.push(b"h2".to_vec());
    }
    config.alpn_protocols.push(b"http/1.1".to_vec());
    Ok(Arc::new(config))
}

/// Formats a handshake error as Go does. Source: Go's `crypto/tls` and `crypto/x509`.
pub(crate) fn handshake_error(error: &std::io::Error, name: &str) -> String {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    let Some(rustls::Error::InvalidCertificate(error)) = inner else {
        return match error.kind() {
            std::io::ErrorKind::UnexpectedEof => "EOF".to_owned(),
            _ => inner.map_or_else(|| error.to_string(), |inner| format!("remote error: tls: {inner}")),
        };
    };
    let message = match error {
        CertificateError::UnknownIssuer => "certificate signed by unknown authority".to_owned(),
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "certificate has expired or is not yet valid".to_owned()
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "certificate has expired or is not yet valid".to_owned()
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "certificate specifies an incompatible key usage".to_owned()
        }
        CertificateError::NotValidForNameContext { presented, .. } => hostname_error(presented, name),
        other => other.to_string(),
    };
    format!("tls: failed to verify certificate: x509: {message}")
}

/// Source: `x509.HostnameError`. Names are presented as `DnsName("a.b")` or `IpAddress(10.0.0.1)`.
fn hostname_error(presented: &[String], name: &str) -> String {
    let is_address = name.parse::<std::net::IpAddr>().is_ok();
    let of_kind = |entry: &&String| entry.starts_with("IpAddress(") == is_address;
    let bare = |entry: &String| {
        let bare = entry.trim_start_matches("IpAddress(").trim_start_matches("DnsName(").trim_end_matches(')');
        bare.trim_matches('"').to_owned()
    };
    let names: Vec<String> = presented.iter().filter(of_kind).map(bare).collect();
    if names.is_empty() {
        return format!("certificate is not valid for any names, but wanted to match {name}");
    }
    format!("certificate is valid for {}, not {name}", names.join(", "))
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
    use rustls::pki_types::{ServerName, UnixTime};

    use super::*;

    #[test]
    fn accepts_server_certificates_with_any_key_usage() {
        let mut params = CertificateParams::new([]).expect("params");
        params.distinguished_name.push(rcgen::DnType::CommonName, "root");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("key");
        let root = params.self_signed(&key).expect("signed").der().clone();
        let issuer = Issuer::new(params, key);
        let verifier = Verifier::new(vec![root]);
        let verify = |usage: ExtendedKeyUsagePurpose| {
            let mut params = CertificateParams::new(["hook.example".to_owned()]).expect("params");
            params.extended_key_usages = vec![usage];
            let leaf = params.signed_by(&KeyPair::generate().expect("key"), &issuer).expect("signed");
            let name = ServerName::try_from("hook.example").expect("a name");
            let verdict = verifier.verify_server_cert(leaf.der(), &[], &name, &[], UnixTime::now());
            verdict.map(|_| ()).map_err(|error| handshake_error(&std::io::Error::other(error), "hook.example"))
        };
        assert_eq!(verify(ExtendedKeyUsagePurpose::Any), Ok(()));
        assert_eq!(verify(ExtendedKeyUsagePurpose::ServerAuth), Ok(()));
        let expected = "tls: failed to verify certificate: x509: certificate specifies an incompatible key usage";
        assert_eq!(verify(ExtendedKeyUsagePurpose::ClientAuth), Err(expected.to_owned()));
    }
}
