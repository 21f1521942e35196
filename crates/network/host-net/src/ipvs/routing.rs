//! The routing rule that delivers marked packets locally. Source: `linux/rtnetlink.h`, `linux/fib_rules.h`.

use coracle_nft::Family;
use nix::libc::{EEXIST, RTM_DELROUTE, RTM_DELRULE, RTM_NEWROUTE, RTM_NEWRULE};
use nix::sys::socket::SockProtocol;

use super::address_family;
use crate::Result;
use crate::error::Context;
use crate::netlink::wire::Attrs;
use crate::netlink::{self, Message, Socket, flags};

/// Before the rules of most other programs, and long before the main table.
const RULE_PRIORITY: u32 = 90;
const LOOPBACK_INDEX: u32 = 1;

/// `fwmark MARK/MARK lookup TABLE`, and `local default dev lo` in that table.
#[derive(Debug, Clone, Copy)]
pub struct LocalDelivery {
    /// The family of the rule and the route.
    pub family: Family,
    /// The bits of the packet mark that select the table.
    pub mark: u32,
    /// The number of the routing table.
    pub table: u32,
}

impl LocalDelivery {
    /// Installs the route, and then the rule.
    pub fn add(self) -> Result<()> {
        let result = self.send([RTM_NEWROUTE, RTM_NEWRULE], flags::CREATE | flags::EXCLUSIVE);
        result.context(|| format!("add routing table {} and its rule", self.table))
    }

    /// Deletes the route and the rule.
    pub fn remove(self) -> Result<()> {
        // Twice, because an earlier release's rule has no protocol, and so exists beside the present one.
        let result = (0..2).try_for_each(|_| self.send([RTM_DELROUTE, RTM_DELRULE], 0));
        result.context(|| format!("remove routing table {} and its rule", self.table))
    }

    fn send(self, [route_kind, rule_kind]: [u16; 2], flags: u16) -> netlink::Result<()> {
        const RTPROT_KERNEL: u8 = 2;
        const RTPROT_STATIC: u8 = 4;
        const RT_SCOPE_HOST: u8 = 254;
        const RTN_LOCAL: u8 = 2;
        const FR_ACT_TO_TBL: u8 = 1;
        const OIF: u16 = 4;
        const PRIORITY: u16 = 6;
        const FWMARK: u16 = 10;
        const TABLE: u16 = 15;
        const FWMASK: u16 = 16;
        const PROTOCOL: u16 = 21;
        let message = |[protocol, scope, kind]: [u8; 3], numbers: &[(u16, u32)]| {
            let header = [address_family(self.family) as u8, 0, 0, 0, 0, protocol, scope, kind, 0, 0, 0, 0];
            let attrs =
                numbers.iter().fold(Attrs::new(), |attrs, (kind, value)| attrs.bytes(*kind, &value.to_ne_bytes()));
            [&header[..], &attrs.finish()].concat()
        };
        let route = message([RTPROT_STATIC, RT_SCOPE_HOST, RTN_LOCAL], &[(TABLE, self.table), (OIF, LOOPBACK_INDEX)]);
        let selector = [(TABLE, self.table), (PRIORITY, RULE_PRIORITY), (FWMARK, self.mark), (FWMASK, self.mark)];
        let mut rule = message([0, 0, FR_ACT_TO_TBL], &selector);
        if rule_kind == RTM_NEWRULE {
            // systemd-networkd deletes every foreign rule of another protocol (`ManageForeignRoutingPolicyRules`).
            rule.extend(Attrs::new().bytes(PROTOCOL, &[RTPROT_KERNEL]).finish());
        }

        let mut socket = Socket::open(SockProtocol::NetlinkRoute)?;
        for (kind, payload) in [(route_kind, route), (rule_kind, rule)] {
            match socket.request(Message { kind, flags, payload }) {
                Err(error) if error.is(EEXIST) || error.is_not_found() => {}
                result => drop(result?),
            }
        }
        Ok(())
    }
}
