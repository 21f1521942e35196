//! `version`, `cluster-info`, `api-versions` and `api-resources`.

use anyhow::{Result, ensure};
use clap::Args;
use coracle_api_meta::{Gvr, ObjectExt as _};
use coracle_client::{DynamicApi, ListParams};
use coracle_json::json;

use super::connection::Connection;
use super::discovery::{Discovery, Resource};
use super::output::{indented, padded};
use crate::kubectl_error;

const CLIENT: coracle_api_meta::KubeVersion = coracle_api_meta::KubeVersion::DEFAULT;

fn client_version() -> String {
    format!("{}+coracle-{}", CLIENT.release(), env!("CARGO_PKG_VERSION"))
}

#[derive(Debug, Args)]
pub struct VersionOptions {
    /// Does not contact the server.
    #[arg(long)]
    client: bool,
    /// Output format.
    #[arg(long, short, value_name = "FORMAT", value_parser = ["json", "yaml"])]
    output: Option<String>,
}

#[derive(Debug, Args)]
pub struct ResourcesOptions {
    /// Only resources of this API group.
    #[arg(long, value_name = "GROUP")]
    api_group: Option<String>,
    /// Only namespaced resources, or with `false` only the others.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    namespaced: Option<bool>,
    /// Only resources that support these verbs.
    #[arg(long, value_delimiter = ',')]
    verbs: Vec<String>,
    /// Only resources in these categories.
    #[arg(long, value_delimiter = ',')]
    categories: Vec<String>,
    /// Sorts by this instead of by group.
    #[arg(long, value_name = "COLUMN", value_parser = ["name", "kind"])]
    sort_by: Option<String>,
    /// Omits the headers.
    #[arg(long)]
    no_headers: bool,
    /// Output format.
    #[arg(long, short, value_name = "FORMAT", value_parser = ["wide", "name"])]
    output: Option<String>,
}

/// Prints the client's version even if the server cannot be asked.
pub async fn version(connection: &Connection, options: &VersionOptions) -> Result<()> {
    let client = client_version();
    let mut versions =
        json!({"clientVersion": {"major": "1", "minor": CLIENT.minor().to_string(), "gitVersion": client}});
    let mut result = Ok(());
    if !options.client {
        result = connection.client.get_json("/version").await.map(|server| versions["serverVersion"] = server);
    }
    match (options.output.as_deref(), versions["serverVersion"]["gitVersion"].as_str()) {
        (Some("json"), _) => print!("{}", indented(&versions, "  ")?),
        (Some(_), _) => println!("{}", crate::to_yaml(&versions)),
        (None, None) => println!("Client Version: {client}"),
        (None, Some(server)) => println!("Client Version: {client}\nServer Version: {server}"),
    }
    Ok(result?)
}

pub async fn require_same_version(connection: &Connection) -> Result<()> {
    let server = connection.client.get_json("/version").await?;
    let server = server.str_at(&["gitVersion"]);
    let client = client_version();
    ensure!(
        server.split('+').next() == client.split('+').next(),
        "server version ({server}) differs from client version ({client})"
    );
    Ok(())
}

pub async fn cluster_info(connection: &Connection) -> Result<()> {
    let namespace = if connection.explicit_namespace { &connection.namespace } else { "kube-system" };
    let api = DynamicApi::namespaced(&connection.client, &Gvr::new("", "v1", "services"), namespace);
    let services =
        api.list(&ListParams::default().labels("kubernetes.io/cluster-service=true")).await.map_err(kubectl_error)?;
    let server = &connection.config.server;
    println!("Kubernetes control plane is running at {server}");
    for service in services {
        let title = service["metadata"]["labels"]["kubernetes.io/name"].as_str().unwrap_or(service.name());
        let port = service["spec"]["ports"][0]["name"].as_str().map(|name| format!(":{name}")).unwrap_or_default();
        println!(
            "{title} is running at {server}/api/v1/namespaces/{namespace}/services/{}{port}/proxy",
            service.name()
        );
    }
    println!("\nTo further debug and diagnose cluster problems, use 'kubectl cluster-info dump'.");
    Ok(())
}

pub async fn api_versions(connection: &Connection) -> Result<()> {
    let groups = connection.client.get_json("/apis").await.map_err(kubectl_error)?;
    let versions = groups["groups"].items().iter().flat_map(|group| group["versions"].items());
    let mut versions: Vec<&str> = versions.map(|version| version.str_at(&["groupVersion"])).chain(["v1"]).collect();
    versions.sort();
    println!("{}", versions.join("\n"));
    Ok(())
}

pub async fn api_resources(connection: &Connection, options: &ResourcesOptions) -> Result<()> {
    let discovery = Discovery::load(&connection.client).await?;
    let mut resources = discovery.preferred();
    resources.retain(|resource| {
        options.api_group.as_ref().is_none_or(|group| *group == resource.gvr.group)
            && options.namespaced.is_none_or(|namespaced| namespaced == resource.namespaced)
            && options.verbs.iter().all(|verb| resource.verbs.contains(verb))
            && options.categories.iter().all(|name| resource.categories.contains(name))
    });
    resources.sort_by_key(|resource| match options.sort_by.as_deref() {
        Some("kind") => (&resource.kind, &resource.gvr.resource),
        Some(_) => (&resource.gvr.resource, &resource.gvr.group),
        None => (&resource.gvr.group, &resource.gvr.resource),
    });
    if options.output.as_deref() == Some("name") {
        resources.iter().for_each(|resource| println!("{}", resource.gvr.group_resource()));
        return Ok(());
    }
    let row = |it: &&Resource| {
        let lists = [&it.short_names, &it.verbs, &it.categories].map(|list| list.join(","));
        let [short_names, verbs, categories] = lists;
        [
            it.gvr.resource.clone(),
            short_names,
            it.api_version(),
            it.namespaced.to_string(),
            it.kind.clone(),
            verbs,
            categories,
        ]
    };
    let headers = ["NAME", "SHORTNAMES", "APIVERSION", "NAMESPACED", "KIND", "VERBS", "CATEGORIES"].map(String::from);
    let columns = if options.output.is_some() { 7 } else { 5 };
    let rows = (!options.no_headers).then_some(headers).into_iter().chain(resources.iter().map(row));
    print!("{}", padded(&rows.map(|row| row[..columns].to_vec()).collect::<Vec<_>>()));
    Ok(())
}
