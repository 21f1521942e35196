//! Names of the tunnel devices and the table. They derive from the cluster's own, so clusters can share a host.

use std::path::PathBuf;

use coracle_nft::Family;

/// Leaves room for a suffix within the 15 bytes of an interface name.
const STEM_BYTES_MAX: usize = 11;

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
        self.device(if underlay == Family::Ip { "vx4" } else { "vx6" })
    }

    pub(crate) fn tun(&self) -> String {
        self.device("tun")
    }

    pub(crate) fn ipip(&self) -> String {
        self.device("ip4")
    }

    pub(crate) fn wireguard(&self) -> String {
        self.device("wg")
    }

    /// The devices of all backends.
    pub(crate) fn devices(&self) -> [String; 5] {
        [self.vxlan(Family::Ip), self.vxlan(Family::Ip6), self.tun(), self.ipip(), self.wireguard()]
    }

    fn device(&self, suffix: &str) -> String {
        format!("{}-{suffix}", &self.bridge[..self.bridge.floor_char_boundary(STEM_BYTES_MAX)])
    }
}
