//! Keeps closed the paths between a host's links that forwarding would open.
//!
//! Docker drops all forwarded packets that it does not know, which also cuts off libvirt and VPNs. These rules name only the
//! links that existed before, so they affect no link that appears later.

use coracle_nft::{ChainHook, Expr, Hook, Parts, Rule};

use crate::{Host, LinkKind};

const PRIORITY_FILTER: i32 = 0;
const FROM_CLOSED: &str = "from-closed";

/// The links of a host, as they were before forwarding was turned on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClosedPaths {
    /// The links whose packets were not forwarded.
    pub from: Vec<String>,
    /// All links.
    pub to: Vec<String>,
    /// The bridges among them.
    pub bridges: Vec<String>,
}

impl ClosedPaths {
    /// Returns the paths of a host that forwards only the packets that arrive on the links in `forwarding`.
    #[must_use]
    pub fn of(host: &Host, forwarding: &[String]) -> Self {
        let links = || host.links.iter().filter(|link| link.kind != LinkKind::Loopback);
        let to: Vec<String> = links().map(|link| link.name.clone()).collect();
        let from = to.iter().filter(|name| !forwarding.contains(name)).cloned().collect();
        let bridges = links().filter(|link| link.kind == LinkKind::Bridge).map(|link| link.name.clone()).collect();
        Self { from, to, bridges }
    }

    /// Returns the nftables table that drops the packets on these paths. It is the same in both families.
    #[must_use]
    pub fn table(&self) -> Parts {
        let from = |name: &String| Expr::InInterface { name: name.clone(), not: false };
        let to = |name: &String| Expr::OutInterface { name: name.clone(), not: false };

        // A node port may lead to a pod on another node, through the link that the client is on.
        let mut forward = vec![Rule::new(vec![Expr::CtDnat { not: false }, Expr::accept()]).comment("Services")];
        // With br_netfilter, the frames between the ports of a bridge pass this hook too.
        forward.extend(self.bridges.iter().map(|name| Rule::new(vec![from(name), to(name), Expr::accept()])));
        forward.extend(self.from.iter().map(|name| Rule::new(vec![from(name), Expr::jump(FROM_CLOSED)])));

        let mut parts = Parts::default();
        parts.base_chain("forward", ChainHook::filter(Hook::Forward, PRIORITY_FILTER), forward);
        parts.chain(FROM_CLOSED, self.to.iter().map(|name| Rule::new(vec![to(name), Expr::drop()])).collect());
        parts
    }
}
