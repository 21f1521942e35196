//! `version`, `cluster-info`, `api-versions` and `api-resources`.

use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use coracle_api_meta::{Gvr, ObjectExt as _};
use coracle_client::{DynamicApi, ListParams};
use coracle_json::json;
use coracle_order::Order as _;

use super::connection::{Connection, Flags};
use super::discovery::{Discovery, Resource};
use super::output::{self, Format, padded};
use super::write::items;
use crate::kubectl_error;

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
    /// Omits the headers.
    #[arg(long)]
    no_headers: bool,
    /// Output format.
    #[arg(long, short, value_name = "FORMAT", value_parser = ["wide", "name"])]
    output: Option<String>,
}

pub async fn version(flags: &Flags, options: &VersionOptions) -> Result<ExitCode> {
    let client = concat!("v1.36.2+coracle-", env!("CARGO_PKG_VERSION"));
    let mut versions = json!({"clientVersion": {"major": "1", "minor": "36", "gitVersion": client}});
    if options.output.is_none() {
        println!("Client Version: {client}");
    }
    if !options.client {
        versions["serverVersion"] =
            Connection::open(flags)?.client.get_json("/version").await.map_err(kubectl_error)?;
    }
    match options.output.as_deref() {
        None if options.client => {}
        None => println!("Server Version: {}", versions.str_at(&["serverVersion", "gitVersion"])),
        format => print!("{}", output::print(&Format::parse(format)?, &versions, |_| String::new())?),
    }
    Ok(ExitCode::SUCCESS)
}

pub async fn cluster_info(connection: &Connection) -> Result<ExitCode> {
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
    Ok(ExitCode::SUCCESS)
}

pub async fn api_versions(connection: &Connection) -> Result<ExitCode> {
    let groups = connection.client.get_json("/apis").await.map_err(kubectl_error)?;
    let versions = items(&groups["groups"]).iter().flat_map(|group| items(&group["versions"]));
    let mut versions: Vec<&str> = versions.map(|version| version.str_at(&["groupVersion"])).chain(["v1"]).collect();
    versions.order();
    println!("{}", versions.join("\n"));
    Ok(ExitCode::SUCCESS)
}

pub async fn api_resources(connection: &Connection, options: &ResourcesOptions) -> Result<ExitCode> {
    let discovery = Discovery::load(&connection.client).await?;
    let mut resources = discovery.preferred();
    resources.retain(|resource| {
        options.api_group.as_ref().is_none_or(|group| *group == resource.gvr.group)
            && options.namespaced.is_none_or(|namespaced| namespaced == resource.namespaced)
            && options.verbs.iter().all(|verb| resource.verbs.contains(verb))
    });
    resources.order_by_key(|resource| (&resource.gvr.group, &resource.gvr.resource));
    if options.output.as_deref() == Some("name") {
        resources.iter().for_each(|resource| println!("{}", resource.gvr.group_resource()));
        return Ok(ExitCode::SUCCESS);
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
    Ok(ExitCode::SUCCESS)
}
