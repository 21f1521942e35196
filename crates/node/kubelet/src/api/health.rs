//! `/healthz` and its checks. Source: kubelet `server.go` `InstallAuthNotRequiredHandlers`, `SyncLoopHealthCheck`.

use coracle_client::Body;
use http::{Response, StatusCode};

use super::text;

/// Tries the parts of the node that are not the kubelet's. They are no check of `/healthz`, because a restart of the kubelet
/// would not repair them.
#[async_trait::async_trait]
pub trait SelfTest: std::fmt::Debug + Send + Sync {
    /// Returns the body of the response.
    async fn findings(&self) -> String;
}

/// The name of each check, and why it fails if it does.
pub(crate) type Checks = [(&'static str, Option<String>); 2];

/// `syncloop` fails if the loop that dispatches pods, or any other long-lived task of the process, makes no progress.
pub(crate) fn checks() -> Checks {
    [("ping", None), ("syncloop", coracle_tasks::stuck_loops())]
}

/// `path` is what follows `/healthz`.
pub(super) async fn serve(self_test: Option<&dyn SelfTest>, path: &[&str], query: &str) -> Response<Body> {
    if let (Some(test), ["self-test"]) = (self_test, path) {
        return text(StatusCode::OK, test.findings().await);
    }

    let (status, body) = respond(&checks(), path, query);
    text(status, body)
}

fn respond(checks: &Checks, path: &[&str], query: &str) -> (StatusCode, String) {
    if !path.is_empty() {
        return match checks.iter().find(|(name, _)| path == [*name]) {
            None => (StatusCode::NOT_FOUND, "404 page not found\n".to_owned()),
            Some((_, None)) => (StatusCode::OK, "ok".to_owned()),
            Some((_, Some(reason))) => {
                (StatusCode::INTERNAL_SERVER_ERROR, format!("internal server error: {reason}\n"))
            }
        };
    }
    let lines = checks.iter().map(|(name, failure)| match failure {
        None => format!("[+]{name} ok\n"),
        Some(reason) => format!("[-]{name} failed: {reason}\n"),
    });
    let lines: String = lines.collect();
    if checks.iter().any(|(_, failure)| failure.is_some()) {
        return (StatusCode::INTERNAL_SERVER_ERROR, lines + "healthz check failed\n");
    }
    let is_verbose = !super::query_all(query, "verbose").is_empty();
    (StatusCode::OK, if is_verbose { lines + "healthz check passed\n" } else { "ok".to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stuck_loop_fails_the_syncloop_check() {
        let healthy = [("ping", None), ("syncloop", None)];
        let stuck = [("ping", None), ("syncloop", Some("x".into()))];
        for (checks, path, query, status, body) in [
            (&healthy, &[][..], "", 200, "ok"),
            (&healthy, &[], "verbose", 200, "[+]ping ok\n[+]syncloop ok\nhealthz check passed\n"),
            (&stuck, &[], "", 500, "[+]ping ok\n[-]syncloop failed: x\nhealthz check failed\n"),
            (&stuck, &["ping"], "", 200, "ok"),
            (&stuck, &["syncloop"], "", 500, "internal server error: x\n"),
            (&stuck, &["other"], "", 404, "404 page not found\n"),
        ] {
            let found = respond(checks, path, query);
            assert_eq!((found.0.as_u16(), found.1.as_str()), (status, body));
        }
    }
}
