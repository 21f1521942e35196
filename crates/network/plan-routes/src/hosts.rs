//! Merges the sites of all objects into the hosts of the model.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api_meta::ObjectExt as _;
use coracle_budget::SET_ASIDE;
use foldhash::HashMap;

use crate::backends;
use crate::compile::{Context, HTTP_PORT, HTTPS_PORT};
use crate::ingress::ACME_PREFIX;
use crate::local_auth;
use crate::model::{ClientCertificates, Host, Match, PathMatch, Rule, Scope, Tls, TlsRule};
use crate::objects::{Item, Kind, annotation};
use crate::ownership::{self, ANY_HOST, Claim, Ledger, Ownership, SHARE_ANNOTATION};
use crate::route::{Canary, Route};

/// One object's rules for one host name.
pub(crate) struct Site<'a> {
    pub item: &'a Item,
    /// The object's position among all, oldest first.
    pub age: usize,
    pub host: String,
    /// The object whose namespace claims the name: a Gateway, if a route does not narrow its listener's name.
    pub claimant: &'a Item,
    /// See [`Claim`].
    pub via: Option<&'a str>,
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
}

impl<'a> Site<'a> {
    pub fn new(item: &'a Item, age: usize, host: &str, scope: &Arc<Scope>) -> Self {
        let (host, scope, rules) = (host.to_owned(), scope.clone(), Vec::new());
        Site {
            item,
            age,
            host,
            claimant: item,
            via: None,
            takes: true,
            scope,
            rules,
            tls: None,
            clients: None,
            canary: None,
            canary_paths: Vec::new(),
        }
    }

    fn key(&self) -> String {
        match (&*self.host, &self.scope.ports[..]) {
            ("", &[port]) if port != HTTP_PORT && port != HTTPS_PORT => format!("{ANY_HOST}:{port}"),
            ("", _) => ANY_HOST.to_owned(),
            (host, _) => host.to_owned(),
        }
    }
}

/// Fills the model's hosts and the ledger. Returns for each site why it is refused, if it is.
pub(crate) fn merge(
    context: &mut Context<'_>,
    ledger: Option<&Ledger>,
    shared: &[(&str, &str)],
) -> Vec<Option<String>> {
    let mut sites = Vec::from_iter(std::mem::take(&mut context.sites).into_iter().enumerate());
    sites.sort_by_key(|(_, site)| site.age);
    let keys = Vec::from_iter(sites.iter().map(|(_, site)| site.key()));
    let claims = Vec::from_iter(sites.iter().zip(&keys).map(|((_, site), key)| Claim {
        key,
        namespace: site.claimant.value.namespace(),
        via: site.via,
        takes: site.takes,
        one_label: site.scope.one_label,
        shares: annotation(&site.claimant.value, SHARE_ANNOTATION).unwrap_or_default(),
    }));
    let (ownership, refusals) = Ownership::resolve(ledger, &claims, shared);
    let (mut by_host, mut by_position) = (BTreeMap::<&str, Vec<&Site<'_>>>::new(), vec![None; sites.len()]);
    let mut hosts = BTreeMap::new();
    for ((position, site), verdict) in sites.iter().zip(refusals) {
        let refusal = verdict.unwrap_or_else(|fault| {
            // Without this site, a path that it protects could fall to another rule of the host.
            hosts.insert(site.host.clone(), Arc::new(closed_host()));
            let why = format!("host {:?} is not served: {fault}", site.host);
            context.report(site.item, SET_ASIDE, &why);
            Some(why)
        });
        match &refusal {
            None => by_host.entry(&site.host).or_default().push(site),
            Some(why) if site.takes || site.canary.is_some() => context.report(site.item, "HostNotOwned", why),
            Some(_) => {}
        }
        by_position[*position] = refusal;
    }
    by_host.retain(|name, _| !hosts.contains_key(*name));
    for (name, sites) in by_host {
        let items = Vec::from_iter(sites.iter().map(|site| site.item));
        let host = context.within_budget(&items, |context| merge_host(context, &sites, ownership.namespaces(name)));
        let host = host.unwrap_or_else(closed_host);
        hosts.insert(name.to_owned(), Arc::new(host));
    }
    let unshortened = local_auth::shorten(&mut hosts);
    for (_, site) in sites.iter().filter(|_| !unshortened.is_empty()) {
        if let Some(fault) = unshortened.get(&site.item.title()) {
            let why = format!("its auth-url is resolved by DNS, and not among the routes: {fault}");
            context.report(site.item, SET_ASIDE, &why);
        }
    }
    (context.plan.model.hosts, context.plan.ledger) = (hosts, ownership.ledger);
    by_position
}

/// Estimates the list of namespaces that each host of the object gets from its annotation.
pub(crate) fn guest_bytes(claimant: &Item) -> usize {
    // A name and its comma can be as short as two bytes.
    annotation(&claimant.value, SHARE_ANNOTATION).map_or(0, |list| list.len() * size_of::<String>() / 2)
}

/// A host that admits no namespace does not pass its requests on to wider rules.
fn closed_host() -> Host {
    Host { namespaces: Some(Vec::new()), ..Host::default() }
}

fn merge_host(context: &mut Context<'_>, sites: &[&Site<'_>], namespaces: Option<Vec<String>>) -> Host {
    let mut host = Host { rules: rules(context, sites), tls: tls_rules(context, sites), namespaces };
    if let Some(namespaces) = &mut host.namespaces {
        sites.iter().for_each(|site| ownership::add(namespaces, &site.scope.namespace));
    }
    add_canaries(context, &mut host, sites);
    protect_in_any_case(&mut host);
    require_client_certificates(context, &mut host, sites);
    host
}

