//! Named health checks. Source: `k8s.io/apiserver/pkg/server/healthz`.

use http::{StatusCode, Uri};

/// The result of one check.
pub(super) struct Check {
    pub name: &'static str,
    /// The first segments of the paths that include it.
    pub endpoints: &'static [&'static str],
    pub failure: Option<String>,
}

/// Returns `None` if the path names no check.
pub(super) fn respond(uri: &Uri, checks: &[Check]) -> Option<(StatusCode, String)> {
    let path = uri.path().strip_prefix('/')?;
    let (endpoint, name) = path.split_once('/').unwrap_or((path, ""));
    let mut checks = checks.iter().filter(|check| check.endpoints.contains(&endpoint)).peekable();
    checks.peek()?;
    if !name.is_empty() {
        return Some(match &checks.find(|check| check.name == name)?.failure {
            Some(failure) => (StatusCode::INTERNAL_SERVER_ERROR, format!("internal server error: {failure}\n")),
            None => (StatusCode::OK, "ok".to_owned()),
        });
    }

    let parameters =
        || uri.query().unwrap_or_default().split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    let mut text = String::new();
    let mut has_failed = false;
    for Check { name, failure, .. } in checks {
        text += &match failure {
            _ if parameters().any(|pair| pair == ("exclude", *name)) => format!("[+]{name} excluded: ok\n"),
            Some(failure) => {
                has_failed = true;
                format!("[-]{name} failed: {failure}\n")
            }
            None => format!("[+]{name} ok\n"),
        };
    }

    if has_failed {
        return Some((StatusCode::INTERNAL_SERVER_ERROR, format!("{text}{endpoint} check failed\n")));
    }
    let is_verbose = parameters().any(|(key, _)| key == "verbose");
    Some((StatusCode::OK, if is_verbose { format!("{text}{endpoint} check passed\n") } else { "ok".to_owned() }))
}
