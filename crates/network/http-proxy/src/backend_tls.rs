//! TLS to backends.

use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex};

use coracle_plan_routes::{BackendTls, Trust};
use coracle_tasks::locked;
use coracle_tls::Verifier;
use foldhash::HashMap;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};
use tokio::net::TcpStream;
use x509_parser::extensions::GeneralName;

use crate::server::Stream;
use crate::state::State;

const CONNECTORS_MAX: usize = 4096;

static SYSTEM: LazyLock<Arc<Verifier>> = LazyLock::new(|| Arc::new(Verifier::new(coracle_tls::system_roots())));

/// By the settings, the name of an `ExternalName` Service, and whether HTTP/2 is spoken.
#[derive(Default)]
pub(crate) struct Connectors(Mutex<HashMap<(Arc<BackendTls>, Option<String>, bool), Arc<Connector>>>, AtomicU64);

pub(crate) struct Connector {
    /// Unique. A connection is reused only for the connector that has verified it.
    pub number: u64,
    inner: tokio_rustls::TlsConnector,
    server_name: Option<ServerName<'static>>,
    identity: Option<Arc<CertifiedKey>>,
    needs_tls_13: bool,
}

/// Accepts a certificate for any of `names` instead of for the server name, unless there are none.
#[derive(Debug)]
struct ByAltNames {
    inner: Arc<Verifier>,
    names: Vec<String>,
    intermediates_max: Option<usize>,
}

impl Connectors {
    /// Returns `None` if the client certificate or the server name is not usable.
    pub fn get(
        &self,
        tls: &Arc<BackendTls>,
        external_name: Option<&str>,
        is_http2: bool,
        state: &State,
    ) -> Option<Arc<Connector>> {
        let identity = match &tls.client_certificate {
            Some(name) => Some(state.certificates.get(name)?.key()?),
            None => None,
        };
        let key = (tls.clone(), external_name.map(str::to_owned), is_http2);
        let known = locked(&self.0).get(&key).cloned();
        if let Some(known) = known.filter(|known| known.identity.as_ref().map(Arc::as_ptr) == identity.map(Arc::as_ptr))
        {
            return Some(known);
        }
        let server_name = tls.server_name.as_deref().or(external_name);
        let server_name = server_name.map(|name| name.trim_end_matches('.').to_owned().try_into()).transpose().ok()?;
        let number = self.1.fetch_add(1, Ordering::Relaxed);
        let inner = Arc::new(config(tls, identity, is_http2)).into();
        let connector = Arc::new(Connector {
            number,
            inner,
            server_name,
            identity: identity.cloned(),
            needs_tls_13: tls.needs_tls_13,
        });
        let mut connectors = locked(&self.0);
        if connectors.len() >= CONNECTORS_MAX {
            connectors.clear();
        }
        connectors.insert(key, connector.clone());
        Some(connector)
    }
}

impl Connector {
    pub async fn connect(&self, address: IpAddr, stream: TcpStream) -> io::Result<Box<dyn Stream>> {
        let name = self.server_name.clone().unwrap_or(ServerName::IpAddress(address.into()));
        let stream = self.inner.connect(name, stream).await?;
        if self.needs_tls_13 && stream.get_ref().1.protocol_version() != Some(rustls::ProtocolVersion::TLSv1_3) {
            return Err(io::Error::other("the backend does not speak TLS 1.3"));
        }
        Ok(Box::new(stream))
    }
}

fn config(tls: &BackendTls, identity: Option<&Arc<CertifiedKey>>, is_http2: bool) -> rustls::ClientConfig {
    let (inner, names) = match &tls.trust {
        Trust::System => (SYSTEM.clone(), tls.subject_alt_names.clone()),
        Trust::Authorities(pem) => {
            (Verifier::new(coracle_tls::certificates(pem.as_bytes())).into(), tls.subject_alt_names.clone())
        }
        Trust::Any => (Verifier::insecure().into(), Vec::new()),
    };
    let builder = coracle_tls::client(coracle_tls::Trust::Verifier(Verifier::new(Vec::new())));
    let mut config = match identity {
        Some(key) => builder.with_client_cert_resolver(coracle_tls::single(key.clone())),
        None => builder.with_no_client_auth(),
    };
    config.dangerous().set_certificate_verifier(Arc::new(ByAltNames {
        inner,
        names,
        intermediates_max: tls.intermediates_max,
    }));
    config.resumption = rustls::client::Resumption::in_memory_sessions(16);
    config.alpn_protocols = Vec::from_iter(is_http2.then(|| b"h2".to_vec()));
    config
}

fn has_name(leaf: &CertificateDer<'_>, name: &str) -> Option<bool> {
    if !name.contains(':') {
        // A wildcard stands for any one label.
        let name = ServerName::try_from(name.replacen('*', "coracle-any-label", 1)).ok()?;
        return Some(rustls::client::verify_server_name(&ParsedCertificate::try_from(leaf).ok()?, &name).is_ok());
    }
    let (_, parsed) = x509_parser::parse_x509_certificate(leaf).ok()?;
    Some(parsed.subject_alternative_name().ok()??.value.general_names.contains(&GeneralName::URI(name)))
}

impl ServerCertVerifier for ByAltNames {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        use CertificateError::{NotValidForName, NotValidForNameContext};
        let intermediates =
            self.intermediates_max.and_then(|count| intermediates.get(..count)).unwrap_or(intermediates);
        match self.inner.verify_server_cert(leaf, intermediates, name, ocsp_response, now) {
            // The name is checked last, so the chain is valid.
            Ok(_) | Err(Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. }))
                if !self.names.is_empty() =>
            {
                let is_named = self.names.iter().any(|name| has_name(leaf, name) == Some(true));
                is_named.then(ServerCertVerified::assertion).ok_or(NotValidForName.into())
            }
            verdict => verdict,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
