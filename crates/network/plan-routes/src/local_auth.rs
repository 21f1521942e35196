//! Sends authentication requests for a host that is served here, such as `https://$host/oauth2/auth`, straight to its
//! backend. The name may not resolve on the node, and its certificate may not be trusted there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_budget::{Cost, SET_ASIDE};
use foldhash::HashMap;

use crate::compile::Problem;
use crate::model::{Host, PathMatch, Rule};
use crate::pattern::Pattern;
use crate::route::Backend;
use crate::shared_map::SharedMap;

/// How much of a path is compared in one step.
const BYTES_PER_STEP: usize = 64;
/// What compiling and matching an expression is charged.
const REGEX_STEPS: usize = 100_000;

type Hosts = SharedMap<Arc<Host>>;
/// By host, each with the position of its rule.
type Backends = BTreeMap<String, Vec<(usize, Backend)>>;
/// A rule with its host and its position there, where the rules of [`Host::guards`] come last.
type Located<'a> = (&'a String, usize, &'a Rule);

/// The backends of authentication, by namespace. The rules of a namespace share one budget, beyond which they keep asking
/// the host that they name.
#[derive(Default)]
pub(crate) struct Shortcuts(BTreeMap<String, OfNamespace>);

#[derive(Default)]
struct OfNamespace {
    /// The hosts of its rules, and those that they ask.
    hosts: BTreeSet<String>,
    backends: Backends,
    problems: BTreeSet<Problem>,
}

impl Shortcuts {
    /// Follows the `changed` hosts. Returns the hosts whose shortcuts have changed.
    pub fn update(&mut self, hosts: &Hosts, changed: &BTreeSet<String>) -> Vec<String> {
        for (name, _, rule) in changed.iter().flat_map(|name| asking(hosts, name)) {
            self.0.entry(rule.scope.namespace.clone()).or_default().hosts.insert(name.clone());
        }

        let mut affected = Vec::new();
        for (namespace, old) in self.0.iter_mut().filter(|(_, old)| !old.hosts.is_disjoint(changed)) {
            let rules = old.hosts.iter().flat_map(|name| asking(hosts, name));
            let rules = Vec::from_iter(rules.filter(|(_, _, rule)| rule.scope.namespace == *namespace));
            let new = OfNamespace::new(hosts, &rules);
            affected
                .extend(old.hosts.iter().filter(|name| old.backends.get(*name) != new.backends.get(*name)).cloned());
            *old = new;
        }
        self.0.retain(|_, shortcuts| !shortcuts.hosts.is_empty());
        affected
    }

    /// Returns a host with its shortcuts.
    pub fn apply(&self, hosts: &Hosts, name: &String) -> Option<Arc<Host>> {
        let mut host = hosts.get(name)?.clone();
        let namespaces = BTreeSet::from_iter(asking(hosts, name).map(|(_, _, rule)| &rule.scope.namespace));
        for (position, backend) in namespaces.into_iter().filter_map(|it| self.0.get(it)?.backends.get(name)).flatten()
        {
            let host = Arc::make_mut(&mut host);
            let rule = match position.checked_sub(host.rules.len()) {
                None => host.rules.get_mut(*position),
                Some(position) => host.guards.as_mut().and_then(|guards| Arc::make_mut(guards).rules.get_mut(position)),
            };
            if let Some(auth) = rule.and_then(|rule| Arc::make_mut(&mut rule.route).external_auth.as_mut()) {
                Arc::make_mut(auth).backend = backend.clone();
            }
        }
        Some(host)
    }

    pub fn problems(&self) -> impl Iterator<Item = &Problem> {
        self.0.values().flat_map(|shortcuts| &shortcuts.problems)
    }
}

impl OfNamespace {
    fn new(hosts: &Hosts, rules: &[Located<'_>]) -> Self {
        let mut this = Self::default();
        for &(name, _, rule) in rules {
            this.hosts.extend(rule.route.external_auth.iter().map(|auth| &auth.host).chain([name]).cloned());
        }

        match coracle_budget::run(Cost::OBJECT_MAX, || backends(hosts, rules)) {
            Ok(backends) => this.backends = backends,
            Err(fault) => {
                let why = format!("its auth-url is resolved by DNS, and not among the routes: {fault}");
                let titles = rules.iter().map(|(_, _, rule)| Arc::<str>::from(rule.route.source.as_str()));
                this.problems = titles.map(|title| (title, SET_ASIDE, why.clone())).collect();
            }
        }
        this
    }
}

/// Returns the rules of a host that have an `auth-url`.
fn asking<'a>(hosts: &'a Hosts, name: &'a String) -> impl Iterator<Item = Located<'a>> {
    let rules = hosts.get(name).into_iter().flat_map(|host| {
        let guards = host.guards.iter().flat_map(|guards| &guards.rules);
        host.rules.iter().chain(guards).enumerate()
    });
    rules.filter(|(_, rule)| rule.route.external_auth.is_some()).map(move |(position, rule)| (name, position, rule))
}

fn backends(hosts: &Hosts, rules: &[Located<'_>]) -> Backends {
    let mut backends = Backends::new();
    // All rules of an Ingress ask for the same target, which is searched among all rules of its host.
    let mut found = HashMap::default();
    for &(name, position, rule) in rules {
        let Some(auth) = &rule.route.external_auth else { continue };
        // Any namespace could claim the name of a service outside the cluster.
        let is_trusted = |other: &&Rule| *name == auth.host || other.scope.namespace == rule.scope.namespace;
        let search = || hosts.get(&auth.host).and_then(|host| public_rule(host, &auth.target));
        let other = found.entry((&auth.host, &auth.target)).or_insert_with(search).filter(is_trusted);
        if let Some(backend) = other.and_then(|other| other.route.backends.first()) {
            backends.entry(name.clone()).or_default().push((position, backend.clone()));
        }
    }
    backends
}

/// Returns the rule of a fixed path, if anyone can reach it there and nothing but the path decides.
fn public_rule<'a>(host: &'a Host, target: &str) -> Option<&'a Rule> {
    let path = crate::normalize(target.split('?').next()?).ok().filter(|path| !path.contains('$'))?;
    let lowercase = path.to_ascii_lowercase();
    coracle_budget::spend(host.rules.len() * (1 + path.len() / BYTES_PER_STEP));

    let rule = host.rules.iter().find(|rule| match &rule.matches.path {
        PathMatch::Exact(exact) => *exact == path,
        PathMatch::Prefix(prefix) => {
            path.strip_prefix(prefix.as_str()).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        }
        // The locations of snippets have no backend, and their expressions need not be anchored.
        PathMatch::Regex(source) if rule.route.backends.is_empty() => {
            coracle_budget::spend(REGEX_STEPS);
            Pattern::new(source).is_none_or(|pattern| pattern.is_match(path.as_bytes()))
        }
        PathMatch::Regex(source) => {
            coracle_budget::spend(source.len());
            lowercase.starts_with(&crate::table::regex_key(source))
        }
        PathMatch::Start(start) => crate::table::starts_with(&path, start, rule.matches.ignores_case),
        PathMatch::Any => true,
    })?;
    let is_plain = !matches!(rule.matches.path, PathMatch::Regex(_)) && rule.route.rewrite.is_none();
    let is_protected = host.server.as_deref().into_iter().chain([rule]).any(|rule| rule.route.is_protected());
    (is_plain && rule.route.source.starts_with("Ingress ") && !is_protected).then_some(rule)
}
