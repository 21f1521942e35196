//! Turns an Ingress into sites.

pub(crate) mod annotations;
pub(crate) mod honored;
pub(crate) mod nginx;
mod options;
mod paths;
mod protection;
mod snippets;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api_meta::{ObjectExt as _, Value};
use coracle_well_known::names::ACME;

use self::annotations::Annotations;
use self::options::Options;
use self::protection::Protection;
use crate::access;
use crate::backends::{self, Port};
use crate::compile::{Context, HTTP_PORT, HTTPS_PORT, REGEX_BYTES, RULE_BYTES, bytes_of};
use crate::hosts::{Site, guest_bytes};
use crate::model::{Match, PathMatch, Scope, Tls};
use crate::objects::{Item, port, text};
use crate::precedence::Server;
use crate::route::{Backend, BackendTls, Redirect, Route, Trust};

/// Where a certificate authority looks for the answer to an HTTP-01 challenge.
pub(crate) const ACME_PREFIX: &str = "/.well-known/acme-challenge/";
pub(crate) const REGEX_CHARS: [char; 10] = ['*', '+', '?', '(', '[', '{', '|', '^', '$', '\\'];

struct Ingress<'r, 'a> {
    context: &'r mut Context<'a>,
    item: &'a Item,
    options: Options<'a>,
    protection: Protection,
    server: Option<Arc<Server>>,
    closes_hosts: bool,
    /// What each rule is charged.
    rule_bytes: usize,
    /// The hosts of its `tls` entries, each with its certificate if that is usable.
    tls: BTreeMap<&'a str, Option<String>>,
}

pub(crate) fn add<'a>(context: &mut Context<'a>, item: &'a Item) {
    let mut annotations = Annotations::of(&item.value);
    let defaults = context.classes.defaults(&item.value);
    let mut options = options::read(context, &mut annotations, defaults);
    let protection = protection::read(context, &mut annotations, item, &mut options.route);
    let route = &mut options.route;
    route.snippet = snippets::configuration(context, &mut annotations, route.is_nginx);
    let bare = Route { source: item.title(), is_nginx: route.is_nginx, ..Route::default() };
    let server = snippets::server(context, &mut annotations, bare).map(Arc::new);

    let has_guard = route.snippet.as_ref().is_some_and(|snippet| snippet.guards())
        || server.as_ref().is_some_and(|server| server.route.is_protected() || !server.locations.literal.is_empty());
    let authenticates = route.basic_auth.is_some() || route.client_ca.is_some() || protection.external.is_some();
    if options.passthrough && (authenticates || has_guard) {
        annotations.close("ssl-passthrough", "leaves no way to authenticate requests");
    }
    let has_secret = item.value["spec"]["tls"].items().iter().any(|entry| !text(&entry["secretName"]).is_empty());
    if annotations.parsed(ACME, "true or false", |value| value.parse().ok()) == Some(true) && !has_secret {
        annotations.warn(ACME, "has no effect without a secretName in spec.tls");
    }
    annotations.finish(options.rewrite_target.is_some());
    for source in snippets::regexes(route, server.as_deref()) {
        context.charge_regex(item, source);
    }
    annotations.problems.iter().for_each(|(reason, message)| context.report(item, reason, message));
    let has_options = *route != Route::default() || protection.backend_tls.is_some();
    let rule_bytes = RULE_BYTES
        + if has_options { bytes_of(route) + bytes_of(&protection.backend_tls) } else { 0 }
        + protection.external.as_ref().map_or(0, protection::External::bytes)
        + route.snippet.as_ref().map_or(0, |snippet| snippet.fixed_bytes())
        + options.rewrite_target.as_ref().map_or(0, String::len)
        + options.cookie.as_ref().map_or(0, options::Cookie::bytes)
        + options.canary.as_ref().map_or(0, |canary| REGEX_BYTES + bytes_of(canary));
    (route.source, route.closed) = (item.title(), annotations.closed.then_some(503));
    let closes_hosts = annotations.closes_hosts && options.canary.is_none();
    Ingress { context, item, options, protection, server, closes_hosts, rule_bytes, tls: BTreeMap::new() }.add();
}

