//! Turns an Ingress into sites.

pub(crate) mod annotations;
mod options;
mod protection;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api_meta::{ObjectExt as _, Value};

use self::annotations::Annotations;
use self::options::Options;
use self::protection::Protection;
use crate::backends::{self, Port};
use crate::compile::{Context, HTTP_PORT, HTTPS_PORT, REGEX_BYTES, RULE_BYTES, bytes_of};
use crate::hosts::{Site, guest_bytes};
use crate::model::{Match, PathMatch, Scope, Tls};
use crate::objects::{Item, list, port, text};
use crate::route::{Backend, BackendTls, Redirect, Route, Trust};
use crate::{access, normalize};

/// Where a certificate authority looks for the answer to an HTTP-01 challenge.
pub(crate) const ACME_PREFIX: &str = "/.well-known/acme-challenge/";
const ACME_SOLVER_PREFIX: &str = "cm-acme-http-solver-";
const REGEX_OPEN: &str = "^(?i:";
const REGEX_CLOSE: &str = ")";
const REGEX_CHARS: [char; 10] = ['*', '+', '?', '(', '[', '{', '|', '^', '$', '\\'];

struct Ingress<'r, 'a> {
    context: &'r mut Context<'a>,
    item: &'a Item,
    options: Options<'a>,
    protection: Protection,
    /// What each rule is charged.
    rule_bytes: usize,
    /// The hosts of its `tls` entries, each with its certificate if that is usable.
    tls: BTreeMap<&'a str, Option<String>>,
}

pub(crate) fn add<'a>(context: &mut Context<'a>, item: &'a Item) {
    let mut annotations = Annotations::of(&item.value);
    let mut options = options::read(context, &mut annotations);
    let protection = protection::read(context, &mut annotations, item, &mut options.route);
    let route = &mut options.route;
    if options.passthrough && (route.basic_auth.is_some() || route.client_ca.is_some() || protection.external.is_some())
    {
        annotations.close("ssl-passthrough", "leaves no way to authenticate requests");
    }
    annotations.finish();
    annotations.problems.iter().for_each(|(reason, message)| context.report(item, reason, message));
    let has_options = *route != Route::default() || protection.backend_tls.is_some();
    let rule_bytes = RULE_BYTES
        + if has_options { bytes_of(route) + bytes_of(&protection.backend_tls) } else { 0 }
        + protection.external.as_ref().map_or(0, protection::External::bytes)
        + options.rewrite_target.as_ref().map_or(0, String::len)
        + options.cookie.as_ref().map_or(0, options::Cookie::bytes)
        + options.canary.as_ref().map_or(0, |canary| REGEX_BYTES + bytes_of(canary));
    (route.source, route.closed) = (item.title(), annotations.closed.then_some(503));
    Ingress { context, item, options, protection, rule_bytes, tls: BTreeMap::new() }.add();
}

/// Replaces an Ingress that is set aside. Its hosts stay claimed and answer 503, so that a path that it protects does not
/// fall to an open rule of another Ingress.
pub(crate) fn add_closed<'a>(context: &mut Context<'a>, item: &'a Item) {
    let namespace = item.value.namespace().to_owned();
    let scope = Arc::new(Scope { namespace, ports: vec![HTTP_PORT, HTTPS_PORT], one_label: true, ..Scope::default() });
    let route = Arc::new(Route { source: item.title(), closed: Some(503), ..Route::default() });
    let origin = item.origin();
    let every_path = Match { path: PathMatch::Prefix(String::new()), ..Match::default() };

    for host in BTreeSet::from_iter(list(&item.value["spec"]["rules"]).iter().map(|rule| text(&rule["host"]))) {
        if !context.charge(item, RULE_BYTES + guest_bytes(item)) {
            break;
        }
        let rules = vec![(usize::MAX, every_path.clone(), route.clone())];
        context.sites.push(Site { rules, ..Site::new(&origin, host, &scope) });
    }
    context.listen(item, HTTP_PORT, false);
}

