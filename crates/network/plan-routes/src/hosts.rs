//! Merges the sites of one host name into a host of the model.

use std::sync::Arc;

use coracle_api_meta::ObjectExt as _;

use crate::compile::{HTTP_PORT, HTTPS_PORT, Problem, shortened};
use crate::ingress::ACME_PREFIX;
use crate::ingress::nginx::Written;
use crate::model::{Certificate, ClientCertificates, Host, Match, PathMatch, Rule, Scope, Tls, TlsRule};
use crate::objects::{Item, Origin};
use crate::ownership::{self, ANY_HOST, Claim, SHARE_ANNOTATION};
use crate::precedence::{self, Nginx, Server};
use crate::route::{Backend, Canary, Route};
use crate::shared_map::SharedMap;
use crate::{aliases, backends, closing, guards};

/// One object's rules for one host name.
#[derive(Clone, PartialEq)]
pub(crate) struct Site {
    pub origin: Arc<Origin>,
    pub host: String,
    /// The object whose namespace claims the name: a Gateway, if a route does not narrow its listener's name.
    pub claimant: Arc<Origin>,
    /// See [`Claim`].
    pub via: Option<String>,
    pub takes: bool,
    pub scope: Arc<Scope>,
    /// Each with the length of its path as written.
    pub rules: Vec<(usize, Match, Arc<Route>)>,
    pub tls: Option<Tls>,
    /// Asked for on all paths of the host, as in ingress-nginx. Without `ca`, no client is admitted.
    pub clients: Option<Arc<ClientCertificates>>,
    /// Its rules then only add their backends to the rules of others.
    pub canary: Option<Canary>,
    /// For each rule of a canary, its path as a regular expression: the main Ingress decides whether it is one.
    pub canary_paths: Vec<PathMatch>,
    pub nginx: Option<Box<Nginx>>,
    pub server: Option<Arc<Server>>,
    /// Without `nginx`: the paths as written, each with the position of its rule.
    pub paths: Vec<(usize, Written)>,
    /// Without `nginx`: the paths under the semantics of ingress-nginx, if the Ingress has a guard.
    pub guards: Option<Box<Nginx>>,
    /// Without `nginx`: the host whose `server-alias` it is.
    pub alias_of: Option<String>,
    /// Whether something is left out that bears on all paths of the host, which then answer 503.
    pub closes_host: bool,
}

/// What the steps of a merge share.
pub(crate) struct Merge<'a> {
    pub certificates: &'a SharedMap<Arc<Certificate>>,
    pub problems: Vec<Problem>,
}

impl Merge<'_> {
    pub fn report(&mut self, site: &Site, reason: &'static str, message: &str) {
        self.problems.push((site.origin.title.clone(), reason, shortened(message)));
    }
}

impl Site {
    pub fn new(origin: &Arc<Origin>, host: &str, scope: &Arc<Scope>) -> Self {
        Site {
            origin: origin.clone(),
            host: host.to_owned(),
            claimant: origin.clone(),
            via: None,
            takes: true,
            scope: scope.clone(),
            rules: Vec::new(),
            tls: None,
            clients: None,
            canary: None,
            canary_paths: Vec::new(),
            nginx: None,
            server: None,
            paths: Vec::new(),
            guards: None,
            alias_of: None,
            closes_host: false,
        }
    }

    pub fn claim(&self) -> Claim<'_> {
        let key = match (&*self.host, &self.scope.ports[..]) {
            ("", &[port]) if port != HTTP_PORT && port != HTTPS_PORT => format!("{ANY_HOST}:{port}").into(),
            ("", _) => ANY_HOST.into(),
            (host, _) => host.into(),
        };
        Claim {
            key,
            namespace: &self.claimant.namespace,
            via: self.via.as_deref(),
            takes: self.takes,
            one_label: self.scope.one_label,
            shares: &self.claimant.shares,
        }
    }
}

