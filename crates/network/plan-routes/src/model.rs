//! Everything that a node's proxy serves, and the difference between two versions of it.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::route::{Range, Route, is_default};
use crate::shared_map::SharedMap;
use crate::translation::Translation;

/// Everything that a node's proxy serves. It holds private keys.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Model {
    /// The ports to listen on.
    pub listeners: BTreeMap<u16, Listener>,
    /// What an administrator set for all routes.
    pub settings: Settings,
    /// By name: `a.example`, `*.example`, or the empty string for any host. Read them through a [`crate::Table`].
    pub hosts: SharedMap<Arc<Host>>,
    /// By the namespace and name of the Secret.
    pub certificates: SharedMap<Arc<Certificate>>,
    /// By [`crate::Backend::endpoints`]. A missing key means that there are none.
    pub endpoints: SharedMap<Arc<Endpoints>>,
    /// By the kind, namespace and name of their object. Needed only if an [`Endpoints::external_name`] is set.
    pub translations: SharedMap<Arc<Translation>>,
}

/// What turns one [`Model`] into another. `None` removes an entry.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Change {
    /// All listeners, if any changed.
    pub listeners: Option<BTreeMap<u16, Listener>>,
    /// The settings, if they changed.
    pub settings: Option<Settings>,
    /// Changes of [`Model::hosts`]. While there are none, a [`crate::Table`] stays valid.
    pub hosts: BTreeMap<String, Option<Arc<Host>>>,
    /// Changes of [`Model::certificates`].
    pub certificates: BTreeMap<String, Option<Arc<Certificate>>>,
    /// Changes of [`Model::endpoints`].
    pub endpoints: BTreeMap<String, Option<Arc<Endpoints>>>,
    /// Changes of [`Model::translations`].
    pub translations: BTreeMap<String, Option<Arc<Translation>>>,
}

/// A TCP port on all the node's addresses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listener {
    /// Whether connections start with a ClientHello, for which [`crate::Table::tls`] decides.
    pub tls: bool,
}

/// What an administrator set for all routes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// Peers whose `X-Forwarded-*` headers are believed.
    pub trusted_proxies: Vec<Range>,
    /// Peers whose connections start with a header of the PROXY protocol.
    pub proxy_protocol: Vec<Range>,
    /// The key in [`Model::certificates`] for clients that name no host, or one without a certificate.
    pub default_certificate: Option<String>,
    /// Ports below 1024 that listeners may have besides 80 and 443.
    pub extra_ports: Vec<u16>,
    /// The pending ACME challenges: by host, the key authorization, which is the token, a dot and more.
    pub challenges: BTreeMap<String, String>,
}

/// A certificate chain and its key.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// PEM, the leaf first.
    pub chain: String,
    /// PEM.
    pub key: String,
}

/// The endpoints of one port of a Service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Endpoints {
    /// The ready ones or, if there are none, those that still serve while they terminate. Sorted.
    pub addresses: Vec<Endpoint>,
    /// The DNS name and port of an `ExternalName` Service. The proxy must check the addresses that it resolves to.
    #[serde(skip_serializing_if = "is_default")]
    pub external_name: Option<(String, u16)>,
    /// The labels before `svc` if that name is of a Service that may be used, or of one of its pods. No other name may lead
    /// into the networks of pods and Services.
    #[serde(skip_serializing_if = "is_default")]
    pub service_name: Option<String>,
}

/// An address that serves requests.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Endpoint {
    /// Where to connect.
    pub address: SocketAddr,
    /// The node of its pod.
    pub node: Option<String>,
}

/// The rules of one host name.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Host {
    /// In the order of precedence.
    pub rules: Vec<Rule>,
    /// In the order of precedence.
    #[serde(skip_serializing_if = "is_default")]
    pub tls: Vec<TlsRule>,
    /// The namespaces whose rules for wider names apply to this one. `None` admits all.
    #[serde(skip_serializing_if = "is_default")]
    pub namespaces: Option<Vec<String>>,
    /// Its route has the snippet that comes before all rules, or closes the host.
    #[serde(skip_serializing_if = "is_default")]
    pub server: Option<Box<Rule>>,
    /// Whether an Ingress with the semantics of ingress-nginx has it.
    #[serde(skip_serializing_if = "is_default")]
    pub is_nginx: bool,
    /// The same rules under the semantics of ingress-nginx, for the requests that those protect more.
    #[serde(skip_serializing_if = "is_default")]
    pub guards: Option<Arc<Host>>,
}