impl<'a> Ingress<'_, 'a> {
    fn add(mut self) {
        let (item, spec) = (self.item, &self.item.value["spec"]);
        let mut paths = BTreeMap::<&str, Vec<&Value>>::new();
        for rule in list(&spec["rules"]) {
            paths.entry(text(&rule["host"])).or_default().extend(list(&rule["http"]["paths"]));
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
        let first = paths.iter().find(|(host, _)| !host.is_empty()).map(|(_, paths)| paths.clone()).unwrap_or_default();
        for alias in &self.options.aliases {
            coracle_budget::spend(first.len());
            paths.entry(alias).or_insert_with(|| first.clone());
        }
        let origin = item.origin();
        let mut sites = BTreeMap::new();
        for (host, paths) in &paths {
            sites.insert((*host).to_owned(), self.site(Site::new(&origin, host, &scope), paths));
        }
        for host in
            paths.keys().filter(|host| self.options.www_redirect && host.contains('.') && !host.starts_with('*'))
        {
            let other = host.strip_prefix("www.").map_or_else(|| format!("www.{host}"), str::to_owned);
            let redirect = Redirect { status: 308, host: Some((*host).to_owned()), ..Redirect::default() };
            let route = Arc::new(Route { source: item.title(), redirects: vec![redirect], ..Route::default() });
            let site = Site { rules: vec![(0, Match::default(), route)], ..Site::new(&origin, &other, &scope) };
            sites.entry(other).or_insert(site);
        }
        if !spec["defaultBackend"].is_null()
            && !sites.contains_key("")
            && self.options.canary.is_none()
            && !self.tls.contains_key("")
        {
            let site = self.site(Site::new(&origin, "", &scope), &[]);
            sites.insert(String::new(), Site { takes: false, tls: None, clients: None, ..site });
        }
        for host in self.tls.keys() {
            sites.entry((*host).to_owned()).or_insert_with(|| Site::new(&origin, host, &scope));
        }
        // Each site has its own copy of these.
        let site_bytes = RULE_BYTES + guest_bytes(item) + self.options.canary.as_ref().map_or(0, bytes_of);
        for (host, mut site) in sites {
            if !self.context.charge(item, site_bytes + site.clients.as_ref().map_or(0, |clients| clients.ca.len())) {
                continue;
            }
            let key = self.tls.get(&*host).cloned().flatten();
            site.tls = site.tls.or(key.map(|key| Tls::Terminate { certificates: vec![key], clients: None }));
            if let Some(canary) = &self.options.canary {
                (site.takes, site.tls, site.canary) = (false, None, Some(canary.clone()));
            }
            self.context.sites.push(site);
        }
        self.context.listen(item, HTTP_PORT, false);
        if !list(&spec["tls"]).is_empty()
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
        for entry in list(&self.item.value["spec"]["tls"]) {
            let has_default = self.context.settings.default_certificate.is_some();
            let key = match access::own_secret(self.item.value.namespace(), text(&entry["secretName"])) {
                Some(secret) => self.context.certificate(self.item, &secret),
                None => Err((!has_default)
                    .then(|| "a TLS entry has no secretName, and there is no default certificate".to_owned())),
            };
            if let Err(Some(why)) = &key {
                self.context.report(self.item, "InvalidCertificate", why);
            }
            let listed = Vec::from_iter(list(&entry["hosts"]).iter().map(text));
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
        let (shared, default) = (self.route_of_host(&site.host), &self.item.value["spec"]["defaultBackend"]);
        for path in paths {
            let written = path["path"].as_str().filter(|path| !path.is_empty()).unwrap_or("/");
            if !self.context.charge(self.item, self.rule_bytes + written.len()) {
                break;
            }
            let is_challenge = written.starts_with(ACME_PREFIX)
                && text(&path["backend"]["service"]["name"]).starts_with(ACME_SOLVER_PREFIX);
            // cert-manager can add its solver to the application's Ingress, whose options are not meant for it.
            let mut route =
                if is_challenge { Route { source: shared.source.clone(), ..Route::default() } } else { shared.clone() };
            route.backends = vec![self.backend(&path["backend"], !is_challenge)];
            let found = match normalize(written) {
                Ok(normal) if is_challenge => Some(PathMatch::Exact(normal.into_owned())),
                _ => self.path_match(text(&path["pathType"]), written, &mut route),
            };
            let Some(path) = found else { continue };
            // A solver under another name has no certificate yet either.
            if written.starts_with(ACME_PREFIX.trim_end_matches('/')) {
                route.redirects.retain(|redirect| !redirect.only_plain);
            }
            if self.options.canary.is_some() {
                site.canary_paths.push(PathMatch::Regex([REGEX_OPEN, written, REGEX_CLOSE].concat()));
            }
            let (length, cookie_path) = match &path {
                PathMatch::Exact(path) | PathMatch::Prefix(path) if !path.is_empty() => (path.len(), path.as_str()),
                PathMatch::Regex(_) => (written.trim_end_matches('/').len(), "/"),
                _ => (0, "/"),
            };
            if !is_challenge {
                self.finish_route(&mut route, written, cookie_path);
            }
            site.rules.push((length, Match { path, ..Match::default() }, Arc::new(route)));
        }
        if !default.is_null() && self.context.charge(self.item, self.rule_bytes) {
            let mut route = Route { backends: vec![self.backend(default, true)], ..shared.clone() };
            self.finish_route(&mut route, "", "/");
            site.rules.push((0, Match::default(), Arc::new(route)));
        }
        if self.options.passthrough {
            let root = site.rules.iter().min_by_key(|(length, ..)| *length).map(|(_, _, route)| Route::clone(route));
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
        if site.rules.iter().any(takes_all) || (has_no_paths && list(&self.item.value["spec"]["rules"]).is_empty()) {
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
        let asked = self.options.ssl_redirect.unwrap_or_else(|| self.context.classes.redirects(&self.item.value));
        if self.options.force_ssl_redirect || (asked && (self.options.passthrough || self.has_tls(host))) {
            let redirect =
                Redirect { status: 308, only_plain: true, scheme: Some("https".to_owned()), ..Redirect::default() };
            route.redirects.insert(0, redirect);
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

    fn path_match(&mut self, kind: &str, written: &str, route: &mut Route) -> Option<PathMatch> {
        let has_operators = written.contains(REGEX_CHARS);
        let is_regex = (self.options.use_regex && (kind != "Exact" || has_operators))
            || (self.options.rewrite_target.is_some() && has_operators);
        if is_regex && written != "/" {
            self.context.charge(self.item, REGEX_BYTES).then_some(())?;
            let why = match self.context.patterns.check(REGEX_OPEN, written, REGEX_CLOSE) {
                Ok(source) => return Some(PathMatch::Regex(source)),
                Err(why) => why,
            };
            // Its requests must not reach a rule that is open to all.
            let start = String::from_iter(
                written.chars().take_while(|&c| c.is_ascii_alphanumeric() || "/-_".contains(c)).take(100),
            );
            let closes = route.is_protected();
            let result = if closes {
                format!("paths that start with {start:?} answer 503")
            } else {
                "it has no effect".to_owned()
            };
            self.context.report(self.item, "InvalidPath", &format!("{why}, so {result}"));
            route.closed = Some(503);
            return closes.then(|| PathMatch::Regex(format!("^(?i:{start})")));
        }
        // Other controllers read `/*` as all that follows.
        let literal = written
            .strip_suffix('*')
            .filter(|path| kind == "ImplementationSpecific" && path.ends_with('/'))
            .unwrap_or(written);
        if literal.contains(['*', '(', '[', '|']) && self.options.canary.is_none() {
            let message = format!(
                "the path {written:?} is taken literally; {}use-regex makes it a regular expression",
                annotations::NGINX
            );
            self.context.report(self.item, "InvalidPath", &message);
        }
        let Ok(path) = normalize(literal) else {
            self.context.report(self.item, "InvalidPath", &format!("no request can have the path {written:?}"));
            return None;
        };
        Some(if kind == "Exact" {
            PathMatch::Exact(path.into_owned())
        } else {
            PathMatch::Prefix(path.trim_end_matches('/').to_owned())
        })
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
