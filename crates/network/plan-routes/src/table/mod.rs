//! Finds the route of a request, and computes its redirect, its rewritten path and its backend.

mod locate;

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};

use foldhash::HashMap;

use crate::compile::HTTPS_PORT;
use crate::model::{Host, PathMatch, Rule, Scope, TextMatch, Tls};
use crate::path::{self, BadPath};
use crate::pattern::{Budget, Compiled, Pattern, may_have_alternatives};
use crate::request::Request;
use crate::route::{Backend, Canary, PathRewrite, Redirect, Route};
use crate::shared_map::SharedMap;
use crate::snippet::Outcome;
use crate::snippet::evaluate::Means;
use crate::text::Text;

/// The hosts of a [`crate::Model`], indexed. A lookup reads only rules whose path can match, and allocates only for
/// snippets and unusual paths.
#[derive(Debug, Default)]
pub struct Table {
    /// A wildcard's key has no `*`, so that it is a suffix of the names that it covers.
    hosts: SharedMap<Arc<Index>>,
    /// What is indexed.
    source: SharedMap<Arc<Host>>,
    /// Passed from each table to the next. No lookup takes the lock.
    compiled: Arc<Mutex<Compiled>>,
}

/// The rule that a request matched.
#[derive(Debug, Clone)]
pub struct Found<'a> {
    /// What happens to the request.
    pub route: &'a Arc<Route>,
    /// What snippets have decided, if there are any.
    pub outcome: Option<Box<Outcome>>,
    table: &'a Table,
    rule: &'a Rule,
    index: &'a Index,
}

#[derive(Debug)]
struct Index {
    host: Arc<Host>,
    /// The positions of rules, by the whole segments that their paths start with, in lower case if case is ignored.
    literal: HashMap<String, Vec<usize>>,
    folded: HashMap<String, Vec<usize>>,
    /// No key is longer.
    key_bytes_max: usize,
    regexes: HashMap<String, Arc<Pattern>>,
    /// See [`Host::guards`].
    guards: Option<Box<Index>>,
}

/// Expressions are indexed by at most this much of their start, so that a lookup can fold its case on the stack.
const REGEX_KEY_BYTES_MAX: usize = 128;

/// For a request that is too long for the expressions that it must be compared with. No later rule may take it: the
/// right one might have refused it.
static TOO_LONG: LazyLock<Rule> =
    LazyLock::new(|| Rule { route: Arc::new(Route { closed: Some(414), ..Route::default() }), ..Rule::default() });

impl Table {
    /// Indexes the hosts. It takes over from `previous` the hosts and expressions that did not change.
    pub fn new(hosts: &SharedMap<Arc<Host>>, previous: &Table) -> Table {
        let mut table =
            Table { hosts: previous.hosts.clone(), source: hosts.clone(), compiled: previous.compiled.clone() };
        let mut compiled = previous.compiled.lock().unwrap_or_else(PoisonError::into_inner);
        table.hosts.apply(previous.source.diff(hosts).into_iter().map(|(name, host)| {
            let key = name.trim_start_matches('*');
            (key.to_owned(), host.map(|host| Arc::new(Index::new(&host, &mut compiled))))
        }));
        table
    }

    /// Returns the rule for a request. The answer is 404 if there is none.
    pub fn route(&self, request: &Request<'_>) -> Option<Found<'_>> {
        self.route_with_id(request, &String::new, None)
    }

    /// Like [`Table::route`], with the value of the variable `$req_id`, and the target as the client sent it if
    /// the proxy had to encode some of its bytes.
    pub fn route_with_id(
        &self,
        request: &Request<'_>,
        request_id: &dyn Fn() -> String,
        sent_target: Option<&[u8]>,
    ) -> Option<Found<'_>> {
        let budget = Budget::default();
        let budget_of_guards = Budget::default();
        self.find((request.local, request.port).into(), request.host, |index, applies| {
            let means = Means { budget: &budget, request_id, sent_target };
            let own = index.locate(request, applies, means);
            let (index, located) = match own.as_ref().and_then(|(rule, _)| self.aliased(&rule.scope)) {
                Some(main) => (main, main.locate(request, applies, means)),
                None => (index, own),
            };

            let means = Means { budget: &budget_of_guards, request_id, sent_target };
            let (index, located) = match self.locate_guard(index, request, applies, means) {
                Some((guards, guard)) if locate::overrules(&guard, located.as_ref(), request) => (guards, Some(guard)),
                _ => (index, located),
            };

            let is_too_long = budget.is_exceeded() || budget_of_guards.is_exceeded();
            let (rule, outcome) = if is_too_long { (&*TOO_LONG, None) } else { located? };
            Some(Found { route: &rule.route, outcome, table: self, rule, index })
        })
    }

