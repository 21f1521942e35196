//! Orders the rules of a host, as the Ingress API, the Gateway API and nginx ask.

use std::cmp::Reverse;
use std::sync::Arc;

use foldhash::{HashMap, HashSet};

use crate::hosts::{Merge, Site, overlap};
use crate::model::{Match, PathMatch, Rule};
use crate::objects::Kind;
use crate::route::{Redirect, Route};

pub(crate) type Ranked = (Rank, Match, Arc<Route>);

/// The greater one comes first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    pub tier: Tier,
    pub length: usize,
    /// Orders the expressions of ingress-nginx that have the same length.
    pub text: String,
    pub is_written: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tier {
    Default,
    Path,
    /// The expressions of a server snippet.
    Snippet,
    Exact,
}

/// Rules in both forms of ingress-nginx, where one Ingress can turn all paths of its host into regular expressions.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct Locations {
    pub literal: Vec<Ranked>,
    pub regex: Vec<Ranked>,
}

/// What a site has under the semantics of ingress-nginx.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct Nginx {
    pub locations: Locations,
    pub asks_for_regexes: bool,
    /// A path that looks like a regular expression.
    pub doubtful_path: Option<String>,
    /// Answers 404, because nginx never turns to another host.
    pub fallback: Option<Arc<Route>>,
}

/// A server snippet.
#[derive(PartialEq)]
pub(crate) struct Server {
    pub text: String,
    pub route: Arc<Route>,
    pub locations: Locations,
}

impl Rank {
    pub fn of(length: usize, path: &PathMatch) -> Rank {
        let tier = match path {
            PathMatch::Exact(_) => Tier::Exact,
            PathMatch::Any => Tier::Default,
            _ => Tier::Path,
        };
        Rank { tier, length, text: String::new(), is_written: true }
    }
}

impl Server {
    /// Returns whether it does more than change headers.
    pub fn decides(&self) -> bool {
        self.route.snippet.as_ref().is_none_or(|snippet| snippet.decides()) || !self.locations.literal.is_empty()
    }
}

impl Locations {
    fn get(&self, has_regexes: bool) -> impl Iterator<Item = Ranked> {
        let form = if has_regexes { &self.regex } else { &self.literal };
        form.iter().cloned()
    }
}

impl Site {
    pub fn ranked(&self, has_regexes: bool) -> impl Iterator<Item = Ranked> {
        let own = self
            .rules
            .iter()
            .map(|(length, matches, route)| (Rank::of(*length, &matches.path), matches.clone(), route.clone()));
        own.chain(self.nginx.iter().flat_map(move |nginx| nginx.locations.get(has_regexes)))
    }
}

pub(crate) fn has_regexes(sites: &[&Site]) -> bool {
    sites.iter().any(|site| site.canary.is_none() && site.nginx.as_ref().is_some_and(|nginx| nginx.asks_for_regexes))
}

/// Returns the rule of the server snippet, and the others: exact paths, longer paths, more conditions, older objects.
pub(crate) fn rules(merge: &mut Merge<'_>, sites: &[&Site]) -> (Option<Box<Rule>>, Vec<Rule>) {
    let sites = Vec::from_iter(sites.iter().copied().filter(|site| site.canary.is_none()));
    let has_regexes = has_regexes(&sites);
    let server = server(merge, &sites);
    let mut all = Vec::new();
    if let Some((site, server)) = server {
        all.extend(server.locations.get(has_regexes).map(|rule| (site, rule)));
    }
    all.extend(sites.iter().flat_map(|&site| site.ranked(has_regexes).map(move |rule| (site, rule))));
    all.sort_by_cached_key(|(_, (rank, matches, _))| {
        Reverse((rank.clone(), matches.method.is_some(), matches.headers.len(), matches.query.len()))
    });

    report_conflicts(merge, &all);
    crate::closing::close_conflicts(merge, &mut all);
    for site in sites.iter().filter(|_| !has_regexes) {
        if let Some(path) = site.nginx.as_ref().and_then(|nginx| nginx.doubtful_path.as_ref()) {
            merge.report(
                site,
                "InvalidPath",
                &format!("the path {path:?} is taken literally unless an Ingress of its host has use-regex"),
            );
        }
    }

    let rule = |site: &Site, matches, route| Rule { scope: site.scope.clone(), matches, route };
    let mut rules = if has_regexes { Vec::new() } else { slash_redirects(&all) };
    rules.extend(all.into_iter().map(|(site, (_, matches, route))| rule(site, matches, route)));
    rules.extend(
        sites.iter().find_map(|site| Some(rule(site, Match::default(), site.nginx.as_ref()?.fallback.clone()?))),
    );

    let server = server.map(|(site, server)| {
        let mut rule = rule(site, Match::default(), server.route.clone());
        // It also guards the other Ingresses, which may allow HTTP even if its own does not.
        Arc::make_mut(&mut rule.scope).ports.push(crate::compile::HTTP_PORT);
        Box::new(rule)
    });
    (server, rules)
}

