//! Names of the tunnel devices and the table. They derive from the cluster's own, so clusters can share a host.

use std::path::PathBuf;

use coracle_host_net::bridges;
use coracle_nft::Family;

#[derive(Debug, Clone)]
pub(crate) struct Names {
    pub(crate) bridge: String,
    pub(crate) table: String,
    /// The directory of the records that last until a reboot.
    pub(crate) state_dir: Option<PathBuf>,
}

impl Names {
    pub(crate) fn of(config: &crate::Config) -> Names {
        let bridge = config.bridge.clone();
        let table = format!("{}-overlay", config.table);
        Names { bridge, table, state_dir: config.state_dir.clone() }
    }

    pub(crate) fn vxlan(&self, underlay: Family) -> String {
        let [over_ipv4, over_ipv6, ..] = self.devices();
        if underlay == Family::Ip { over_ipv4 } else { over_ipv6 }
    }

    pub(crate) fn tun(&self) -> String {
        let [_, _, tun, ..] = self.devices();
        tun
    }

    pub(crate) fn ipip(&self) -> String {
        let [.., ipip, _] = self.devices();
        ipip
    }

    pub(crate) fn wireguard(&self) -> String {
        let [.., wireguard] = self.devices();
        wireguard
    }

    /// The devices of all backends.
    pub(crate) fn devices(&self) -> [String; 5] {
        bridges::tunnel_names(&self.bridge)
    }
}
