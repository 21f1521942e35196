//! `top`.

use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use coracle_location::ClusterLocation;

use crate::{open, print};

const COLUMN_WIDTH_MIN: usize = 20;

#[derive(Debug, Args)]
pub struct Top {
    #[command(flatten)]
    location: ClusterLocation,
    /// The container, followed by options for the host's `ps`.
    #[arg(value_names = ["CONTAINER", "PS_OPTIONS"], required = true, trailing_var_arg = true, num_args = 1..)]
    arguments: Vec<String>,
}

impl Top {
    pub(crate) fn run(mut self) -> Result<ExitCode> {
        let engine = open(&self.location)?;
        let container = engine.container(&self.arguments.remove(0))?;
        let table = engine.top(&container, &self.arguments)?;
        let table = if self.arguments.is_empty() { coracle_format::align(&table, COLUMN_WIDTH_MIN) } else { table };
        print(&table).map(|()| ExitCode::SUCCESS)
    }
}