/// The connections that a rule applies to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Scope {
    /// The namespace that holds the host name for this rule.
    pub namespace: String,
    /// The listeners.
    pub ports: Vec<u16>,
    /// The local addresses. If there are none, all.
    #[serde(skip_serializing_if = "is_default")]
    pub addresses: Vec<IpAddr>,
    /// Whether a wildcard covers one label, as in an Ingress, and not any number.
    #[serde(skip_serializing_if = "is_default")]
    pub one_label: bool,
    /// Names and wildcards that a more specific listener of the same Gateway takes.
    #[serde(skip_serializing_if = "is_default")]
    pub except: Vec<String>,
    /// The host whose rules take the requests, if this one is its `server-alias` under the semantics of ingress-nginx.
    #[serde(skip_serializing_if = "is_default")]
    pub alias_of: Option<String>,
}

/// Requests and their route.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Rule {
    /// The connections that it applies to.
    pub scope: Arc<Scope>,
    /// The requests that it applies to.
    pub matches: Match,
    /// What happens to them.
    pub route: Arc<Route>,
}

/// Conditions, all of which a request must meet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Match {
    /// On the normalized path.
    pub path: PathMatch,
    /// Whether a path that is no regular expression also matches in another case.
    #[serde(skip_serializing_if = "is_default")]
    pub ignores_case: bool,
    /// In upper case.
    #[serde(skip_serializing_if = "is_default")]
    pub method: Option<String>,
    /// By name, in lower case.
    #[serde(skip_serializing_if = "is_default")]
    pub headers: Vec<(String, TextMatch)>,
    /// By name, on the first decoded value.
    #[serde(skip_serializing_if = "is_default")]
    pub query: Vec<(String, TextMatch)>,
}

/// A condition on the normalized path.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum PathMatch {
    /// The whole path.
    Exact(String),
    /// Whole segments. It has no trailing slash.
    Prefix(String),
    /// The first characters, as in a `location` of nginx.
    Start(String),
    /// A regular expression with its own anchors and flags.
    Regex(String),
    /// Any path: a default backend.
    #[default]
    Any,
}

/// A condition on a value.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TextMatch {
    /// The whole value.
    Exact(String),
    /// A regular expression with its own anchors and flags.
    Regex(String),
}

/// TLS connections and what happens to them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TlsRule {
    /// The connections that it applies to.
    pub scope: Arc<Scope>,
    /// What happens to them.
    pub tls: Tls,
}

/// What happens to a TLS connection.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Tls {
    /// Completes the handshake and serves HTTP.
    Terminate {
        /// Keys in [`Model::certificates`]. The first that exists and suits the client is used, or else the default.
        certificates: Vec<String>,
        /// Asks for a client certificate.
        clients: Option<Arc<ClientCertificates>>,
    },
    /// Relays the connection, ClientHello included, to [`Route::pick`]. Of the route, only `source`, `closed`,
    /// `backends`, `allow`, `deny` and `timeouts` apply.
    Passthrough(Arc<Route>),
    /// Completes the handshake and relays the decrypted bytes, like `Passthrough`.
    Stream {
        /// As for `Terminate`.
        certificates: Vec<String>,
        /// As for `Passthrough`.
        route: Arc<Route>,
    },
}

/// How the certificates of clients are verified. The handshake succeeds without one: [`Route::client_ca`] decides.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ClientCertificates {
    /// Identifies the authorities.
    pub name: String,
    /// The authorities, in PEM.
    pub ca: String,
    /// How many certificates may be between a client's and an authority's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub intermediates_max: Option<usize>,
}

impl Model {
    /// Returns what turns this model into `new`.
    pub fn diff(&self, new: &Model) -> Change {
        Change {
            listeners: (self.listeners != new.listeners).then(|| new.listeners.clone()),
            settings: (self.settings != new.settings).then(|| new.settings.clone()),
            hosts: self.hosts.diff(&new.hosts),
            certificates: self.certificates.diff(&new.certificates),
            endpoints: self.endpoints.diff(&new.endpoints),
            translations: self.translations.diff(&new.translations),
        }
    }

    /// Applies a change. Entries that it does not name keep their `Arc`.
    pub fn apply(&mut self, change: Change) {
        if let Some(listeners) = change.listeners {
            self.listeners = listeners;
        }
        if let Some(settings) = change.settings {
            self.settings = settings;
        }
        self.hosts.apply(change.hosts);
        self.certificates.apply(change.certificates);
        self.endpoints.apply(change.endpoints);
        self.translations.apply(change.translations);
    }
}

impl Change {
    /// Returns whether it changes nothing.
    pub fn is_empty(&self) -> bool {
        is_default(self)
    }
}

impl std::fmt::Debug for Certificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Certificate").finish_non_exhaustive()
    }
}
