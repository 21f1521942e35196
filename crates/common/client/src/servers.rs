//! The addresses of a cluster's API servers.

use std::sync::{Arc, Mutex, PoisonError};

use http::Uri;

use crate::{Error, Result};

/// Maximum number of servers in a list.
const SERVERS_MAX: usize = 64;

/// A list of servers that can change while clients use it. Clones share the list.
#[derive(Debug, Clone, Default)]
pub struct Servers(Arc<Mutex<Vec<Server>>>);

impl Servers {
    /// Replaces the list. Connections to servers that are no longer in it are closed.
    ///
    /// Fails, and keeps the old list, if an entry is not an `https` URL or there are too many.
    pub fn set(&self, urls: &[String]) -> Result<()> {
        if urls.len() > SERVERS_MAX {
            return Err(Error::Config(format!("{} servers are more than the limit of {SERVERS_MAX}", urls.len())));
        }
        if let Some(url) = urls.iter().find(|url| !url.starts_with("https://")) {
            return Err(Error::Config(format!("server {:?} is not an https URL", without_user(url))));
        }
        let servers = urls.iter().map(|url| Server::parse(url)).collect::<Result<_>>()?;
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = servers;
        Ok(())
    }

    /// Returns `first`, followed by the other servers of the list.
    pub(crate) fn after(&self, first: &Server) -> Vec<Server> {
        let servers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        std::iter::once(first).chain(servers.iter().filter(|server| *server != first)).cloned().collect()
    }

    pub(crate) fn contains(&self, server: &Server) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).contains(server)
    }
}

/// The parts of a server's URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Server {
    pub is_secure: bool,
    pub authority: Arc<str>,
    pub host: Arc<str>,
    pub port: u16,
}

impl Server {
    pub(crate) fn parse(url: &str) -> Result<Self> {
        let uri: Uri = url
            .parse()
            .map_err(|error| Error::Config(format!("server {:?} is not a URL: {error}", without_user(url))))?;
        let is_secure = uri.scheme_str() != Some("http");
        let host = uri.host().unwrap_or("localhost").trim_matches(['[', ']']);
        let port = uri.port_u16().unwrap_or(if is_secure { 443 } else { 80 });
        let authority = uri.authority().map_or(host, http::uri::Authority::as_str);
        Ok(Self { is_secure, authority: without_user(authority).into(), host: host.into(), port })
    }
}

/// Cuts off a user and a password, which errors and metrics would show.
fn without_user(url: &str) -> &str {
    url.rsplit_once('@').map_or(url, |(_, rest)| rest)
}
