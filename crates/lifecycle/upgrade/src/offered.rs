//! What a new binary checks in its dry run, while the old one still runs the cluster.
//!
//! The old release cannot know what the new one refuses, and the dry run is all that it asks of the new one.

use anyhow::{Context as _, Result, ensure};
use coracle_api_meta::{Gvr, ObjectExt as _, Value};
use coracle_bootstrap::DataDir;
use coracle_client::{Client, DynamicApi, ListParams};
use coracle_plan_routes::{Kind, closing_problems, newly_refused};
use futures::StreamExt as _;
use http::{HeaderMap, Request, header};

use crate::binary;
use crate::checks::{REQUEST_TIME_MAX, admit_pod};
use crate::protocol::printable;
use crate::record::Dir;

/// Those under which the releases of the Gateway API serve their kinds.
const VERSIONS: [&str; 4] = ["v1", "v1beta1", "v1alpha3", "v1alpha2"];
const PARALLEL_MAX: usize = 8;
const SHOWN_MAX: usize = 3;
/// The API server may cut a warning after this many characters.
const WARNING_CHARS_MAX: usize = 256;

/// Returns whether this process runs the binary that an upgrade has sent to the node. That of a rollback is not sent.
#[must_use]
pub fn is_this_process(data_dir: &DataDir) -> bool {
    let dir = Dir::of(data_dir);
    dir.received().is_some_and(|(digest, _)| dir.incoming(&digest).is_ok_and(|path| binary::is_running(&path)))
}

/// Returns whether an upgrade has ever restarted the node.
pub fn follows_an_upgrade(data_dir: &DataDir) -> Result<bool> {
    Ok(Dir::of(data_dir).load()?.attempt.is_some())
}

/// Records whether a webhook keeps pods out already, which the trial must then not blame on this binary. Release 0.7.0 does not
/// try that itself.
#[coracle_tasks::boxed(?Send)]
pub async fn try_admission(data_dir: &DataDir, client: &Client) -> Result<()> {
    let mark = Dir::of(data_dir).admission_mark();
    match tokio::time::timeout(REQUEST_TIME_MAX, admit_pod(client)).await {
        Ok(Ok(())) => Ok(coracle_host::fs::remove_all(&mark)?),
        _ => Ok(coracle_bootstrap::write_private(&mark, b"")?),
    }
}

/// Fails if this release would close a route or a listener that the cluster serves.
#[coracle_tasks::boxed(?Send)]
pub async fn check_routes(client: &Client) -> Result<()> {
    let classes = list(client, Kind::IngressClass).await?;
    let mut objects = classes.clone();
    for kind in Kind::ALL.into_iter().filter(|kind| kind.group() == coracle_plan_routes::GATEWAY_GROUP) {
        objects.extend(list(client, kind).await?);
    }
    let mut services = Vec::new();
    if objects.iter().any(|object| Kind::of(object) == Some(Kind::BackendTlsPolicy)) {
        let api = DynamicApi::all(client, &Gvr::new("", "v1", "services"));
        services = api.list(&ListParams::default()).await.context("list services")?;
    }
    let mut refused = newly_refused(&objects, &services);

    let ingresses = list(client, Kind::Ingress).await?;
    let checks = futures::stream::iter(&ingresses).map(|ingress| newly_closed(client, ingress, &classes));
    refused.extend(checks.buffered(PARALLEL_MAX).collect::<Vec<_>>().await.into_iter().flatten());

    let count = refused.len();
    if count > SHOWN_MAX {
        refused.truncate(SHOWN_MAX);
        refused.push(format!("and {} more", count - SHOWN_MAX));
    }
    // The messages quote the objects' authors.
    ensure!(count == 0, "correct or delete what it would stop serving: {}", printable(&refused.join("; ")));
    Ok(())
}

/// A kind without its CRD has no objects.
async fn list(client: &Client, kind: Kind) -> Result<Vec<Value>> {
    for version in VERSIONS {
        let api = DynamicApi::all(client, &Gvr::new(kind.group(), version, kind.plural()));
        match api.list(&ListParams::default()).await {
            Err(error) if error.is_not_found() => {}
            listed => return listed.with_context(|| format!("list {}", kind.plural())),
        }
    }
    Ok(Vec::new())
}

async fn newly_closed(client: &Client, ingress: &Value, classes: &[Value]) -> Option<String> {
    let problems = closing_problems(ingress, classes);
    let first = problems.first()?;
    let title = format!("Ingress {}/{}", ingress.namespace(), ingress.name());
    match present_warnings(client, ingress).await {
        Ok(headers) => problems.iter().find(|it| !warns_of(&headers, it)).map(|problem| format!("{title}: {problem}")),
        Err(error) => Some(format!("{title}: {first} (it may be closed already, but a dry run failed: {error:#})")),
    }
}

/// An Ingress has no conditions, so the running release is asked for its warnings with the dry run of an empty patch.
async fn present_warnings(client: &Client, ingress: &Value) -> Result<HeaderMap> {
    let path = format!(
        "/apis/networking.k8s.io/v1/namespaces/{}/ingresses/{}?dryRun=All",
        ingress.namespace(),
        ingress.name()
    );
    let request = Request::patch(path).header(header::CONTENT_TYPE, "application/merge-patch+json");
    Ok(client.send(request.body("{}".into())?).await?.headers().clone())
}

fn warns_of(headers: &HeaderMap, problem: &str) -> bool {
    let unquoted = |text: &str| text.replace(|it: char| it == '\\' || it.is_whitespace(), "");
    let start = unquoted(&String::from_iter(problem.chars().take(WARNING_CHARS_MAX)));
    let mut warnings = headers.get_all(header::WARNING).iter();
    warnings.any(|warning| unquoted(&String::from_utf8_lossy(warning.as_bytes())).contains(&start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_warning_says_that_a_route_is_closed_already() -> Result<()> {
        let headers = HeaderMap::from_iter([(header::WARNING, r#"299 - "its location \"/a\" answers 503""#.parse()?)]);
        assert!(warns_of(&headers, r#"its location "/a" answers 503"#));
        assert!(!warns_of(&headers, r#"its location "/b" answers 503"#));
        Ok(())
    }
}
