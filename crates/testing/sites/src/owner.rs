//! What the owner of a laptop has done about forwarding, for the stories of the engine and of `up`.

use coracle_plan_core::rng::Rng;

/// The owner's part of a story.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    /// Whether the host forwards IPv4 before Coracle starts.
    pub routes: bool,
    /// `none`, `drop` for that policy of the chain `FORWARD`, `legacy` for that variant of iptables, `ufw`, `firewalld` or
    /// `libvirt`.
    pub firewall: &'static str,
    /// When the owner accepts the traffic of a VPN: `never`, `before` Coracle starts, or `after`.
    pub accepts: &'static str,
}

impl Owner {
    /// Returns the owner of a seed. Consecutive seeds take turns with the firewalls.
    #[must_use]
    pub fn generate(seed: u64) -> Self {
        const FIREWALLS: [&str; 6] = ["none", "drop", "legacy", "ufw", "firewalld", "libvirt"];
        let mut rng = Rng::new(!seed);
        Self {
            routes: rng.below(4) == 0,
            firewall: FIREWALLS[(seed % FIREWALLS.len() as u64) as usize],
            accepts: ["never", "before", "after"][rng.below(3)],
        }
    }
}
