//! Debug pages: `/statusz`, `/flagz` and `/debug/pprof`. Source: `k8s.io/component-base/zpages`.

use http::{HeaderValue, StatusCode, header};

use super::Ctx;
use crate::request::{Reply, reply};

const WARNING: &str = "Warning: This endpoint is not meant to be machine parseable, has no formatting compatibility guarantees and is for debugging purposes only.";
const PATHS: &str = "/flagz /healthz /livez /metrics /readyz /statusz /version";

pub(crate) fn statusz(ctx: &Ctx, version: &str) -> Reply {
    let started = ctx.server.metrics.started;
    let up = crate::time::now().duration_since(started).as_secs();
    let started = started.strftime("%a %b %e %H:%M:%S UTC %Y");
    let hours = up / 3600;
    let minutes = up / 60 % 60;
    let seconds = up % 60;
    let emulated = version.rsplit_once('.').map_or(version, |(minor, _)| minor);
    let text = format!(
        "\n\napiserver statusz\n{WARNING}\n\nStarted: {started}\nUp: {hours} hr {minutes:02} min {seconds:02} sec\nGo version: \nBinary version: {version}\nEmulation version: {emulated}\nPaths: {PATHS}\n"
    );
    reply::text(StatusCode::OK, text)
}

/// Lists the command-line flags.
pub(crate) fn flagz(ctx: &Ctx) -> Reply {
    let mut text = format!("\n\napiserver flagz\n{WARNING}\n");
    for (name, value) in &ctx.server.config.options.flags {
        text.push_str(&format!("{name}: {value}\n"));
    }
    reply::text(StatusCode::OK, text)
}

/// Serves an empty index and no profiles, because there is no Go runtime to profile.
pub(crate) fn pprof(ctx: &Ctx, profile: &[&str]) -> Reply {
    if !ctx.server.config.options.profiling {
        return plain(StatusCode::NOT_FOUND, "404 page not found\n");
    }
    if !profile.is_empty() {
        return plain(StatusCode::NOT_FOUND, "Unknown profile\n");
    }
    if !ctx.info.path.ends_with('/') {
        let mut reply = plain(StatusCode::FOUND, "<a href=\"/debug/pprof/\">Found</a>.\n\n");
        reply.headers_mut().insert(header::LOCATION, HeaderValue::from_static("/debug/pprof/"));
        return reply;
    }
    let mut reply = plain(
        StatusCode::OK,
        "<html>\n<head>\n<title>/debug/pprof/</title>\n</head>\n<body>\n/debug/pprof/\n<br>\nThis server has no Go runtime: there are no profiles.\n</body>\n</html>\n",
    );
    reply.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    reply
}

fn plain(code: StatusCode, text: &'static str) -> Reply {
    let mut reply = reply::text(code, text);
    reply.headers_mut().insert("x-content-type-options", HeaderValue::from_static("nosniff"));
    reply
}
