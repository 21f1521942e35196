//! `top`.

use std::cmp::Reverse;
use std::collections::HashSet;

use anyhow::{Result, bail, ensure};
use clap::{Args, Subcommand};
use coracle_api_meta::{Gvr, ObjectExt as _, Quantity, Value};
use coracle_client::{DynamicApi, ListParams};

use super::connection::Connection;
use super::output::padded;
use crate::kubectl_error;

const METRICS: &str = "metrics.k8s.io";

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Shows the CPU and memory use of nodes.
    #[command(aliases = ["nodes", "no"])]
    Node {
        #[command(flatten)]
        options: Options,
        /// Gives shares of the node's capacity, instead of what pods may use.
        #[arg(long)]
        show_capacity: bool,
    },
    /// Shows the CPU and memory use of pods.
    #[command(aliases = ["pods", "po"])]
    Pod {
        #[command(flatten)]
        options: Options,
        /// Shows each container.
        #[arg(long)]
        containers: bool,
        /// Shows the pods of all namespaces.
        #[arg(long, short = 'A')]
        all_namespaces: bool,
        /// Adds a line with the totals.
        #[arg(long)]
        sum: bool,
        /// Field selector for the pods, such as `spec.nodeName=node-1`.
        #[arg(long, value_name = "SELECTOR", default_value = "")]
        field_selector: String,
    },
}

#[derive(Debug, Args)]
pub struct Options {
    /// Shows only the object with this name.
    name: Option<String>,
    /// Label selector.
    #[arg(long, short = 'l', default_value = "", conflicts_with = "name")]
    selector: String,
    /// Puts the largest users first.
    #[arg(long, value_name = "RESOURCE", value_parser = ["cpu", "memory"])]
    sort_by: Option<String>,
    /// Omits the headers.
    #[arg(long)]
    no_headers: bool,
}

/// The cells of a row, and its millicores and bytes.
type Row = (Vec<String>, [i64; 2]);

fn amounts(resources: &Value) -> [i64; 2] {
    let quantity = |name: &str| Quantity::parse(resources.str_at(&[name])).ok();
    [quantity("cpu").map_or(0, |cpu| cpu.milli_value()), quantity("memory").map_or(0, |memory| memory.value())]
}

fn cells([cpu, memory]: [i64; 2]) -> [String; 2] {
    [format!("{cpu}m"), format!("{}Mi", memory >> 20)]
}

async fn load(connection: &Connection, gvr: Gvr, namespace: &str, options: &Options) -> Result<Vec<Value>> {
    let api = DynamicApi::namespaced(&connection.client, &gvr, namespace);
    match &options.name {
        Some(name) => Ok(vec![coracle_json::from_slice(&api.get(name).await.map_err(kubectl_error)?)?]),
        None => api.list(&ListParams::default().labels(&options.selector)).await.map_err(kubectl_error),
    }
}

/// Returns a resource of the metrics API, in the version that the server prefers.
async fn metrics_of(connection: &Connection, resource: &str) -> Result<Gvr> {
    let group = match connection.client.get_json(&format!("/apis/{METRICS}")).await {
        Err(error) if error.is_not_found() => bail!("error: Metrics API not available"),
        group => group.map_err(kubectl_error)?,
    };
    Ok(Gvr::new(METRICS, group.str_at(&["preferredVersion", "version"]), resource))
}