/// Replaces an Ingress that is left out. Its hosts stay claimed and answer 503, so that a path that it protects does not
/// fall to an open rule of another Ingress.
pub(crate) fn add_closed<'a>(context: &mut Context<'a>, item: &'a Item) {
    let namespace = item.value.namespace().to_owned();
    let scope = Arc::new(Scope { namespace, ports: vec![HTTP_PORT, HTTPS_PORT], one_label: true, ..Scope::default() });
    let origin = item.origin();
    let spec = &item.value["spec"];
    let has_tls = !spec["tls"].items().is_empty();
    let tls = has_tls.then(|| Tls::Terminate { certificates: Vec::new(), clients: None });

    let mut hosts = BTreeSet::from_iter(spec["rules"].items().iter().map(|rule| text(&rule["host"])));
    hosts.extend(hosts.is_empty().then_some(""));
    hosts.extend(options::aliases(&mut Annotations::of(&item.value)));
    for host in hosts {
        if !context.charge(item, RULE_BYTES + guest_bytes(item)) {
            break;
        }
        context.sites.push(Site { closes_host: true, tls: tls.clone(), ..Site::new(&origin, host, &scope) });
    }
    context.listen(item, HTTP_PORT, false);
    if has_tls {
        context.listen(item, HTTPS_PORT, true);
    }
}