    /// Returns whether a server name needs a handshake even without a certificate: it redirects clients to HTTPS, or has
    /// the semantics of ingress-nginx.
    pub fn expects_tls(&self, local: SocketAddr, server_name: &str) -> bool {
        let redirects = |rule: &Rule| rule.route.redirects.iter().any(|redirect| redirect.only_plain);
        self.find(local, server_name, |index, _| Some(index.host.is_nginx || index.host.rules.iter().any(redirects)))
            == Some(true)
    }

    /// Returns what happens to a TLS connection, by its server name in lower case, which is empty without SNI.
    /// If there is no rule, the handshake uses the default certificate, or fails.
    pub fn tls(&self, local: SocketAddr, server_name: &str) -> Option<&Tls> {
        self.find(local, server_name, |index, applies| {
            index.host.tls.iter().find(|rule| applies(&rule.scope)).map(|rule| &rule.tls)
        })
    }

    /// Returns the rule that ingress-nginx would choose, if the host has guards in a class with other semantics.
    fn locate_guard<'a>(
        &'a self,
        index: &'a Index,
        request: &Request<'_>,
        applies: &dyn Fn(&Scope) -> bool,
        means: Means<'_>,
    ) -> Option<(&'a Index, locate::Located<'a>)> {
        let guards = index.guards.as_deref()?;
        let located = guards.locate(request, applies, means)?;
        let Some(main) = self.aliased(&located.0.scope) else { return Some((guards, located)) };

        let guards = main.guards.as_deref()?;
        Some((guards, guards.locate(request, applies, means)?))
    }

    /// Returns the host that an alias stands for. A namespace cannot give a name to a host that it may not use.
    fn aliased(&self, scope: &Scope) -> Option<&Index> {
        let main: &Index = self.hosts.get(scope.alias_of.as_deref()?.trim_start_matches('*'))?;
        // A host that admits no namespace is closed, and so are its aliases.
        let admits = |all: &Vec<String>| all.is_empty() || all.contains(&scope.namespace);
        main.host.namespaces.as_ref().is_none_or(admits).then_some(main)
    }

    /// Tries the name, the wildcards that cover it from the longest, and the rules for any host.
    fn find<'a, T>(
        &'a self,
        local: SocketAddr,
        name: &str,
        pick: impl Fn(&'a Index, &dyn Fn(&Scope) -> bool) -> Option<T>,
    ) -> Option<T> {
        let suffixes = name.match_indices('.').map(|(dot, _)| &name[dot..]).enumerate();
        let keys = std::iter::once((0, name)).chain(suffixes).chain([(0, "")]);
        let mut namespaces = None;
        for (depth, key) in keys {
            let Some(index) = self.hosts.get(key) else { continue };
            let applies = |scope: &Scope| {
                scope.ports.contains(&local.port())
                    && (scope.addresses.is_empty() || scope.addresses.contains(&local.ip().to_canonical()))
                    && (depth == 0 || !scope.one_label)
                    && namespaces.is_none_or(|admitted: &Vec<String>| admitted.contains(&scope.namespace))
                    && !scope.except.iter().any(|pattern| covers(pattern, name))
            };
            if let Some(found) = pick(index, &applies) {
                return Some(found);
            }
            namespaces = namespaces.or(index.host.namespaces.as_ref());
        }
        None
    }
}

/// Returns whether a name, a wildcard or the empty string covers a name or a wildcard.
pub(crate) fn covers(pattern: &str, name: &str) -> bool {
    pattern.is_empty() || pattern == name || pattern.strip_prefix('*').is_some_and(|suffix| name.ends_with(suffix))
}

