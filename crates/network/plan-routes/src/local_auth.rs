//! Sends authentication requests for a host that is served here, such as `https://$host/oauth2/auth`, straight to its
//! backend. The name may not resolve on the node, and its certificate may not be trusted there.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_budget::{Cost, Fault};
use foldhash::HashMap;

use crate::model::{Host, PathMatch, Rule};
use crate::route::Backend;

/// How much of a path is compared in one step.
const BYTES_PER_STEP: usize = 64;

type Hosts = BTreeMap<String, Arc<Host>>;
/// A rule with its host and its position there.
type Located<'a> = (&'a String, usize, &'a Rule);

/// Changes the backends of authentication. The rules of a namespace share one budget, beyond which they keep asking the
/// host that they name. Returns the sources of those rules.
pub(crate) fn shorten(hosts: &mut Hosts) -> HashMap<String, Fault> {
    let mut by_namespace = BTreeMap::<_, Vec<Located<'_>>>::new();
    for (name, host) in hosts.iter() {
        for (position, rule) in host.rules.iter().enumerate().filter(|(_, rule)| rule.route.external_auth.is_some()) {
            by_namespace.entry(&rule.scope.namespace).or_default().push((name, position, rule));
        }
    }

    let mut shortened = Vec::new();
    let mut faults = HashMap::default();
    for rules in by_namespace.into_values() {
        match coracle_budget::run(Cost::OBJECT_MAX, || backends(hosts, &rules)) {
            Ok(backends) => shortened.extend(backends),
            Err(fault) => faults.extend(rules.iter().map(|(_, _, rule)| (rule.route.source.clone(), fault.clone()))),
        }
    }

    for (name, position, backend) in shortened {
        let rule = hosts.get_mut(&name).and_then(|host| Arc::make_mut(host).rules.get_mut(position));
        if let Some(auth) = rule.and_then(|rule| Arc::make_mut(&mut rule.route).external_auth.as_mut()) {
            Arc::make_mut(auth).backend = backend;
        }
    }
    faults
}

fn backends(hosts: &Hosts, rules: &[Located<'_>]) -> Vec<(String, usize, Backend)> {
    let mut backends = Vec::new();
    // All rules of an Ingress ask for the same target, which is searched among all rules of its host.
    let mut found = HashMap::default();
    for &(name, position, rule) in rules {
        let Some(auth) = &rule.route.external_auth else { continue };
        // Any namespace could claim the name of a service outside the cluster.
        let is_trusted = |other: &&Rule| *name == auth.host || other.scope.namespace == rule.scope.namespace;
        let search = || hosts.get(&auth.host).and_then(|host| public_rule(host, &auth.target));
        let other = found.entry((&auth.host, &auth.target)).or_insert_with(search).filter(is_trusted);
        let backend = other.and_then(|other| other.route.backends.first());
        backends.extend(backend.map(|backend| (name.clone(), position, backend.clone())));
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
        PathMatch::Regex(source) => {
            coracle_budget::spend(source.len());
            lowercase.starts_with(&crate::table::regex_key(source))
        }
        PathMatch::Any => true,
    })?;
    let is_plain = !matches!(rule.matches.path, PathMatch::Regex(_)) && rule.route.rewrite.is_none();
    (is_plain && rule.route.source.starts_with("Ingress ") && !rule.route.is_protected()).then_some(rule)
}
