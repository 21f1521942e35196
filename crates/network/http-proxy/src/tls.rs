//! Reads a ClientHello, and completes the handshake or leaves it to a backend.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, Mutex, OnceLock};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_plan_routes::{Certificate, ClientCertificates, Route, Tls};
use coracle_tasks::locked;
use foldhash::HashMap;
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{Acceptor, ClientHello, NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::StartHandshake;

use crate::server::Stream;
use crate::state::{Shared, State};

const HELLO_BYTES_MAX: usize = 64 << 10;
const READ_BYTES: usize = 2048;
const VERIFIERS_MAX: usize = 256;

/// ingress-nginx completes every handshake. A CDN that does not verify its origin relies on that.
static SELF_SIGNED: LazyLock<Option<Arc<CertifiedKey>>> = LazyLock::new(|| {
    let made = rcgen::generate_simple_self_signed(["ingress.local".to_owned()]).ok()?;
    coracle_tls::identity(made.cert.pem().as_bytes(), made.signing_key.serialize_pem().as_bytes()).ok()
});

/// A certificate and its key, which are parsed when they are first needed.
pub(crate) struct Identity(Arc<Certificate>, OnceLock<Option<Arc<CertifiedKey>>>);

/// What the handshake has established.
pub(crate) struct Session {
    /// Empty without SNI.
    pub server_name: String,
    /// The authorities that have verified the client.
    pub verified: Option<Arc<ClientCertificates>>,
    /// Its certificate, in DER.
    certificate: Option<Vec<u8>>,
}

pub(crate) enum Accepted {
    Http(Box<dyn Stream>, Session),
    Relay { stream: Box<dyn Stream>, read: Vec<u8>, route: Arc<Route> },
}

/// The configurations from which that of each connection is copied.
#[derive(Default)]
pub(crate) struct Acceptors {
    plain: OnceLock<ServerConfig>,
    verifying: Mutex<HashMap<Arc<ClientCertificates>, ServerConfig>>,
}

#[derive(Debug)]
struct Chosen(Option<Arc<CertifiedKey>>);

impl Session {
    /// Returns the subject and the issuer of the client's certificate, as nginx's `$ssl_client_s_dn` and `_i_dn` have them.
    pub fn distinguished_names(&self) -> Option<[String; 2]> {
        crate::distinguished_name::of_certificate(self.certificate.as_ref()?)
    }

    /// Returns the client's certificate as nginx's `$ssl_client_escaped_cert` has it.
    pub fn escaped_certificate(&self) -> Option<http::HeaderValue> {
        const ESCAPED: &percent_encoding::AsciiSet = &percent_encoding::NON_ALPHANUMERIC.remove(b'-');
        let lines = Vec::from_iter(self.certificate.as_ref()?.chunks(48).map(|line| STANDARD.encode(line)));
        let pem = format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"));
        percent_encoding::utf8_percent_encode(&pem, ESCAPED).to_string().try_into().ok()
    }
}

impl Identity {
    pub fn new(certificate: Arc<Certificate>) -> Self {
        Self(certificate, OnceLock::new())
    }

    /// `None` if it is not usable. The Ingress controller reports that.
    pub fn key(&self) -> Option<&Arc<CertifiedKey>> {
        let parse = || coracle_tls::identity(self.0.chain.as_bytes(), self.0.key.as_bytes()).ok();
        self.1.get_or_init(parse).as_ref()
    }
}

pub(crate) async fn accept(mut stream: TcpStream, shared: &Shared, local: SocketAddr) -> io::Result<Accepted> {
    let (hello, read) = read_hello(&mut stream).await?;
    let server_name = hello.client_hello().server_name().unwrap_or_default().trim_end_matches('.').to_ascii_lowercase();
    let state = shared.state();
    let (names, clients, route) = match state.table.tls(local, &server_name) {
        Some(Tls::Passthrough(route)) => {
            return Ok(Accepted::Relay { stream: Box::new(stream), read, route: route.clone() });
        }
        Some(Tls::Stream { certificates, route }) => (&certificates[..], None, Some(route.clone())),
        Some(Tls::Terminate { certificates, clients }) => (&certificates[..], clients.clone(), None),
        None => (&[][..], None, None),
    };
    let mut config = shared.acceptors.config(clients.as_ref());
    let made_up = || state.table.expects_tls(local, &server_name).then(|| SELF_SIGNED.clone()).flatten();
    let chosen = choose(&state, names, &hello.client_hello()).or_else(made_up);
    // The Gateway API asks that such a connection is closed, and not answered with an alert.
    if chosen.is_none() && state.table.tls(local, &server_name).is_none() {
        return Err(io::Error::other("no rule has the server name"));
    }
    config.cert_resolver = Arc::new(Chosen(chosen));
    if route.is_none() {
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    }
    drop(state);
    let stream = StartHandshake::from_parts(hello, stream).into_stream(Arc::new(config)).await?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let certificate = chain.first().map(|leaf| leaf.to_vec());
    let verified = clients.filter(|clients| is_within_depth(clients, chain));
    Ok(match route {
        Some(route) => Accepted::Relay { stream: Box::new(stream), read: Vec::new(), route },
        None => Accepted::Http(Box::new(stream), Session { server_name, verified, certificate }),
    })
}

/// Returns whether a chain that the handshake has accepted reaches an authority with the allowed number of intermediates.
fn is_within_depth(clients: &ClientCertificates, chain: &[CertificateDer<'_>]) -> bool {
    let Some((leaf, intermediates)) = chain.split_first() else { return false };
    let Some(count) = clients.intermediates_max.filter(|count| *count < intermediates.len()) else { return true };

    // A client may send more than is needed, such as the authority's own certificate.
    let verifier = coracle_tls::ClientVerifier::new(coracle_tls::certificates(clients.ca.as_bytes()));
    verifier.is_some_and(|verifier| verifier.verify_client_cert(leaf, &intermediates[..count], UnixTime::now()).is_ok())
}

/// Also returns the bytes that were read.
async fn read_hello(stream: &mut TcpStream) -> io::Result<(rustls::server::Accepted, Vec<u8>)> {
    let mut acceptor = Acceptor::default();
    let mut read = Vec::new();
    while read.len() < HELLO_BYTES_MAX {
        let start = read.len();
        read.reserve(READ_BYTES);
        if (&mut *stream).take(READ_BYTES as u64).read_buf(&mut read).await? == 0 {
            break;
        }
        let mut new = &read[start..];
        while !new.is_empty() && acceptor.read_tls(&mut new)? > 0 {}
        match acceptor.accept() {
            Ok(None) => {}
            Ok(Some(hello)) => return Ok((hello, read)),
            Err((error, mut alert)) => {
                let mut bytes = Vec::new();
                alert.write_all(&mut bytes)?;
                stream.write_all(&bytes).await?;
                return Err(io::Error::other(error));
            }
        }
    }
    Err(io::Error::other("no complete ClientHello"))
}

/// Prefers a certificate whose signatures the client accepts, and among those one for the name that it asks for.
fn choose(state: &State, names: &[String], hello: &ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
    let load = |name: &String| state.certificates.get(name)?.key();
    let suits = |key: &&Arc<CertifiedKey>| key.key.choose_scheme(hello.signature_schemes()).is_some();
    let has_name = |key: &&Arc<CertifiedKey>| {
        let leaf = key.cert.first().and_then(|leaf| rustls::server::ParsedCertificate::try_from(leaf).ok());
        let name = hello.server_name().and_then(|name| name.try_into().ok());
        leaf.zip(name).is_some_and(|(leaf, name)| rustls::client::verify_server_name(&leaf, &name).is_ok())
    };
    let mut suitable = names.iter().filter_map(load).filter(suits);
    let named = if names.len() > 1 { suitable.clone().find(has_name) } else { None };
    named.or_else(|| suitable.next()).or_else(|| load(state.settings.default_certificate.as_ref()?)).cloned()
}

impl Acceptors {
    fn config(&self, clients: Option<&Arc<ClientCertificates>>) -> ServerConfig {
        let Some(clients) = clients else {
            return self.plain.get_or_init(|| new_config(WebPkiClientVerifier::no_client_auth())).clone();
        };
        let mut configs = locked(&self.verifying);
        if configs.len() >= VERIFIERS_MAX && !configs.contains_key(clients) {
            configs.clear();
        }
        configs.entry(clients.clone()).or_insert_with(|| verifying_config(clients)).clone()
    }
}

/// Without a usable authority no certificate is asked for, so no client counts as verified.
fn verifying_config(clients: &ClientCertificates) -> ServerConfig {
    let Some(verifier) = coracle_tls::ClientVerifier::new(coracle_tls::certificates(clients.ca.as_bytes())) else {
        return new_config(WebPkiClientVerifier::no_client_auth());
    };
    let mut config = new_config(Arc::new(verifier));
    // A resumed session would skip the verification.
    (config.session_storage, config.send_tls13_tickets) = (Arc::new(NoServerSessionStorage {}), 0);
    config
}

fn new_config(verifier: Arc<dyn ClientCertVerifier>) -> ServerConfig {
    ServerConfig::builder_with_provider(coracle_tls::provider())
        .with_safe_default_protocol_versions()
        .expect("the provider has the default versions")
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(Chosen(None)))
}

impl ResolvesServerCert for Chosen {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.0.clone()
    }
}