pub(crate) fn starts_with(path: &str, start: &str, ignores_case: bool) -> bool {
    path.get(..start.len()).is_some_and(|head| head == start || (ignores_case && head.eq_ignore_ascii_case(start)))
}

impl Index {
    fn new(host: &Arc<Host>, compiled: &mut Compiled) -> Index {
        let (literal, folded, regexes) = Default::default();
        let guards = host.guards.as_ref().map(|guards| Box::new(Index::new(guards, compiled)));
        let mut index = Index { host: host.clone(), literal, folded, key_bytes_max: 0, regexes, guards };
        for (position, rule) in host.rules.iter().enumerate() {
            let (map, key) = match &rule.matches.path {
                PathMatch::Exact(path) | PathMatch::Prefix(path)
                    if rule.matches.ignores_case && path.len() <= REGEX_KEY_BYTES_MAX =>
                {
                    (&mut index.folded, path.to_ascii_lowercase())
                }
                PathMatch::Exact(path) | PathMatch::Prefix(path) => (&mut index.literal, path.clone()),
                PathMatch::Start(start) => {
                    let end = start.rfind('/').filter(|end| *end <= REGEX_KEY_BYTES_MAX).unwrap_or(0);
                    (&mut index.folded, start[..end].to_ascii_lowercase())
                }
                PathMatch::Any => (&mut index.literal, String::new()),
                PathMatch::Regex(source) => (&mut index.folded, regex_key(source)),
            };
            index.key_bytes_max = index.key_bytes_max.max(key.len());
            map.entry(key).or_default().push(position);
        }
        for source in host.rules.iter().chain(host.server.as_deref()).flat_map(regexes_of) {
            // The compiler lets no invalid expression into a model.
            if let Some(regex) = compiled.get(source) {
                index.regexes.insert(source.clone(), regex);
            }
        }
        index
    }

    fn first(&self, request: &Request<'_>, applies: &dyn Fn(&Scope) -> bool, budget: &Budget) -> Option<&Rule> {
        let path = request.path;
        let rules = &self.host.rules;
        let mut best = rules.len();
        let mut try_all = |positions: Option<&Vec<usize>>| {
            let mut earlier = positions.into_iter().flatten().take_while(|&&position| position < best);
            let found = earlier
                .find(|&&position| applies(&rules[position].scope) && self.matches(&rules[position], request, budget));
            best = found.copied().unwrap_or(best);
        };
        let head = &path.as_bytes()[..path.len().min(self.key_bytes_max + 1)];
        let slashes = (0..head.len()).rev().filter(|&at| head[at] == b'/');
        for end in std::iter::once(path.len()).chain(slashes).filter(|&end| end <= self.key_bytes_max) {
            try_all(self.literal.get(&path[..end]));
            if !self.folded.is_empty() && end <= REGEX_KEY_BYTES_MAX {
                let folded = &mut [0; REGEX_KEY_BYTES_MAX][..end];
                folded.copy_from_slice(&head[..end]);
                folded.make_ascii_lowercase();
                try_all(str::from_utf8(folded).ok().and_then(|key| self.folded.get(key)));
            }
        }
        rules.get(best)
    }

    fn matches(&self, rule: &Rule, request: &Request<'_>, budget: &Budget) -> bool {
        let matches = &rule.matches;
        let meets = |wanted: &TextMatch, value: &[u8]| self.meets(wanted, value, budget);
        let has_parameter = |(name, wanted): &(String, TextMatch)| match request.parameter(name) {
            Some(value) if value.contains(['%', '+']) => {
                meets(wanted, &Vec::from_iter(path::decode(&value.replace('+', " ")).map(|(_, byte)| byte)))
            }
            value => value.is_some_and(|value| meets(wanted, value.as_bytes())),
        };
        let has_header = |(name, wanted): &(String, TextMatch)| match name.as_str() {
            "host" => meets(wanted, request.authority.as_bytes()),
            name => request.headers.get_all(name).iter().any(|value| meets(wanted, value.as_bytes())),
        };
        // The index has compared the start of a literal path.
        (match &matches.path {
            PathMatch::Exact(path) => path.len() == request.path.len(),
            PathMatch::Prefix(_) | PathMatch::Any => true,
            PathMatch::Start(start) => starts_with(request.path, start, matches.ignores_case),
            PathMatch::Regex(source) => self.path_matches(source, request.path, &rule.route, budget),
        }) && matches.method.as_ref().is_none_or(|method| method == request.method)
            && matches.headers.iter().all(has_header)
            && matches.query.iter().all(has_parameter)
    }

