//! The bits of the packet mark that Coracle uses.

/// The Ingress proxy sends the packet to an address that a route's author chose. It counts as neither the proxy's nor
/// the node's.
pub const MARK_EXTERNAL: u32 = 0x0040;
/// The packet comes from a pod, and the host's firewall is to let it in.
pub const MARK_SERVED: u32 = 0x0800;
/// The packet is to be delivered locally, to IPVS.
pub const MARK_IPVS: u32 = 0x1000;
/// The packet comes from the built-in Ingress controller or load balancer.
pub const MARK_INGRESS: u32 = 0x2000;
/// The packet is to be masqueraded. Source: upstream's default of `--iptables-masquerade-bit`.
pub const MARK_MASQUERADE: u32 = 0x4000;
