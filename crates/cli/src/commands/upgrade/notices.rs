//! Prints which of this release's changed defaults concern the cluster.

use anyhow::Result;
use coracle_bootstrap::DataDir;
use coracle_client::Client;
use coracle_instance::{Names, configs};
use coracle_network::forward_policy;
use coracle_upgrade::notices::{self, Network};

pub(super) async fn print(client: &Client, data_dir: &DataDir) -> Result<()> {
    for notice in notices::find(client, network(data_dir).await?).await? {
        say!("Notice: {notice}");
    }
    say!("A dry run cannot check your scripts. For them, read \"What you must do\" in the changelog.");
    Ok(())
}

async fn network(data_dir: &DataDir) -> Result<Network> {
    // An ordinary user's cluster has a network of its own.
    if !coracle_instance::is_root() {
        return Ok(Network::default());
    }

    let config = configs::network_config(&Names::of(&coracle_bootstrap::load_settings(data_dir)?)?, data_dir);
    let mut network = Network { becomes_closed: config.is_closed, ..Network::default() };
    if config.drops_forwarded && config.state_dir.as_deref().is_some_and(forward_policy::awaits_adoption) {
        network.separated_links =
            coracle_plan_host::forwarding::separated_links(&coracle_host_net::snapshot::take().await?);
    }
    Ok(network)
}