    /// nginx's expressions see the decoded path, and others the encoded one. For a protected route, either is enough.
    fn path_matches(&self, source: &str, path: &str, route: &Route, budget: &Budget) -> bool {
        let is_match = |path: &[u8]| self.is_match(source, path, budget);
        if !path.contains('%') {
            return is_match(path.as_bytes());
        }

        let is_protected = route.is_protected();
        if (is_protected || !route.is_nginx) && is_match(path.as_bytes()) {
            return true;
        }
        (is_protected || route.is_nginx) && {
            budget.add(path.len());
            let decoded = Text::of_path(if budget.is_exceeded() { "" } else { path }).bytes;
            is_match(&decoded) || decoded.strip_suffix(b"\n").is_some_and(is_match)
        }
    }

    fn meets(&self, wanted: &TextMatch, value: &[u8], budget: &Budget) -> bool {
        match wanted {
            TextMatch::Exact(text) => text.as_bytes() == value,
            TextMatch::Regex(source) => self.is_match(source, value, budget),
        }
    }

    fn is_match(&self, source: &str, value: &[u8], budget: &Budget) -> bool {
        self.regexes.get(source).is_some_and(|pattern| budget.spend(pattern, value) && pattern.is_match(value))
    }
}

fn regexes_of(rule: &Rule) -> impl Iterator<Item = &String> {
    let canary = rule.route.canary.as_ref().and_then(|canary| canary.header_value.as_ref());
    let values = rule.matches.headers.iter().chain(&rule.matches.query).map(|(_, value)| value).chain(canary);
    let values = values.filter_map(|value| if let TextMatch::Regex(source) = value { Some(source) } else { None });
    let values = values.chain(rule.route.snippet.iter().flat_map(|snippet| snippet.regexes()));
    values.chain(if let PathMatch::Regex(source) = &rule.matches.path { Some(source) } else { None })
}

/// Returns whole segments, in lower case, that every match of an expression of the form `^(?flags:...)` starts with.
pub(crate) fn regex_key(source: &str) -> String {
    let Some(body) = source.strip_prefix("^(?i:").or_else(|| source.strip_prefix("^(?:")) else { return String::new() };
    if may_have_alternatives(body) {
        return String::new();
    }
    let end = body.find(|c: char| !c.is_ascii_alphanumeric() && !"/-_".contains(c)).unwrap_or(body.len());
    let (literal, rest) = body.split_at(end);
    let repeats = |rest: &str| rest.starts_with(['?', '*', '{']);
    let key = match rest.strip_prefix("(/|$)") {
        Some(after) if !repeats(after) => literal,
        _ => {
            let certain = &literal[..literal.len().saturating_sub(repeats(rest).into())];
            &certain[..certain.rfind('/').unwrap_or(0)]
        }
    };
    if key.len() <= REGEX_KEY_BYTES_MAX { key.to_ascii_lowercase() } else { String::new() }
}

impl<'a> Found<'a> {
    /// Returns the status and the `Location` with which the request is answered, if it is redirected.
    pub fn redirect(&self, request: &Request<'_>) -> Option<(u16, String)> {
        let applies = |redirect: &&Redirect| {
            !(redirect.only_plain && request.https)
                && redirect.only_path.as_ref().is_none_or(|path| path == request.path)
                && (!redirect.only_with_tls
                    || self.table.tls((request.local, HTTPS_PORT).into(), request.host).is_some())
        };
        let redirect = self.route.redirects.iter().find(applies)?;
        if let Some(url) = &redirect.url {
            return Some((redirect.status, self.expand(url, request)));
        }
        let scheme = redirect.scheme.as_deref().unwrap_or(request.scheme());
        let usual = if scheme == "https" { 443 } else { 80 };
        // Behind a proxy that ends TLS, the listener's port says nothing about the client's.
        let own = redirect.scheme.is_none() && !(request.https && request.port == 80);
        let port = redirect.port.or(own.then_some(request.port)).filter(|&port| port != usual);
        let port = port.map(|port| format!(":{port}")).unwrap_or_default();
        let host = redirect.host.as_deref().unwrap_or(request.host);
        let target = self.rewrite(redirect.path.as_ref(), request);
        let target = target.strip_suffix('/').filter(|_| redirect.drops_slash).unwrap_or(&target);
        Some((redirect.status, format!("{scheme}://{host}{port}{target}")))
    }

