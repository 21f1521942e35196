//! Reads the annotations that hold snippets.

use std::sync::Arc;

use super::annotations::{Annotations, NGINX};
use crate::compile::{Context, REGEX_BYTES, RULE_BYTES, bytes_of};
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

/// Returns what each host is charged for the snippets, besides the copy in each of its rules.
pub(super) fn bytes(route: &Route, server: Option<&Server>) -> usize {
    let of_regexes = |route: &Route| route.snippet.as_ref().map_or(0, |snippet| snippet.regexes().len() * REGEX_BYTES);
    let routes = server
        .into_iter()
        .flat_map(|server| server.locations.literal.iter().map(|(_, _, route)| route).chain([&server.route]));
    let of_server: usize = routes.map(|route| RULE_BYTES + REGEX_BYTES + bytes_of(route) + of_regexes(route)).sum();
    of_regexes(route) + of_server + server.map_or(0, |server| server.text.len())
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
    let Some(read) = read::read(text, name == SERVER, is_nginx, context.patterns) else {
        if syntax::guards(text) {
            return Err(format!("{INVALID}, and could refuse requests"));
        }
        annotations.warn(name, &format!("{INVALID}, and has no effect"));
        return Ok(Read::default());
    };

    for directive in &read.ignored {
        annotations
            .warn(name, &format!("has a directive {directive:?} that is not supported as written, and has no effect"));
    }
    match &read.unenforced {
        Some(directive) => {
            Err(format!("has a directive {directive:?} that can refuse requests and is not supported as written"))
        }
        None => Ok(read),
    }
}
