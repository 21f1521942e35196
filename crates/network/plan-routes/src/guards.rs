//! Gives the guards of Ingresses the reach that they have in ingress-nginx, whatever their class.
//!
//! A host with a guard gets a second list of rules, in which all paths have the semantics of ingress-nginx. The table uses
//! that list only for a request that it protects more. So open paths keep the meaning that their class gives them.

use std::sync::Arc;

use crate::backends;
use crate::closing::ROUTE_CLOSED;
use crate::compile::HTTP_PORT;
use crate::hosts::{Merge, Site, merge_sites};
use crate::ingress::REGEX_CHARS;
use crate::ingress::nginx::{Written, add_forms};
use crate::model::{Host, PathMatch, Scope};
use crate::objects::Kind;
use crate::path;
use crate::route::Route;

/// Returns [`Host::guards`] for the host that `sites` were merged into.
pub(crate) fn merge_guards(merge: &mut Merge<'_>, sites: &[&Site], host: &Host) -> Option<Arc<Host>> {
    let has_guard = host.server.is_some()
        || host.rules.iter().any(|rule| rule.route.is_protected() && rule.route.source.starts_with("Ingress "));
    // The guards of an alias are those of another host, which are not known here.
    let is_alias = sites.iter().any(|site| site.alias_of.is_some());
    if !(has_guard || is_alias) || !sites.iter().any(|site| has_other_semantics(site)) {
        return None;
    }

    let mut converted = Vec::from_iter(sites.iter().map(|site| as_nginx(site)));
    converted.extend(sites.iter().filter_map(|site| closed_for_http(site)));
    let mut own = Merge { certificates: merge.certificates, problems: Vec::new() };
    let guards = merge_sites(&mut own, &Vec::from_iter(&converted), host.namespaces.clone());
    for problem in own.problems.into_iter().filter(|(_, reason, _)| *reason == ROUTE_CLOSED) {
        if !merge.problems.contains(&problem) {
            merge.problems.push(problem);
        }
    }
    Some(Arc::new(Host { tls: Vec::new(), ..guards }))
}

fn has_other_semantics(site: &Site) -> bool {
    site.origin.kind == Kind::Ingress && site.nginx.is_none()
}

fn as_nginx(site: &Site) -> Site {
    let mut converted = site.clone();
    if !has_other_semantics(site) {
        return converted;
    }

    let mut nginx = converted.guards.take().unwrap_or_default();
    let mut paths = site.paths.iter().peekable();
    converted.rules.clear();
    for (position, (length, matches, route)) in site.rules.iter().enumerate() {
        match paths.next_if(|(own, _)| *own == position) {
            None => converted.rules.push((*length, matches.clone(), route.clone())),
            Some((_, written)) if site.guards.is_none() => {
                add_forms(&mut nginx, written, route, &mut |text, _| open_expression(written, text, &matches.path));
            }
            Some(_) => {}
        }
    }

    if site.alias_of.is_some() {
        converted.scope = Arc::new(Scope { alias_of: site.alias_of.clone(), ..Scope::clone(&site.scope) });
        nginx.fallback = Some(Arc::new(Route { backends: vec![backends::closed(404)], ..Route::default() }));
    }
    converted.nginx = Some(nginx);
    converted
}

/// Stands for an open path that ingress-nginx would compile. An open path only keeps requests from a shorter guard, so it
/// may match less than it does there, and needs no expression of its own.
fn open_expression(written: &Written, text: &str, own: &PathMatch) -> Option<PathMatch> {
    if matches!(own, PathMatch::Regex(_)) && text == written.text {
        return Some(own.clone());
    }

    let literal = text.strip_suffix("/*").unwrap_or(text);
    if literal.contains(REGEX_CHARS) { None } else { path::start(literal).map(PathMatch::Start) }
}

/// ingress-nginx ignores `allow-http: "false"`, so its guards cover plain HTTP too. Those requests get 404.
fn closed_for_http(site: &Site) -> Option<Site> {
    if site.scope.ports.contains(&HTTP_PORT) {
        return None;
    }

    let mut nginx = site.guards.clone()?;
    for (_, _, route) in nginx.locations.literal.iter_mut().chain(&mut nginx.locations.regex) {
        *route = Arc::new(Route { source: route.source.clone(), closed: Some(404), ..Route::default() });
    }
    let scope = Arc::new(Scope { ports: vec![HTTP_PORT], ..Scope::clone(&site.scope) });
    Some(Site { nginx: Some(nginx), takes: false, ..Site::new(&site.origin, &site.host, &scope) })
}
