//! `coracle backup`: copies a running or stopped cluster to a directory that `coracle up --data-dir` can start from.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::Args;

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    location: coracle_location::ClusterLocation,
    /// New directory for the copy. It will hold the cluster's private keys.
    #[arg(value_name = "DIR")]
    target: PathBuf,
}

pub async fn run(options: Options) -> Result<ExitCode> {
    let data_dir = options.location.data_dir(coracle_supervisor::is_root())?;
    let target = crate::commands::up::absolute(&options.target)?;
    let copy = coracle_bootstrap::copy_settings(&data_dir, &target)?;
    coracle_supervisor::copy_store(&data_dir, &copy).await.context("copy the store")?;
    println!("Copied the cluster in {} to {}.", data_dir.root().display(), target.display());
    println!("`coracle up --data-dir` can start from this directory. It contains no images, logs or volumes.");
    println!("On this host, stop the original first and free its networks with `coracle reset --keep-data`.");
    if coracle_bootstrap::EtcdLocation::load(&data_dir)?.is_some() {
        println!("`coracle restore` writes it back to etcd.");
    }
    Ok(ExitCode::SUCCESS)
}
