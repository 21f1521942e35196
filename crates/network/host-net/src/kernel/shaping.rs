//! Limits the rate at which a link sends, with a token bucket.

use std::path::Path;

use super::links;
use crate::Result;
use crate::error::Context;
use crate::netlink::Route;
use crate::netlink::wire::Attrs;

/// The bucket and the queue each hold the traffic of this fraction of a second.
const BUFFERS_PER_SECOND: u64 = 20;
/// A packet that is larger than the bucket would never be sent.
const BUFFER_BYTES_MIN: u64 = 1 << 16;
const BUFFER_BYTES_MAX: u64 = 1 << 30;

pub(super) async fn limit_rate(route: &Route, link: &str, bits_per_second: u64) -> Result<()> {
    let index = links::index(route, link).await?;
    let replaced = route.replace_root_qdisc(index, "tbf", token_bucket(bits_per_second / 8)).await;
    replaced.context(|| format!("limit the rate of {link}, which needs the kernel module sch_tbf"))
}

pub(super) async fn limit_rate_in(netns: &Path, link: &str, bits_per_second: u64) -> Result<()> {
    limit_rate(&super::pod::open(netns)?, link, bits_per_second).await
}

/// Source: `linux/pkt_sched.h`.
fn token_bucket(bytes_per_second: u64) -> Attrs {
    const TCA_TBF_PARMS: u16 = 1;
    const TCA_TBF_RATE64: u16 = 4;
    const TCA_TBF_BURST: u16 = 6;
    const TC_LINKLAYER_ETHERNET: u8 = 1;
    let buffer = (bytes_per_second / BUFFERS_PER_SECOND).clamp(BUFFER_BYTES_MIN, BUFFER_BYTES_MAX) as u32;

    // In `tc_tbf_qopt`, the rate's link layer, the rate, and the limit of the queue.
    let mut parameters = [0; 36];
    parameters[1] = TC_LINKLAYER_ETHERNET;
    parameters[8..12].copy_from_slice(&u32::try_from(bytes_per_second).unwrap_or(u32::MAX).to_ne_bytes());
    parameters[24..28].copy_from_slice(&(2 * buffer).to_ne_bytes());
    Attrs::new()
        .bytes(TCA_TBF_PARMS, &parameters)
        .bytes(TCA_TBF_RATE64, &bytes_per_second.to_ne_bytes())
        .bytes(TCA_TBF_BURST, &buffer.to_ne_bytes())
}
