//! Opens connections to etcd members.

use std::path::Path;
use std::sync::Arc;

use coracle_grpc::etcd::Client;
use coracle_grpc::{Connection, describe, etcd_cluster};
use coracle_well_known::ports;
use http::Uri;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::batched::Batched;
use super::{EtcdOptions, fatal, unavailable};
use crate::StoreError;

/// Connects to the member at `url`, with the TLS files of `options`, for membership and maintenance calls.
pub async fn connect_to_member(url: &str, options: &EtcdOptions) -> Result<etcd_cluster::Client, StoreError> {
    let connection = Endpoint::parse(url)?.dial(options).await;
    connection.map(etcd_cluster::Client).map_err(unavailable)
}

/// The client URL of a member.
#[derive(Debug, Clone)]
pub(super) struct Endpoint {
    pub(super) url: String,
    origin: Uri,
}

impl Endpoint {
    /// Parses the URLs of the options and checks their TLS files.
    pub(super) fn all(options: &EtcdOptions) -> Result<Vec<Self>, StoreError> {
        let endpoints = options.servers.iter().map(|url| Self::parse(url)).collect::<Result<Vec<_>, _>>()?;
        let has_files = options.ca_file.is_some() || options.identity_files.is_some();
        if let Some(plain) = endpoints.iter().find(|endpoint| has_files && !endpoint.is_tls()) {
            return Err(fatal(format!("etcd's TLS files are set, but {} does not use TLS; use https://", plain.url)));
        }
        if endpoints.is_empty() {
            return Err(fatal("no etcd server is given"));
        }
        if has_files {
            tls_config(options).map_err(fatal)?;
        }
        Ok(endpoints)
    }

    /// Returns `fixed` and the valid ones of [`EtcdOptions::other_servers`].
    pub(super) fn current(fixed: &[Self], options: &EtcdOptions) -> Vec<Self> {
        let others = options.other_servers.borrow();
        let others = others.iter().filter(|url| !options.servers.contains(url));
        fixed.iter().cloned().chain(others.filter_map(|url| Self::parse(url).ok())).collect()
    }

    fn parse(url: &str) -> Result<Self, StoreError> {
        if let Some((_, server)) = url.rsplit_once('@') {
            return Err(fatal(format!("invalid etcd server {server:?}: the URL must have no user or password")));
        }

        let is_valid = |uri: &Uri| {
            let host = uri.host().unwrap_or_default();
            let authority = uri.authority().map_or("", |all| all.as_str());
            let expected = uri.port_u16().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"));
            let has_only_origin = uri.path() == "/" && uri.query().is_none() && authority == expected;
            matches!(uri.scheme_str(), Some("http" | "https")) && !host.is_empty() && has_only_origin
        };
        let origin = url.parse().ok().filter(is_valid);
        let origin = origin.ok_or_else(|| fatal(format!("invalid etcd server {url:?}: expected https://HOST:PORT")))?;
        Ok(Self { url: url.to_owned(), origin })
    }

    fn is_tls(&self) -> bool {
        self.origin.scheme_str() == Some("https")
    }

    pub(super) async fn connect(&self, options: &EtcdOptions) -> Result<Client, String> {
        self.dial(options).await.map(Client::new)
    }

    #[coracle_tasks::boxed]
    async fn dial(&self, options: &EtcdOptions) -> Result<Connection, String> {
        let host = self.origin.host().unwrap_or_default().trim_matches(['[', ']']);
        let port = self.origin.port_u16().unwrap_or(ports::ETCD_CLIENT);
        let addresses = coracle_resolve::lookup(host).await.map_err(text)?;
        let addresses: Vec<std::net::SocketAddr> = addresses.into_iter().map(|ip| (ip, port).into()).collect();
        let stream = TcpStream::connect(addresses.as_slice()).await.map_err(text)?;
        stream.set_nodelay(true).map_err(text)?;
        let connection = if self.is_tls() {
            let name = ServerName::try_from(host.to_owned()).map_err(text)?;
            let stream =
                TlsConnector::from(Arc::new(tls_config(options)?)).connect(name, stream).await.map_err(text)?;
            Connection::handshake(Batched::new(stream), self.origin.clone()).await
        } else {
            Connection::handshake(Batched::new(stream), self.origin.clone()).await
        };
        connection.map_err(|status| describe(&status))
    }
}

fn tls_config(options: &EtcdOptions) -> Result<rustls::ClientConfig, String> {
    let roots = match &options.ca_file {
        Some(path) => certificates(path)?,
        None => coracle_tls::system_roots(),
    };
    let builder = coracle_tls::client(coracle_tls::Trust::Verifier(coracle_tls::Verifier::new(roots)));
    let mut config = match &options.identity_files {
        Some((certificate, key)) => {
            let identity = coracle_tls::identity(&read(certificate)?, &read(key)?).map_err(|error| {
                format!("failed to load the etcd client key {} for {}: {error}", key.display(), certificate.display())
            })?;
            builder.with_client_cert_resolver(coracle_tls::single(identity))
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let found = coracle_tls::certificates(&read(path)?);
    if found.is_empty() { Err(format!("{} contains no PEM certificate", path.display())) } else { Ok(found) }
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    std::fs::read(path).map_err(|error| format!("failed to load {}: {error}", path.display()))
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_has_no_password() {
        assert!(Endpoint::parse("https://me:sesame@a:2379").is_err_and(|error| !error.to_string().contains("sesame")));
    }

    #[test]
    fn accepts_only_origins() {
        for url in ["http://a", "https://a.example:2379/", "https://[2001:db8::1]:2379"] {
            assert!(Endpoint::parse(url).is_ok(), "{url}");
        }
        for url in ["", "a:2379", "unix://a", "https://a/b", "https://a?b", "https://user@a", "https://a:99999"] {
            assert!(Endpoint::parse(url).is_err(), "{url}");
        }
    }
}