impl<'a> Ingress<'_, 'a> {
    fn add(mut self) {
        let item = self.item;
        let spec = &self.item.value["spec"];
        let mut paths = BTreeMap::<&str, Vec<&Value>>::new();
        for rule in spec["rules"].items() {
            paths.entry(text(&rule["host"])).or_default().extend(rule["http"]["paths"].items());
        }
        if paths.is_empty() {
            paths.insert("", Vec::new());
        }
        self.read_certificates(&Vec::from_iter(paths.keys().copied()));
        let ports = if self.options.https_only { vec![HTTPS_PORT] } else { vec![HTTP_PORT, HTTPS_PORT] };
        let scope = Arc::new(Scope {
            namespace: item.value.namespace().to_owned(),
            ports,
            one_label: true,
            ..Scope::default()
        });

        let main = paths.keys().copied().find(|host| !host.is_empty());
        let first = main.and_then(|host| paths.get(host)).cloned().unwrap_or_default();
        let aliases = BTreeSet::from_iter(self.options.aliases.iter().copied().filter(|it| !paths.contains_key(it)));
        for &alias in &aliases {
            coracle_budget::spend(first.len());
            paths.insert(alias, first.clone());
        }
        let alias_of = main.filter(|_| self.options.route.is_nginx).map(str::to_owned);
        let alias_scope = Arc::new(Scope { alias_of, ..Scope::clone(&scope) });

        let origin = item.origin();
        let mut sites = BTreeMap::new();
        for (host, paths) in &paths {
            let mut site = Site::new(&origin, host, if aliases.contains(host) { &alias_scope } else { &scope });
            if aliases.contains(host) && !self.options.route.is_nginx {
                site.alias_of = main.map(str::to_owned);
            }
            sites.insert((*host).to_owned(), self.site(site, paths));
        }
        for host in
            paths.keys().filter(|host| self.options.www_redirect && host.contains('.') && !host.starts_with('*'))
        {
            let other = host.strip_prefix("www.").map_or_else(|| format!("www.{host}"), str::to_owned);
            let redirect = Redirect {
                status: 308,
                host: Some((*host).to_owned()),
                drops_slash: self.options.route.is_nginx,
                ..Redirect::default()
            };
            let route = Arc::new(Route { source: item.title(), redirects: vec![redirect], ..Route::default() });
            let site = Site { rules: vec![(0, Match::default(), route)], ..Site::new(&origin, &other, &scope) };
            sites.entry(other).or_insert(site);
        }
        if !spec["defaultBackend"].is_null()
            && !self.options.route.is_nginx
            && !sites.contains_key("")
            && self.options.canary.is_none()
            && !self.tls.contains_key("")
        {
            let site = self.site(Site::new(&origin, "", &scope), &[]);
            sites.insert(
                String::new(),
                Site { takes: false, tls: None, clients: None, server: None, closes_host: false, ..site },
            );
        }
        for host in self.tls.keys() {
            sites.entry((*host).to_owned()).or_insert_with(|| Site::new(&origin, host, &scope));
        }
        self.finish_sites(sites);
    }

    fn finish_sites(&mut self, mut sites: BTreeMap<String, Site>) {
        let item = self.item;
        let is_nginx = self.options.route.is_nginx;
        if is_nginx {
            self.choose_certificates(&mut sites);
        }

        // Each site has its own copy of these.
        let site_bytes = RULE_BYTES
            + guest_bytes(item)
            + snippets::bytes(&self.options.route, self.server.as_deref())
            + self.options.canary.as_ref().map_or(0, bytes_of);
        for (host, mut site) in sites {
            if !self.context.charge(item, site_bytes + site.clients.as_ref().map_or(0, |clients| clients.ca.len())) {
                continue;
            }
            let key = self.tls.get(&*host).cloned().flatten().filter(|_| !is_nginx);
            site.tls = site.tls.or(key.map(|key| Tls::Terminate { certificates: vec![key], clients: None }));
            if let Some(canary) = &self.options.canary {
                (site.takes, site.tls, site.canary) = (false, None, Some(canary.clone()));
            }
            self.context.sites.push(site);
        }
        self.context.listen(item, HTTP_PORT, false);
        if is_nginx
            || !item.value["spec"]["tls"].items().is_empty()
            || self.options.passthrough
            || self.context.settings.default_certificate.is_some()
        {
            self.context.listen(item, HTTPS_PORT, true);
        }
    }

    /// An entry without hosts covers those of the rules.
    fn read_certificates(&mut self, rule_hosts: &[&'a str]) {
        // Whether an earlier entry without hosts had a certificate. A later one matters only if it is the first that has.
        let mut covered = None;
        for entry in self.item.value["spec"]["tls"].items() {
            let has_default = self.context.settings.default_certificate.is_some();
            let key = match access::own_secret(self.item.value.namespace(), text(&entry["secretName"])) {
                Some(secret) => self.context.certificate(self.item, &secret),
                None => Err((!has_default)
                    .then(|| "a TLS entry has no secretName, and there is no default certificate".to_owned())),
            };
            if let Err(Some(why)) = &key {
                self.context.report(self.item, "InvalidCertificate", why);
            }
            let listed = Vec::from_iter(entry["hosts"].items().iter().map(text));
            if listed.is_empty() {
                if covered >= Some(key.is_ok()) {
                    continue;
                }
                covered = Some(key.is_ok());
            }
            let hosts = if listed.is_empty() { [rule_hosts, &self.options.aliases].concat() } else { listed };
            for host in hosts {
                let used = self.tls.entry(host).or_default();
                *used = used.take().or_else(|| key.clone().ok());
            }
        }
    }

    fn site(&mut self, mut site: Site, paths: &[&Value]) -> Site {
        let shared = self.route_of_host(&site.host);
        let default = &self.item.value["spec"]["defaultBackend"];
        site.nginx = shared.is_nginx.then(Box::default);
        site.closes_host = self.closes_hosts;
        site.server.clone_from(&self.server);
        for path in paths {
            if !self.context.charge(self.item, self.rule_bytes + text(&path["path"]).len()) {
                break;
            }
            self.add_path(&mut site, path, &shared);
        }
        if let Some(nginx) = &mut site.nginx
            && !site.host.is_empty()
            && self.context.charge(self.item, self.rule_bytes)
        {
            nginx.fallback = Some(Arc::new(Route { backends: vec![backends::closed(404)], ..shared.clone() }));
        }
        if !default.is_null() && self.context.charge(self.item, self.rule_bytes) {
            let mut route = Route { backends: vec![self.backend(default, true)], ..shared.clone() };
            route.host = route.host.map(|template| self.virtual_host(&template, default));
            self.finish_route(&mut route, "", "/");
            site.rules.push((0, Match::default(), Arc::new(route)));
        }
        if self.options.passthrough {
            let root = site.ranked(true).min_by_key(|(rank, ..)| rank.length).map(|(_, _, route)| Route::clone(&route));
            site.tls = root.map(|mut route| {
                route.backends.iter_mut().for_each(|backend| backend.tls = None);
                Tls::Passthrough(Arc::new(route))
            });
        }
        if self.options.canary.is_none() && !self.options.passthrough {
            self.add_redirects(&mut site, shared, paths.is_empty());
        }
        site.clients.clone_from(&self.protection.clients);
        site
    }

    /// As in ingress-nginx, `app-root` needs no rule for `/`, and a host without paths can redirect all of them.
    fn add_redirects(&mut self, site: &mut Site, mut route: Route, has_no_paths: bool) {
        let takes_all = |(_, matches, _): &(usize, Match, Arc<Route>)| match &matches.path {
            PathMatch::Prefix(path) => path.is_empty(),
            path => *path == PathMatch::Any,
        };
        if site.rules.iter().any(takes_all) || (has_no_paths && self.item.value["spec"]["rules"].items().is_empty()) {
            return;
        }
        if let Some(target) = self.options.rewrite_target.as_ref().filter(|_| has_no_paths) {
            options::apply_rewrite(&mut route, target);
        }
        let redirects = |path: Option<&str>| {
            route.redirects.iter().any(|redirect| !redirect.only_plain && redirect.only_path.as_deref() == path)
        };
        let (length, path) = if has_no_paths && redirects(None) {
            (0, PathMatch::Any)
        } else if redirects(Some("/")) {
            (1, PathMatch::Exact("/".to_owned()))
        } else {
            return;
        };
        if self.context.charge(self.item, self.rule_bytes) {
            site.rules.push((length, Match { path, ..Match::default() }, Arc::new(route)));
        }
    }

    /// Returns whether a `tls` entry has the host, a wildcard over it, or any host.
    fn has_tls(&self, host: &str) -> bool {
        let mut wildcards = host.match_indices('.').map(|(dot, _)| format!("*{}", &host[dot..]));
        self.tls.contains_key("")
            || self.tls.contains_key(host)
            || wildcards.any(|name| self.tls.contains_key(name.as_str()))
    }

    /// Returns what the routes of one host share.
    fn route_of_host(&mut self, host: &str) -> Route {
        coracle_budget::produce(self.rule_bytes);
        let mut route = self.options.route.clone();
        let Options { ssl_redirect, force_ssl_redirect, passthrough, drops_slash, .. } = self.options;
        if force_ssl_redirect || (ssl_redirect && (route.is_nginx || passthrough || self.has_tls(host))) {
            let only_with_tls = route.is_nginx && !force_ssl_redirect;
            let scheme = Some("https".to_owned());
            let redirect =
                Redirect { status: 308, only_plain: true, only_with_tls, drops_slash, scheme, ..Redirect::default() };
            // In ingress-nginx it is made by Lua, which runs after the other redirects.
            route.redirects.insert(if route.is_nginx { route.redirects.len() } else { 0 }, redirect);
        }
        match self
            .protection
            .external
            .as_ref()
            .map(|external| external.resolve(self.context, self.item.value.namespace(), host))
        {
            Some(Ok(auth)) => route.external_auth = Some(Arc::new(auth)),
            Some(Err(why)) => {
                route.closed = Some(503);
                if let Some(why) = why {
                    self.context.report(
                        self.item,
                        "RouteClosed",
                        &format!("auth-url: {why}, so the routes of {host:?} answer 503"),
                    );
                }
            }
            None => {}
        }
        route
    }

    /// `written` is empty for a default backend, whose requests are not rewritten.
    fn finish_route(&self, route: &mut Route, written: &str, cookie_path: &str) {
        if let Some(target) =
            self.options.rewrite_target.as_ref().filter(|target| *target != written && !written.is_empty())
        {
            options::apply_rewrite(route, target);
        }
        if let Some(cookie) = &self.options.cookie {
            route.affinity = Some(Arc::new(cookie.affinity(cookie_path)));
        }
    }

    fn backend(&mut self, backend: &Value, has_options: bool) -> Backend {
        let service = &backend["service"];
        let wanted = port(&service["port"]["number"])
            .filter(|number| *number > 0)
            .map_or(Port::Name(text(&service["port"]["name"])), Port::Number);
        let resolved = match service["name"].as_str() {
            Some(name) => self.context.service(self.item.value.namespace(), name, wanted),
            None => Err(Some("only Services are supported as backends".to_owned())),
        };
        match resolved {
            Ok(resolved) if has_options && self.protection.follows_scheme => {
                let plain = Backend { http2: false, ..resolved.backend };
                let secure = Backend { tls: self.protection.backend_tls.clone(), ..plain.clone() };
                Backend { for_https: Some(Box::new(secure)), ..plain }
            }
            Ok(resolved) if has_options && self.protection.names_protocol => {
                Backend { http2: self.protection.http2, tls: self.protection.backend_tls.clone(), ..resolved.backend }
            }
            Ok(resolved) => {
                let tls =
                    resolved.wants_tls.then(|| Arc::new(BackendTls { trust: Trust::Any, ..BackendTls::default() }));
                Backend { tls, ..resolved.backend }
            }
            Err(why) => {
                why.iter().for_each(|why| self.context.report(self.item, "InvalidBackend", why));
                backends::closed(503)
            }
        }
    }
}
