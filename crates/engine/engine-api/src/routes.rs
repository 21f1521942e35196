//! Finds the handler of a request.

use crate::containers::{self, archive, attach, create, logs, stats, wait};
use crate::error::{Error, Result};
use crate::http::{Request, Response};
use crate::images::{self, transfer};
use crate::version::Version;
use crate::{Service, build, buildkit, exec, networks, system, volumes};

/// Gets the part of the path that `*` stands for.
type Handler = fn(&Service, &mut Request, &str) -> Result<Response>;

/// The first match wins. `*` may contain slashes, as the names of images do.
const ROUTES: &[(&str, &str, Handler)] = &[
    ("GET", "/_ping", system::ping),
    ("HEAD", "/_ping", system::ping),
    ("GET", "/version", system::version),
    ("GET", "/info", system::info),
    ("GET", "/plugins", system::plugins),
    ("GET", "/events", system::events),
    ("GET", "/system/df", system::disk_usage_report),
    ("POST", "/auth", transfer::login),
    ("GET", "/containers/json", containers::list),
    ("POST", "/containers/create", create::create),
    ("POST", "/containers/prune", containers::prune),
    ("GET", "/containers/*/json", containers::inspect),
    ("GET", "/containers/*/top", containers::top),
    ("GET", "/containers/*/changes", containers::changes),
    ("GET", "/containers/*/logs", logs::logs),
    ("GET", "/containers/*/stats", stats::stats),
    ("GET", "/containers/*/export", archive::export),
    ("HEAD", "/containers/*/archive", archive::stat),
    ("GET", "/containers/*/archive", archive::download),
    ("PUT", "/containers/*/archive", archive::upload),
    ("POST", "/containers/*/start", attach::start),
    ("POST", "/containers/*/attach", attach::attach),
    ("POST", "/containers/*/resize", attach::resize),
    ("POST", "/containers/*/wait", wait::wait),
    ("POST", "/containers/*/stop", containers::stop),
    ("POST", "/containers/*/restart", containers::restart),
    ("POST", "/containers/*/kill", containers::kill),
    ("POST", "/containers/*/pause", containers::pause),
    ("POST", "/containers/*/unpause", containers::unpause),
    ("POST", "/containers/*/rename", containers::rename),
    ("POST", "/containers/*/update", containers::update),
    ("POST", "/containers/*/exec", exec::create),
    ("DELETE", "/containers/*", containers::remove),
    ("POST", "/exec/*/start", exec::start),
    ("POST", "/exec/*/resize", exec::resize),
    ("GET", "/exec/*/json", exec::inspect),
    ("POST", "/commit", images::commit),
    ("POST", "/build", build::build),
    ("POST", "/build/prune", build::prune),
    ("POST", "/grpc", buildkit::grpc),
    ("POST", "/session", buildkit::session),
    ("GET", "/distribution/*/json", transfer::describe),
    ("GET", "/images/json", images::list),
    ("POST", "/images/create", transfer::create),
    ("POST", "/images/load", transfer::load),
    ("POST", "/images/prune", images::prune),
    ("GET", "/images/get", transfer::save),
    ("GET", "/images/*/get", transfer::save),
    ("GET", "/images/*/json", images::inspect),
    ("GET", "/images/*/history", images::history),
    ("POST", "/images/*/push", transfer::push),
    ("POST", "/images/*/tag", images::tag),
    ("DELETE", "/images/*", images::remove),
    ("GET", "/networks", networks::list),
    ("GET", "/networks/", networks::list),
    ("POST", "/networks/create", networks::create),
    ("POST", "/networks/prune", networks::prune),
    ("POST", "/networks/*/connect", networks::connect),
    ("POST", "/networks/*/disconnect", networks::disconnect),
    ("GET", "/networks/*", networks::inspect),
    ("DELETE", "/networks/*", networks::remove),
    ("GET", "/volumes", volumes::list),
    ("POST", "/volumes/create", volumes::create),
    ("POST", "/volumes/prune", volumes::prune),
    ("GET", "/volumes/*", volumes::inspect),
    ("DELETE", "/volumes/*", volumes::remove),
];

pub(crate) fn handle(service: &Service, request: &mut Request) -> Result<Response> {
    let path = std::mem::take(&mut request.path);
    let (version, path) = Version::split(&path)?;
    request.version = version;
    let (handler, name) = find(request.method.as_str(), path)?;
    handler(service, request, name)
}

fn find<'a>(method: &str, path: &'a str) -> Result<(Handler, &'a str)> {
    let name = |pattern: &str| match pattern.split_once('*') {
        Some((prefix, suffix)) => path.strip_prefix(prefix)?.strip_suffix(suffix).filter(|name| !name.is_empty()),
        None => (pattern == path).then_some(""),
    };
    let mut routes = ROUTES.iter().filter(|(own, ..)| *own == method);
    routes.find_map(|(_, pattern, handler)| Some((*handler, name(pattern)?))).ok_or_else(|| missing(path))
}

/// Says what the endpoint is for, if Docker has it.
fn missing(path: &str) -> Error {
    match path.split('/').skip(1).collect::<Vec<_>>()[..] {
        // Clients know this code from a Docker that is in no swarm.
        ["swarm" | "nodes" | "services" | "tasks" | "secrets" | "configs", ..] => {
            Error { status: 503, ..Error::unsupported("Swarm") }
        }
        ["plugins", ..] => Error::new(501, "plugins are not supported by Coracle"),
        ["build", "cancel"] => Error::unsupported("canceling a build other than by closing its connection"),
        ["images", "search"] => Error::unsupported("searching a registry"),
        ["containers", _, "checkpoints", ..] => Error::unsupported("checkpointing a container"),
        ["containers", _, "attach", "ws"] => Error::unsupported("attaching through a WebSocket"),
        _ => Error::not_found("page not found"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_names_and_explains_what_is_missing() {
        for (method, path, expected) in [
            ("GET", "/containers/json", Ok("")),
            ("GET", "/containers/json/json", Ok("json")),
            ("GET", "/images/registry.example:5000/a/json/json", Ok("registry.example:5000/a/json")),
            ("DELETE", "/images/a/b:1", Ok("a/b:1")),
            ("GET", "/networks/", Ok("")),
            ("GET", "/containers//json", Err(404)),
            ("PUT", "/containers/a/start", Err(404)),
            ("GET", "", Err(404)),
            ("POST", "/swarm/init", Err(503)),
            ("POST", "/plugins/pull", Err(501)),
            ("POST", "/build/cancel", Err(501)),
        ] {
            assert_eq!(find(method, path).map(|(_, name)| name).map_err(|error| error.status), expected, "{path}");
        }
    }
}