/// Estimates the list of namespaces that each host of the object gets from its annotation.
pub(crate) fn guest_bytes(claimant: &Item) -> usize {
    // A name and its comma can be as short as two bytes.
    claimant.value.annotation(SHARE_ANNOTATION).map_or(0, |list| list.len() * size_of::<String>() / 2)
}

/// A host that admits no namespace does not pass its requests on to wider rules.
pub(crate) fn closed_host() -> Host {
    Host { namespaces: Some(Vec::new()), ..Host::default() }
}

/// Takes the admitted sites, oldest first.
pub(crate) fn merge_host(merge: &mut Merge<'_>, sites: &[&Site], namespaces: Option<Vec<String>>) -> Host {
    let host = merge_sites(merge, sites, namespaces);
    Host { guards: guards::merge_guards(merge, sites, &host), ..host }
}

/// Like [`merge_host`], without [`Host::guards`].
pub(crate) fn merge_sites(merge: &mut Merge<'_>, sites: &[&Site], namespaces: Option<Vec<String>>) -> Host {
    let sites = &aliases::usable(merge, sites)[..];
    let (server, rules) = precedence::rules(merge, sites);
    let is_nginx = sites.iter().any(|site| site.nginx.is_some());
    let mut host = Host { server, rules, is_nginx, tls: tls_rules(merge, sites), namespaces, guards: None };
    if let Some(namespaces) = &mut host.namespaces {
        sites.iter().for_each(|site| ownership::add(namespaces, &site.scope.namespace));
    }
    add_canaries(merge, &mut host, sites);
    protect_in_any_case(&mut host);
    require_client_certificates(merge, &mut host, sites);
    closing::close_host(merge, &mut host, sites);
    host
}

pub(crate) fn overlap(one: &Scope, other: &Scope) -> bool {
    one.ports.iter().any(|port| other.ports.contains(port)) && one.addresses == other.addresses
}

fn tls_rules(merge: &mut Merge<'_>, sites: &[&Site]) -> Vec<TlsRule> {
    let mut rules = Vec::<TlsRule>::new();
    let is_default =
        |tls: &Tls| matches!(tls, Tls::Terminate { certificates, clients: None } if certificates.is_empty());
    let mut all = Vec::from_iter(sites.iter().filter_map(|site| Some((site, site.tls.as_ref()?))));
    all.sort_by_key(|(_, tls)| is_default(tls));
    for (site, tls) in all {
        let loaded = |keys: &[String]| Vec::from_iter(keys.iter().map(|key| merge.certificates.get(key)));
        let differs = |older: &&TlsRule| match (&older.tls, tls) {
            (Tls::Terminate { certificates: one, .. }, Tls::Terminate { certificates: other, .. }) => {
                loaded(one) != loaded(other)
            }
            (one, other) => one != other,
        };
        let older = rules.iter().find(|older| overlap(&older.scope, &site.scope));
        let is_repeated = older.is_some_and(|older| older.scope == site.scope);
        if older.filter(differs).is_some() && site.takes && !is_default(tls) {
            merge.report(
                site,
                "Conflict",
                &format!("host {:?} already has another certificate or TLS backend", site.host),
            );
        }
        if !is_repeated {
            rules.push(TlsRule { scope: site.scope.clone(), tls: tls.clone() });
        }
    }
    rules
}

