//! `coracle recover`: makes a working cluster from one control plane, or brings a control plane back into one.

use std::net::IpAddr;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use coracle_ha as ha;

const START: &str = "Start Coracle here as before: `systemctl start coracle`, or `coracle init`.";

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    location: coracle_location::ClusterLocation,
    /// Instead, makes this machine a member of the working cluster again, after its etcd member was removed or damaged.
    /// Give the address of a control plane if this machine knows no present one.
    #[arg(long, value_name = "IP")]
    #[allow(clippy::option_option, reason = "clap's type for a flag with an optional value")]
    rejoin: Option<Option<IpAddr>>,
}

pub async fn run(options: Options) -> Result<ExitCode> {
    let data_dir = options.location.data_dir(coracle_instance::is_root())?;
    let recovered = match options.rejoin {
        Some(through) => ha::rejoin(&data_dir, through).await?,
        None => ha::recover(&data_dir).await?,
    };
    let others = recovered.others.join(", ");
    match (options.rejoin.is_some(), &recovered.previous_data) {
        (true, _) => say!("This machine will join etcd as a new member, and copy the data from {others}."),
        (false, Some(_)) => say!("This machine is now the only member of etcd, with all data that had reached it."),
        (false, None) => {
            say!("This machine is now the only member of etcd, but has no data: run `coracle restore BACKUP`.")
        }
    }
    if let Some(previous) = &recovered.previous_data {
        say!("etcd's earlier data is kept in {}, which you can delete.", previous.display());
    }
    say!("No pod or volume was touched. {START}");
    if options.rejoin.is_none() && !others.is_empty() {
        say!("\nThen, for each former member ({others}):");
        say!("  if it comes back:        stop Coracle on it, run `coracle recover --rejoin`, and start it");
        say!("  if it is gone for good:  kubectl delete node NAME");
    }
    Ok(ExitCode::SUCCESS)
}