/// Orders rules as both APIs ask: exact paths, longer paths, more conditions, and then older objects.
fn rules(context: &mut Context<'_>, sites: &[&Site<'_>]) -> Vec<Rule> {
    let primaries = sites.iter().filter(|site| site.canary.is_none());
    let mut all = Vec::from_iter(primaries.flat_map(|site| site.rules.iter().map(move |rule| (*site, rule))));
    all.sort_by_key(|(_, (length, matches, _))| {
        let kind = (matches!(matches.path, PathMatch::Exact(_)), matches.path != PathMatch::Any);
        Reverse((kind, *length, matches.method.is_some(), matches.headers.len(), matches.query.len()))
    });
    let mut first = HashMap::<&Match, (&Site<'_>, &Route)>::default();
    for &(site, (_, matches, route)) in all.iter().filter(|_| all.len() > 1) {
        let (older, older_route) = *first.entry(matches).or_insert((site, route));
        if route.backends.is_empty() && !route.redirects.is_empty() && route.redirects == older_route.redirects {
            continue;
        }
        let involves_ingress = [older, site].iter().any(|site| site.item.kind == Kind::Ingress);
        if older.age != site.age && site.takes && involves_ingress && overlap(&older.scope, &site.scope) {
            let what = match &matches.path {
                PathMatch::Any => format!("has the default backend of host {:?}", site.host),
                PathMatch::Prefix(path) if path.is_empty() => format!("already routes {}/", site.host),
                PathMatch::Exact(path) | PathMatch::Prefix(path) | PathMatch::Regex(path) => {
                    format!("already routes {}{path}", site.host)
                }
            };
            context.report(site.item, "Conflict", &format!("{} {what}", older.item.title()));
        }
    }
    let rule = |(site, (_, matches, route)): (&Site<'_>, &(usize, Match, Arc<Route>))| Rule {
        scope: site.scope.clone(),
        matches: matches.clone(),
        route: route.clone(),
    };
    all.into_iter().map(rule).collect()
}

fn overlap(one: &Scope, other: &Scope) -> bool {
    one.ports.iter().any(|port| other.ports.contains(port)) && one.addresses == other.addresses
}

fn tls_rules(context: &mut Context<'_>, sites: &[&Site<'_>]) -> Vec<TlsRule> {
    let mut rules = Vec::<TlsRule>::new();
    for (site, tls) in sites.iter().filter_map(|site| Some((site, site.tls.as_ref()?))) {
        let loaded = |keys: &[String]| Vec::from_iter(keys.iter().map(|key| context.plan.model.certificates.get(key)));
        let differs = |older: &&TlsRule| match (&older.tls, tls) {
            (Tls::Terminate { certificates: one, .. }, Tls::Terminate { certificates: other, .. }) => {
                loaded(one) != loaded(other)
            }
            (one, other) => one != other,
        };
        let older = rules.iter().find(|older| overlap(&older.scope, &site.scope));
        let is_repeated = older.is_some_and(|older| older.scope == site.scope);
        if older.filter(differs).is_some() && site.takes {
            context.report(
                site.item,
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
fn add_canaries(context: &mut Context<'_>, host: &mut Host, sites: &[&Site<'_>]) {
    for (site, canary) in sites.iter().filter_map(|site| Some((site, site.canary.as_ref()?))) {
        for (position, (_, matches, own)) in site.rules.iter().enumerate() {
            let is_primary = |rule: &&mut Rule| {
                (rule.matches == *matches || site.canary_paths.get(position) == Some(&rule.matches.path))
                    && rule.route.source.starts_with("Ingress ")
            };
            coracle_budget::spend(host.rules.len());
            let primary = host.rules.iter_mut().find(is_primary).filter(|rule| rule.route.canary.is_none());
            let Some(primary) = primary.map(|rule| Arc::make_mut(&mut rule.route)) else {
                let message =
                    format!("no Ingress without a canary has the host {:?} and a path of this canary", site.host);
                context.report(site.item, "Conflict", &message);
                continue;
            };
            let protection = |route: &Route| {
                let Route { closed, allow, deny, client_ca, basic_auth, external_auth, .. } = route.clone();
                (closed, allow, deny, client_ca, basic_auth, external_auth)
            };
            let mut backend = own.backends.first().cloned().unwrap_or_default();
            if let Some(other) = primary.backends.first().filter(|other| other.closed.is_none()) {
                (backend.http2, backend.tls) = (backend.http2 || other.http2, other.tls.clone());
            }
            if own.is_protected() && protection(own) != protection(primary) {
                let message =
                    format!("a canary cannot have other protection than {}, so its requests get 503", primary.source);
                context.report(site.item, "RouteClosed", &message);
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
    if host.rules.iter().any(|rule| is_ingress(rule) && has_regex(rule)) {
        for rule in host.rules.iter_mut().filter(|rule| is_ingress(rule) && rule.route.is_protected()) {
            rule.matches.ignores_case = true;
        }
    }
}

fn require_client_certificates(context: &mut Context<'_>, host: &mut Host, sites: &[&Site<'_>]) {
    let mut asking =
        sites.iter().filter(|site| site.canary.is_none()).filter_map(|site| Some((site, site.clients.as_ref()?)));
    let Some((site, wanted)) = asking.next() else { return };
    for (other, _) in asking.filter(|(_, clients)| clients.name != wanted.name) {
        let message = format!(
            "{} has other client authorities for host {:?}, so no client is admitted",
            site.item.title(),
            site.host
        );
        context.report(other.item, "Conflict", &message);
    }
    for rule in host.rules.iter_mut().filter(|rule| rule.route.source.starts_with("Ingress ")) {
        if !matches!(&rule.matches.path, PathMatch::Exact(path) | PathMatch::Prefix(path) if path.starts_with(ACME_PREFIX))
        {
            Arc::make_mut(&mut rule.route).client_ca.get_or_insert_with(|| wanted.name.clone());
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
