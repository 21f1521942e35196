//! Flags of `coracle cloud-controller-manager`.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use coracle_load_balancer::Range as LoadBalancerRange;
use coracle_supervisor::standalone::{CloudControllerManagerConfig, CloudSettings};
use coracle_well_known::ports;

use super::common::{ConnectionFlags, ElectionFlags, LogFlags, SecurePortFlags};
use crate::flags::kubernetes_version::EmulationFlags;

#[derive(Debug, Args)]
#[command(after_long_help = super::tables::CLOUD_CONTROLLER_MANAGER.help())]
#[command(
    mut_arg("secure_port", |flag| flag.help("Port of that address; 0 for none [default: 10258]")),
    mut_arg("leader_elect_resource_name", |flag| flag.help("Name of the Lease [default: cloud-controller-manager]"))
)]
pub struct CloudControllerManagerFlags {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Addresses of which each LoadBalancer Service gets one, as CIDRs or FIRST-LAST [default: the nodes' addresses].
    #[arg(long, value_name = "RANGE,...", value_delimiter = ',')]
    load_balancer_range: Vec<LoadBalancerRange>,
    /// How often the provider is asked about the machines of NotReady nodes.
    #[arg(long, value_name = "DURATION", value_parser = period, default_value = "5s")]
    node_monitor_period: Duration,
    /// How often the provider is asked for the addresses of all nodes.
    #[arg(long, value_name = "DURATION", value_parser = period, default_value = "5m")]
    node_status_update_frequency: Duration,
    #[command(flatten)]
    pub log: LogFlags,
    // These controllers are the same in every version, so it only decides what `--feature-gates` accepts.
    #[command(flatten)]
    _emulation: EmulationFlags,
    #[command(flatten)]
    election: ElectionFlags,
    #[command(flatten)]
    serving: SecurePortFlags,
}

impl CloudControllerManagerFlags {
    pub fn config(self) -> Result<CloudControllerManagerConfig> {
        Ok(CloudControllerManagerConfig {
            connection: self.connection.connection(),
            election: self.election.election("cloud-controller-manager")?,
            secure_port: self.serving.secure_port(ports::CLOUD_CONTROLLER_MANAGER),
            controllers: CloudSettings {
                node_monitor_period: self.node_monitor_period,
                node_status_update_frequency: self.node_status_update_frequency,
                ..CloudSettings::default()
            },
            load_balancer_ranges: self.load_balancer_range,
        })
    }
}

fn period(text: &str) -> Result<Duration, String> {
    let period = Some(crate::flags::api::duration(text)?).filter(|period| *period >= Duration::from_secs(1));
    period.ok_or_else(|| "must be at least 1s".to_owned())
}
