//! Parses an EgressSelectorConfiguration.

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;

use coracle_tls::{Trust, Verifier};
use http::Uri;
use rustls::pki_types::ServerName;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::Egress;
use super::proxy::{Proxy, Tls};
use crate::config::access::{self, AccessError};

const VERSIONS: [&str; 2] = ["apiserver.k8s.io/v1beta1", "apiserver.k8s.io/v1alpha1"];

type ReadFile<'a> = &'a dyn Fn(&Path) -> std::io::Result<Vec<u8>>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Configuration {
    #[serde(rename = "apiVersion")]
    _version: IgnoredAny,
    #[serde(rename = "kind")]
    _kind: IgnoredAny,
    #[serde(default)]
    egress_selections: Vec<Selection>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Selection {
    name: String,
    connection: Connection,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Connection {
    proxy_protocol: String,
    transport: Option<Transport>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Transport {
    tcp: Option<Tcp>,
    uds: Option<Uds>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Uds {
    uds_name: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Tcp {
    url: String,
    tls_config: Option<TlsFiles>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct TlsFiles {
    ca_bundle: Option<String>,
    client_cert: String,
    client_key: String,
    tls_server_name: Option<String>,
}

impl Egress {
    /// Parses and validates the file. `read` loads the certificates that it names.
    pub fn parse(text: &str, read: ReadFile<'_>) -> Result<Self, AccessError> {
        let config: Configuration = access::read(text, "EgressSelectorConfiguration", &VERSIONS)?;
        let mut egress = Self::default();
        let mut seen = HashSet::new();
        for (index, Selection { name, connection }) in config.egress_selections.into_iter().enumerate() {
            let invalid = |problem: &str| AccessError::new(format!("egressSelections[{index}]: {problem}"));
            let proxy = connection.proxy(read).map_err(|problem| invalid(&problem))?.map(Arc::new);
            match name.to_lowercase().as_str() {
                name if !seen.insert(name.to_owned()) => return Err(invalid("the name appears twice")),
                "cluster" => egress.cluster = proxy,
                "controlplane" => egress.control_plane = proxy,
                "etcd" if proxy.is_none() => {}
                "etcd" => return Err(invalid("connections to etcd can only be Direct")),
                _ => return Err(invalid("the name must be cluster, controlplane or etcd")),
            }
        }
        Ok(egress)
    }
}

impl Connection {
    fn proxy(self, read: ReadFile<'_>) -> Result<Option<Proxy>, String> {
        let Transport { tcp, uds } = self.transport.unwrap_or_default();
        match (self.proxy_protocol.as_str(), tcp, uds) {
            ("Direct", None, None) => Ok(None),
            ("GRPC", None, Some(uds)) => Ok(Some(Proxy::Grpc(uds.uds_name))),
            ("HTTPConnect", None, Some(uds)) => Ok(Some(Proxy::Unix(uds.uds_name))),
            ("HTTPConnect", Some(tcp), None) => tcp.proxy(read).map(Some),
            _ => Err("expected Direct without a transport, GRPC with uds, or HTTPConnect with uds or tcp".to_owned()),
        }
    }
}

impl Tcp {
    fn proxy(self, read: ReadFile<'_>) -> Result<Proxy, String> {
        let url: Uri = self.url.parse().map_err(|error| format!("url: {error}"))?;
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let (tls, default_port) = match (url.scheme_str(), self.tls_config) {
            (Some("https"), Some(files)) => (Some(files.load(&host, read)?), 443),
            (Some("http"), None) => (None, 80),
            _ => return Err("expected an https URL with a tlsConfig, or an http URL without".to_owned()),
        };
        Ok(Proxy::Tcp { host, port: url.port_u16().unwrap_or(default_port), tls })
    }
}

impl TlsFiles {
    fn load(self, host: &str, read: ReadFile<'_>) -> Result<Tls, String> {
        let read = |path: &str| read(Path::new(path)).map_err(|error| format!("read {path}: {error}"));
        let roots = match self.ca_bundle.filter(|path| !path.is_empty()) {
            Some(path) => coracle_tls::certificates(&read(&path)?),
            None => coracle_tls::cached_system_roots(),
        };
        if roots.is_empty() {
            return Err("caBundle has no certificate".to_owned());
        }

        let identity = coracle_tls::identity(&read(&self.client_cert)?, &read(&self.client_key)?);
        let identity = coracle_tls::single(identity.map_err(|error| format!("clientCert and clientKey: {error}"))?);
        let config = coracle_tls::client(Trust::Verifier(Verifier::new(roots))).with_client_cert_resolver(identity);

        let name = self.tls_server_name.filter(|name| !name.is_empty()).unwrap_or_else(|| host.to_owned());
        let name = ServerName::try_from(name).map_err(|error| format!("tlsServerName: {error}"))?;
        Ok(Tls { config: Arc::new(config), name })
    }
}