pub async fn run(connection: &crate::session::Session, command: &Command) -> Result<()> {
    let (options, (headers, mut rows)) = match command {
        Command::Node { options, show_capacity } => (options, nodes(connection, options, *show_capacity).await?),
        Command::Pod { options, containers, all_namespaces, field_selector, .. } => {
            let namespace = if *all_namespaces { "" } else { &connection.namespace };
            let metrics = pod_metrics(connection, namespace, options, field_selector).await?;
            (options, pods(&metrics, *containers, *all_namespaces))
        }
    };
    if rows.is_empty() {
        connection.report_no_resources(matches!(command, Command::Pod { all_namespaces: false, .. }));
        return Ok(());
    }
    rows.sort();
    if let Some(resource) = &options.sort_by {
        rows.sort_by_key(|(_, used)| Reverse(used[usize::from(resource == "memory")]));
    }
    if matches!(command, Command::Pod { sum: true, .. }) {
        let total = [0, 1].map(|index| rows.iter().map(|(_, used)| used[index]).sum());
        let names = vec![String::new(); headers.split(' ').count() - total.len()];
        let rule = ["________"; 2].map(String::from);
        rows.extend([rule, cells(total)].map(|amounts| ([&names[..], &amounts[..]].concat(), total)));
    }

    let headers = (!options.no_headers).then(|| headers.split(' ').map(String::from).collect());
    print!("{}", padded(&headers.into_iter().chain(rows.into_iter().map(|(cells, _)| cells)).collect::<Vec<_>>()));
    Ok(())
}

async fn nodes(connection: &Connection, options: &Options, of_capacity: bool) -> Result<(String, Vec<Row>)> {
    let limit = if of_capacity { "capacity" } else { "allocatable" };
    let metrics = load(connection, metrics_of(connection, "nodes").await?, "", options).await?;
    let row = |node: Value| {
        let Some(metrics) = metrics.iter().find(|metrics| metrics.name() == node.name()) else {
            return (std::iter::once(node.name()).chain(["<unknown>"; 4]).map(String::from).collect(), [0, 0]);
        };
        let used = amounts(&metrics["usage"]);
        let total = amounts(&node["status"][limit]);
        let [cpu, memory] = cells(used);
        let share = |index: usize| format!("{}%", used[index] * 100 / total[index].max(1));
        (vec![node.name().to_owned(), cpu, share(0), memory, share(1)], used)
    };
    let nodes = load(connection, Gvr::new("", "v1", "nodes"), "", options).await?;
    Ok(("NAME CPU(cores) CPU(%) MEMORY(bytes) MEMORY(%)".to_owned(), nodes.into_iter().map(row).collect()))
}

/// The metrics API cannot select by the fields of pods, so `fields` is applied to the pods themselves.
async fn pod_metrics(connection: &Connection, namespace: &str, options: &Options, fields: &str) -> Result<Vec<Value>> {
    let mut metrics = load(connection, metrics_of(connection, "pods").await?, namespace, options).await?;
    if !fields.is_empty() || metrics.is_empty() {
        let api = DynamicApi::namespaced(&connection.client, &Gvr::new("", "v1", "pods"), namespace);
        let params = ListParams::default().labels(&options.selector).fields(fields);
        let pods = api.list(&params).await.map_err(kubectl_error)?;
        let selected: HashSet<_> = pods.iter().map(|pod| (pod.namespace(), pod.name())).collect();
        metrics.retain(|pod| selected.contains(&(pod.namespace(), pod.name())));
        ensure!(pods.is_empty() || !metrics.is_empty(), "error: metrics not available yet");
    }
    Ok(metrics)
}

fn pods(metrics: &[Value], containers: bool, all: bool) -> (String, Vec<Row>) {
    let mut rows = Vec::new();
    for pod in metrics {
        let mut push = |container: Option<&str>, used: [i64; 2]| {
            let names = all.then(|| pod.namespace()).into_iter().chain([pod.name()]).chain(container);
            rows.push((names.map(String::from).chain(cells(used)).collect(), used));
        };
        let each = pod["containers"]
            .items()
            .iter()
            .map(|container| (container.str_at(&["name"]), amounts(&container["usage"])));
        if containers {
            each.for_each(|(name, used)| push(Some(name), used));
        } else {
            push(None, each.fold([0, 0], |sum, (_, used)| [sum[0] + used[0], sum[1] + used[1]]));
        }
    }
    let first = if all { "NAMESPACE " } else { "" };
    let second = if containers { "POD " } else { "" };
    (format!("{first}{second}NAME CPU(cores) MEMORY(bytes)"), rows)
}