/// A canary gets the options of the rule that it joins, and is closed if it asks for other protection than that has.
fn add_canaries(merge: &mut Merge<'_>, host: &mut Host, sites: &[&Site]) {
    let has_regexes = precedence::has_regexes(sites);
    for (site, canary) in sites.iter().filter_map(|site| Some((site, site.canary.as_ref()?))) {
        for (position, (rank, matches, own)) in site.ranked(has_regexes).enumerate() {
            let is_primary = |rule: &&mut Rule| {
                (rule.matches == matches || site.canary_paths.get(position) == Some(&rule.matches.path))
                    && rule.route.source.starts_with("Ingress ")
            };
            coracle_budget::spend(host.rules.len());
            let primary = host.rules.iter_mut().find(is_primary).filter(|rule| rule.route.canary.is_none());
            let Some(primary) = primary.map(|rule| Arc::make_mut(&mut rule.route)) else {
                // The main Ingress need not have the form with a slash that a prefix implies.
                if !rank.is_written && rank.text.ends_with('/') {
                    continue;
                }
                let message =
                    format!("no Ingress without a canary has the host {:?} and a path of this canary", site.host);
                merge.report(site, "Conflict", &message);
                continue;
            };
            let mut backend = own.backends.first().cloned().unwrap_or_default();
            if let Some(other) = primary.backends.first().filter(|other| other.closed.is_none()) {
                (backend.http2, backend.tls) = (backend.http2 || other.http2, other.tls.clone());
                backend.for_https =
                    other.for_https.as_ref().map(|it| Box::new(Backend { tls: it.tls.clone(), ..backend.clone() }));
            }
            if own.protects_more_than(primary) {
                let message =
                    format!("a canary cannot have other protection than {}, so its requests get 503", primary.source);
                merge.report(site, "RouteClosed", &message);
                backend = backends::closed(503);
            }
            primary.canary = Some(Arc::new(Canary { backend, ..canary.clone() }));
        }
    }
}

/// In ingress-nginx, one Ingress with an expression or a rewrite makes all paths of its host ignore case. A protected path
/// may rely on that, if its backend ignores case too.
fn protect_in_any_case(host: &mut Host) {
    let is_ingress = |rule: &Rule| rule.route.source.starts_with("Ingress ");
    let has_regex = |rule: &Rule| matches!(rule.matches.path, PathMatch::Regex(_)) || rule.route.rewrite.is_some();
    if host.rules.iter().any(|rule| is_ingress(rule) && !rule.route.backends.is_empty() && has_regex(rule)) {
        for rule in host.rules.iter_mut().filter(|rule| is_ingress(rule) && rule.route.is_protected()) {
            rule.matches.ignores_case = true;
        }
    }
}

fn require_client_certificates(merge: &mut Merge<'_>, host: &mut Host, sites: &[&Site]) {
    let mut asking =
        sites.iter().filter(|site| site.canary.is_none()).filter_map(|site| Some((site, site.clients.as_ref()?)));
    let Some((site, wanted)) = asking.next() else { return };
    for (other, _) in asking.filter(|(_, clients)| clients.name != wanted.name) {
        let message = format!(
            "{} has other client authorities for host {:?}, so no client is admitted",
            site.origin.title, site.host
        );
        merge.report(other, "Conflict", &message);
    }
    // One handshake serves all Ingresses of the host, so the strictest limit holds.
    let alike = sites.iter().filter_map(|site| site.clients.as_ref()).filter(|clients| clients.name == wanted.name);
    let wanted = alike.min_by_key(|clients| clients.intermediates_max.unwrap_or(usize::MAX)).unwrap_or(wanted);

    let passes = host.rules.iter().any(|rule| rule.route.passes_client_certificate);
    for rule in
        host.rules.iter_mut().chain(host.server.as_deref_mut()).filter(|rule| rule.route.source.starts_with("Ingress "))
    {
        if !matches!(&rule.matches.path, PathMatch::Exact(path) | PathMatch::Start(path) | PathMatch::Prefix(path) if path.starts_with(ACME_PREFIX))
        {
            let route = Arc::make_mut(&mut rule.route);
            route.passes_client_certificate = passes;
            route.client_ca.get_or_insert_with(|| wanted.name.clone());
        }
    }
    if !host.tls.iter().any(|rule| overlap(&rule.scope, &site.scope)) {
        host.tls.push(TlsRule {
            scope: site.scope.clone(),
            tls: Tls::Terminate { certificates: Vec::new(), clients: None },
        });
    }
    for rule in host.tls.iter_mut().filter(|rule| rule.scope.ports.contains(&HTTPS_PORT) && !wanted.ca.is_empty()) {
        if let Tls::Terminate { clients, .. } = &mut rule.tls {
            clients.get_or_insert_with(|| wanted.clone());
        }
    }
}
