//! What a new binary checks in its dry run, while the old one still runs the cluster.
//!
//! The old release cannot know what the new one refuses, and the dry run is all that it asks of the new one. It shows only
//! the error of that run, so each check fails with its remedy.
//!
//! A check for an entry of the changelog's "What you must do" belongs in [`check_node`] or [`check_cluster`] if the upgrade
//! must wait for its remedy, and otherwise in [`crate::notices`].

use anyhow::{Context as _, Result, bail, ensure};
use coracle_api_meta::{Gvr, ObjectExt as _, Value};
use coracle_bootstrap::DataDir;
use coracle_client::{Client, DynamicApi, ListParams};
use coracle_plan_routes::{Kind, closing_problems, newly_refused};
use coracle_well_known::names::AGENT;
use coracle_well_known::release::OLDEST;
use futures::StreamExt as _;
use http::{HeaderMap, Request, header};

use crate::binary;
use crate::plan::too_old;
use crate::protocol::printable;
use crate::record::Dir;

/// Those under which the releases of the Gateway API serve their kinds.
const VERSIONS: [&str; 4] = ["v1", "v1beta1", "v1alpha3", "v1alpha2"];
const PARALLEL_MAX: usize = 8;
const ROUTES_SHOWN_MAX: usize = 3;
const PODS_SHOWN_MAX: usize = 10;
/// The API server may cut a warning after this many characters.
const WARNING_CHARS_MAX: usize = 256;

/// Returns whether this process runs the binary that an upgrade has sent to the node. That of a rollback is not sent.
#[must_use]
pub fn is_this_process(data_dir: &DataDir) -> bool {
    let dir = Dir::of(data_dir);
    dir.received().is_some_and(|(digest, _)| dir.incoming(&digest).is_ok_and(|path| binary::is_running(&path)))
}

/// Fails if the owner of this machine must do something before the upgrade. Each node calls it.
pub fn check_node(data_dir: &DataDir) -> Result<()> {
    // The added nodes of `up --nodes` restart with this one, and make no dry run of their own.
    let added = data_dir.local_nodes().read_dir().into_iter().flatten().flatten().map(|it| DataDir::new(&it.path()));
    let nodes = added.chain([data_dir.clone()]);
    let pods = Vec::from_iter(nodes.flat_map(|node| coracle_runtime::pods_too_old(&node.node().join("runtime"))));
    ensure!(
        pods.is_empty(),
        "recreate these pods, for example by draining the node, because a release before {OLDEST} has started them: {}",
        shortened(pods, PODS_SHOWN_MAX)
    );
    Ok(())
}

/// Fails if the cluster's administrator must do something before the upgrade. Each control plane calls it.
#[coracle_tasks::boxed(?Send)]
pub async fn check_cluster(client: &Client, serves_routes: bool) -> Result<()> {
    // The command may be of the old release too, which accepts such nodes.
    let api = DynamicApi::all(client, &Gvr::new("", "v1", "nodes"));
    for node in api.list(&ListParams::default()).await.context("list the nodes")? {
        if let Some(remedy) = node["metadata"]["annotations"][AGENT].as_str().and_then(too_old) {
            bail!("node {}: {remedy}", node.name());
        }
    }

    if serves_routes { check_routes(client).await } else { Ok(()) }
}

/// Fails if this release would close a route or a listener that the cluster serves.
async fn check_routes(client: &Client) -> Result<()> {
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

    ensure!(
        refused.is_empty(),
        "correct or delete what it would stop serving: {}",
        shortened(refused, ROUTES_SHOWN_MAX)
    );
    Ok(())
}

pub(crate) fn shortened(mut items: Vec<String>, shown_max: usize) -> String {
    let count = items.len();
    if count > shown_max {
        items.truncate(shown_max);
        items.push(format!("and {} more", count - shown_max));
    }
    // The items quote the objects' authors.
    printable(&items.join("; "))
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