    /// Returns the path and query for the backend, if they are not the client's.
    pub fn target(&self, request: &Request<'_>) -> Result<Option<String>, BadPath> {
        let outcome = self.outcome.as_deref();
        let rewrite = self.route.rewrite.as_ref().filter(|_| !outcome.is_some_and(|outcome| outcome.is_final));
        if rewrite.is_none() && outcome.is_none_or(|outcome| outcome.rewritten.is_none()) {
            return Ok(None);
        }

        let target = self.rewrite(rewrite, &outcome.map_or(*request, |outcome| outcome.request(request)));
        // A group can complete a `..`.
        path::normalize(target.split('?').next().unwrap_or_default())?;
        Ok(Some(target))
    }

    /// Chooses the canary, or a backend by weight. The answer is 500 if there is none.
    pub fn backend(&self, request: &Request<'_>, random: u64) -> Option<&'a Backend> {
        match &self.route.canary {
            Some(canary) if self.is_for_canary(canary, request, random) => Some(&canary.backend),
            _ => self.route.pick(random),
        }
    }

    fn is_for_canary(&self, canary: &Canary, request: &Request<'_>, random: u64) -> bool {
        let word = |value: &[u8]| matches!(value, b"always" | b"never").then_some(value == b"always");
        let header = canary.header.as_ref().and_then(|name| request.headers.get(name));
        let by_header = header.and_then(|value| match &canary.header_value {
            Some(wanted) => self.index.meets(wanted, value.as_bytes(), &Budget::default()).then_some(true),
            None => word(value.as_bytes()),
        });
        let by_cookie = || word(request.cookie_variable(canary.cookie.as_ref()?)?);
        by_header.or_else(by_cookie).unwrap_or(random % u64::from(canary.weight_total.max(1)) < canary.weight.into())
    }

    fn rewrite(&self, rewrite: Option<&PathRewrite>, request: &Request<'_>) -> String {
        let mut target = match (rewrite, &self.rule.matches.path) {
            (Some(PathRewrite::Full(path)), _) => path.clone(),
            (Some(PathRewrite::Prefix(new)), PathMatch::Prefix(old)) => {
                [new.trim_end_matches('/'), &path::after_prefix(request.raw_path, old)].concat()
            }
            (Some(PathRewrite::Template(template)), _) => match template.strip_suffix('?') {
                // As in nginx, this drops the client's query.
                Some(template) => return with_slash(self.expand(template, request)),
                None => self.expand(template, request),
            },
            _ => request.raw_path.to_owned(),
        };
        if let Some(query) = request.query {
            let separator = if target.contains('?') { "&" } else { "?" };
            target.extend([separator, query]);
        }
        with_slash(target)
    }

    fn expand(&self, template: &str, request: &Request<'_>) -> String {
        let pattern = match &self.rule.matches.path {
            PathMatch::Regex(source) => self.index.regexes.get(source),
            _ => None,
        };
        let whole = path::rebuild(request.raw_path, true).unwrap_or_default();
        let groups = pattern.and_then(|pattern| {
            let forms: [fn(&str) -> Text; 2] = [Text::of_path, |path| Text::plain(path)];
            let order = if self.route.is_nginx { [0, 1] } else { [1, 0] };
            let mut paths = order.into_iter().flat_map(|form| [&*whole, request.path].into_iter().map(forms[form]));
            paths.find_map(|path| Budget::default().spend(pattern, &path.bytes).then(|| path.groups(pattern))?)
        });
        request.expand_with(template, &|number| Some(groups.as_ref()?.get(number)?.written()))
    }
}

fn with_slash(target: String) -> String {
    if target.starts_with('/') { target } else { format!("/{target}") }
}
