//! Limits the rate at which a link sends, with a token bucket.

use std::path::Path;

use nlink::netlink::tc::TbfConfig;
use nlink::netlink::{Connection, Route};
use nlink::{Bytes, Rate};

use super::links;
use crate::Result;
use crate::error::Context;

/// The bucket and the queue each hold the traffic of this fraction of a second.
const BUFFERS_PER_SECOND: u64 = 20;
/// A packet that is larger than the bucket would never be sent.
const BUFFER_BYTES_MIN: u64 = 1 << 16;
const BUFFER_BYTES_MAX: u64 = 1 << 30;

pub(super) async fn limit_rate(route: &Connection<Route>, link: &str, bits_per_second: u64) -> Result<()> {
    let buffer = (bits_per_second / 8 / BUFFERS_PER_SECOND).clamp(BUFFER_BYTES_MIN, BUFFER_BYTES_MAX);
    let bucket = TbfConfig::new().rate(Rate::bits_per_sec(bits_per_second)).burst(Bytes::new(buffer));
    let index = links::index(route, link).await?;
    let replaced = route.replace_qdisc_by_index(index, bucket.limit(Bytes::new(2 * buffer))).await;
    replaced.context(|| format!("limit the rate of {link}, which needs the kernel module sch_tbf"))
}

pub(super) async fn limit_rate_in(netns: &Path, link: &str, bits_per_second: u64) -> Result<()> {
    limit_rate(&super::pod::open(netns)?, link, bits_per_second).await
}
