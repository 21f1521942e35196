//! The flags of `up` for simulated nodes.

use clap::Args;
use coracle_api_meta::{Quantity, names};
use coracle_simulated::{Config as SimulatedNodes, NODES_MAX as SIMULATED_NODES_MAX};

#[derive(Debug, Args)]
pub struct SimulatedFlags {
    /// Adds this many nodes whose pods become Ready without running containers. A lower number than last time deletes the
    /// others.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(0..=i64::from(SIMULATED_NODES_MAX)))]
    simulated_nodes: Option<u32>,
    /// Capacity of each simulated node [default: cpu=32,memory=256Gi,ephemeral-storage=1Ti,pods=110].
    #[arg(long, value_name = "RESOURCE=QUANTITY", value_delimiter = ',', value_parser = resource, requires = "simulated_nodes")]
    simulated_node_capacity: Vec<(String, String)>,
    /// Labels of each simulated node.
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',', value_parser = label, requires = "simulated_nodes")]
    simulated_node_labels: Vec<(String, String)>,
    /// Number of zones that simulated nodes are spread over; 0 for no zone label [default: 3].
    #[arg(long, value_name = "NUMBER", requires = "simulated_nodes")]
    simulated_zones: Option<u32>,
}

impl SimulatedFlags {
    pub fn options(&self) -> Option<SimulatedNodes> {
        Some(SimulatedNodes {
            count: self.simulated_nodes?,
            capacity: self.simulated_node_capacity.iter().cloned().collect(),
            labels: self.simulated_node_labels.iter().cloned().collect(),
            zones: self.simulated_zones.unwrap_or(3),
            ..SimulatedNodes::default()
        })
    }
}

fn pair(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    names::is_qualified_name(key).into_iter().next().map_or_else(|| Ok((key.to_owned(), value.to_owned())), Err)
}

fn resource(text: &str) -> Result<(String, String), String> {
    let (name, quantity) = pair(text)?;
    if Quantity::parse(&quantity).map_err(|error| error.to_string())?.is_negative() {
        return Err("must not be negative".to_owned());
    }
    Ok((name, quantity))
}

fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = pair(text)?;
    names::is_label_value(&value).into_iter().next().map_or(Ok((key, value)), Err)
}