/// As in ingress-nginx, only the oldest server snippet of a host applies.
fn server<'a>(merge: &mut Merge<'_>, sites: &[&'a Site]) -> Option<(&'a Site, &'a Server)> {
    let mut all = sites.iter().filter_map(|&site| Some((site, site.server.as_deref()?)));
    let (oldest, server) = all.next()?;
    for (site, _) in all.filter(|(_, other)| other.text != server.text) {
        let message = format!(
            "{} has the server-snippet of host {:?}, so this one has no effect",
            oldest.origin.title, site.host
        );
        merge.report(site, "Conflict", &message);
    }
    Some((oldest, server))
}

/// nginx redirects `/a` to a location `/a/`, unless it has one of its own.
fn slash_redirects(all: &[(&Site, Ranked)]) -> Vec<Rule> {
    let paths = all.iter().filter_map(|(site, (_, matches, route))| match &matches.path {
        PathMatch::Exact(path) | PathMatch::Prefix(path) | PathMatch::Start(path) => Some((site, path.as_str(), route)),
        _ => None,
    });
    let mut taken = HashSet::from_iter(paths.clone().map(|(_, path, _)| path));

    let mut rules = Vec::new();
    for (site, path, route) in paths.filter(|(site, _, route)| site.nginx.is_some() && !route.backends.is_empty()) {
        let Some(bare) = path.strip_suffix('/').filter(|bare| !bare.is_empty() && taken.insert(*bare)) else {
            continue;
        };
        let redirect = Redirect {
            status: 301,
            url: Some("$scheme://$http_host$uri/$is_args$args".to_owned()),
            ..Redirect::default()
        };
        let route = Route {
            source: route.source.clone(),
            hsts: route.hsts.clone(),
            redirects: vec![redirect],
            ..Route::default()
        };
        let matches = Match { path: PathMatch::Exact(bare.to_owned()), ..Match::default() };
        rules.push(Rule { scope: site.scope.clone(), matches, route: Arc::new(route) });
    }
    rules
}

fn report_conflicts(merge: &mut Merge<'_>, all: &[(&Site, Ranked)]) {
    let mut first = HashMap::<&Match, (&Site, &Route)>::default();
    for (site, (_, matches, route)) in all.iter().filter(|_| all.len() > 1) {
        let (older, older_route) = *first.entry(matches).or_insert((site, route));
        if route.backends.is_empty() && !route.redirects.is_empty() && route.redirects == older_route.redirects {
            continue;
        }
        let involves_ingress = [older, site].iter().any(|site| site.origin.kind == Kind::Ingress);
        if older.origin.title != site.origin.title
            && site.takes
            && involves_ingress
            && overlap(&older.scope, &site.scope)
        {
            let what = match &matches.path {
                PathMatch::Any => format!("has the default backend of host {:?}", site.host),
                PathMatch::Prefix(path) if path.is_empty() => format!("already routes {}/", site.host),
                PathMatch::Exact(path) | PathMatch::Prefix(path) | PathMatch::Start(path) | PathMatch::Regex(path) => {
                    format!("already routes {}{path}", site.host)
                }
            };
            merge.report(site, "Conflict", &format!("{} {what}", older.origin.title));
        }
    }
}
