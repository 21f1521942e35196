//! Closes what a merge leaves out, so that its requests do not fall to a rule that admits more.

use std::collections::BTreeSet;
use std::sync::Arc;

use foldhash::HashMap;

use crate::hosts::{Merge, Site};
use crate::model::{Host, Match, Rule, Tls};
use crate::objects::Kind;
use crate::precedence::Ranked;
use crate::route::Route;

/// The reason for an object whose routes answer 503.
pub(crate) const ROUTE_CLOSED: &str = "RouteClosed";

pub(crate) fn closed_route(source: &str) -> Arc<Route> {
    Arc::new(Route { source: source.to_owned(), closed: Some(503), ..Route::default() })
}

/// Closes the host for each site that asks for that, or whose server snippet decides on requests and is not the oldest.
pub(crate) fn close_host(merge: &mut Merge<'_>, host: &mut Host, sites: &[&Site]) {
    let servers = sites.iter().filter(|site| site.canary.is_none()).filter_map(|site| site.server.as_deref());
    let oldest = servers.map(|server| &server.text).next();
    let loses_server = |site: &Site| {
        site.canary.is_none() && site.server.as_ref().is_some_and(|it| Some(&it.text) != oldest && it.decides())
    };
    let causes = Vec::from_iter(sites.iter().filter(|site| site.closes_host || loses_server(site)));
    let Some(first) = causes.first() else { return };

    let message = format!("host {:?} answers 503, because a part of {} is left out", first.host, first.origin.title);
    for site in sites.iter().filter(|site| !site.closes_host && site.origin.kind != Kind::Gateway) {
        merge.report(site, ROUTE_CLOSED, &message);
    }

    let mut rules = Vec::new();
    for site in causes {
        let mut scope = site.scope.clone();
        // The other Ingresses may allow HTTP even if this one does not.
        if site.origin.kind == Kind::Ingress {
            Arc::make_mut(&mut scope).ports.push(crate::compile::HTTP_PORT);
        }
        rules.push(Rule { scope, matches: Match::default(), route: closed_route(&site.origin.title) });
    }

    let ports = BTreeSet::from_iter(rules.iter().flat_map(|rule| rule.scope.ports.clone()));
    for rule in host.tls.iter_mut().filter(|rule| rule.scope.ports.iter().any(|port| ports.contains(port))) {
        if let Tls::Passthrough(route) | Tls::Stream { route, .. } = &mut rule.tls {
            *route = closed_route(&route.source);
        }
    }
    host.rules.splice(..0, rules);
}

/// Closes each rule that hides an Ingress's rule for the same path, if that has other protection. `all` is in order.
pub(crate) fn close_conflicts(merge: &mut Merge<'_>, all: &mut [(&Site, Ranked)]) {
    let mut first = HashMap::default();
    let mut hiding = BTreeSet::new();
    for (position, (site, (rank, matches, route))) in all.iter().enumerate().filter(|_| all.len() > 1) {
        for port in site.scope.ports.iter().filter(|_| site.takes) {
            let winner = *first.entry((matches, rank.is_written, port, &site.scope.addresses)).or_insert(position);
            let (other, (_, _, other_route)) = &all[winner];
            let is_hidden = site.origin.kind == Kind::Ingress && site.origin != other.origin;
            let both_forward = !route.backends.is_empty() && !other_route.backends.is_empty();
            if is_hidden && both_forward && route.protects_more_than(other_route) && hiding.insert(winner) {
                let message = format!(
                    "{} and {} have the same path of host {:?} with other protection, so it answers 503",
                    other.origin.title, site.origin.title, site.host
                );
                merge.report(site, ROUTE_CLOSED, &message);
                merge.report(other, ROUTE_CLOSED, &message);
            }
        }
    }

    for position in hiding {
        let (_, (_, _, route)) = &mut all[position];
        Arc::make_mut(route).closed = Some(503);
    }
}
