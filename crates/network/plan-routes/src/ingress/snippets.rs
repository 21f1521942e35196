//! Reads the annotations that hold snippets.

use std::sync::Arc;

use super::annotations::{Annotations, NGINX};
use crate::compile::{Context, RULE_BYTES, bytes_of};
use crate::header;
use crate::model::{Match, PathMatch};
use crate::precedence::{Locations, Rank, Server, Tier};
use crate::request::unknown_variables;
use crate::route::Route;
use crate::snippet::read::{self, Location, Read};
use crate::snippet::{Snippet, syntax};

const CONFIGURATION: &str = "configuration-snippet";
const SERVER: &str = "server-snippet";

pub(super) fn configuration(
    context: &mut Context<'_>,
    annotations: &mut Annotations<'_>,
    is_nginx: bool,
) -> Option<Arc<Snippet>> {
    let text = annotations.take(CONFIGURATION)?;
    let read = checked(context, annotations, CONFIGURATION, text, is_nginx)
        .map_err(|why| annotations.close(CONFIGURATION, &why))
        .ok()?;
    (read.snippet != Snippet::default()).then(|| Arc::new(read.snippet))
}

/// `bare` is the route that those of the snippet start from.
pub(super) fn server(context: &mut Context<'_>, annotations: &mut Annotations<'_>, bare: Route) -> Option<Server> {
    let text = annotations.take(SERVER)?.to_owned();
    let mut locations = Locations::default();
    let read = match checked(context, annotations, SERVER, &text, bare.is_nginx) {
        Ok(read) => read,
        Err(why) => {
            annotations.closed = true;
            annotations.closes_hosts = true;
            annotations
                .problems
                .push(("RouteClosed", format!("{NGINX}{SERVER} {why}, so all routes of its hosts answer 503")));
            return Some(Server { text, route: Arc::new(Route { closed: Some(503), ..bare }), locations });
        }
    };

    let route = |snippet: Snippet| Arc::new(Route { snippet: Some(Arc::new(snippet)), ..bare.clone() });
    for Location { path, precedes_regexes, snippet } in read.locations {
        let rank = match &path {
            PathMatch::Exact(text) | PathMatch::Start(text) => {
                Rank { text: text.clone(), ..Rank::of(text.len(), &path) }
            }
            _ => Rank { tier: Tier::Snippet, ..Rank::of(0, &path) },
        };
        let tier = if precedes_regexes { Tier::Snippet } else { rank.tier };
        let matches = Match { path, ..Match::default() };
        let route = route(snippet);
        locations.regex.push((Rank { tier, ..rank.clone() }, matches.clone(), route.clone()));
        locations.literal.push((rank, matches, route));
    }
    Some(Server { text, route: route(read.snippet), locations })
}

/// Returns the regular expressions of both snippets.
pub(super) fn regexes<'a>(route: &'a Route, server: Option<&'a Server>) -> Vec<&'a String> {
    let snippets = routes(server).chain([route]).flat_map(|route| &route.snippet);
    let mut all = Vec::from_iter(snippets.flat_map(|snippet| snippet.regexes()));
    for (_, matches, _) in server.into_iter().flat_map(|server| &server.locations.literal) {
        if let PathMatch::Regex(source) = &matches.path {
            all.push(source);
        }
    }
    all
}

/// Returns what each host is charged for the snippets, besides the copy in each of its rules.
pub(super) fn bytes(route: &Route, server: Option<&Server>) -> usize {
    let of_route =
        |route: &Route| RULE_BYTES + bytes_of(route) + route.snippet.as_deref().map_or(0, Snippet::fixed_bytes);
    let of_regexes: usize = regexes(route, server).iter().map(|source| source.len()).sum();
    of_regexes + routes(server).map(of_route).sum::<usize>() + server.map_or(0, |server| server.text.len())
}

fn routes(server: Option<&Server>) -> impl Iterator<Item = &Route> {
    server.into_iter().flat_map(|it| it.locations.literal.iter().map(|(_, _, route)| &**route).chain([&*it.route]))
}

/// Returns the headers of an `auth-snippet`, unless it does anything else.
pub(super) fn auth_headers(text: &str) -> Option<Vec<(String, String)>> {
    let header = |directive: &syntax::Directive| match (&*directive.name, &directive.arguments[..]) {
        ("proxy_set_header", [name, value]) if unknown_variables(value).next().is_none() => {
            header::changeable_name(name).zip(header::value(value))
        }
        _ => None,
    };
    syntax::parse(text)?.iter().map(header).collect()
}

/// The error says why what the snippet guards must be closed.
fn checked(
    context: &mut Context<'_>,
    annotations: &mut Annotations<'_>,
    name: &str,
    text: &str,
    is_nginx: bool,
) -> Result<Read, String> {
    const INVALID: &str = "is not valid, or has more than 256 directives or 32 KiB";
    let read = read::read(text, name == SERVER, is_nginx, context.patterns).ok_or(INVALID)?;

    for (path, directive) in &read.closed {
        let why = format!("has a directive {directive:?} that is not supported as written");
        annotations
            .problems
            .push(("RouteClosed", format!("{NGINX}{name} {why}, so its location {path:?} answers 503")));
    }
    for directive in &read.ignored {
        annotations
            .warn(name, &format!("has a directive {directive:?} that is not supported as written, and has no effect"));
    }
    match &read.unenforced {
        Some(directive) => Err(format!("has a directive {directive:?} that is not supported as written")),
        None => Ok(read),
    }
}
