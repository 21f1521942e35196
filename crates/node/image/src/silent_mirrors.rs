//! Remembers the mirrors that have not responded, so that not every pull waits for them.
//!
//! Each has an empty file in the store, which the node and the image commands share. The files are only hints: if one
//! cannot be written or removed, a pull takes longer.

use std::path::PathBuf;
use std::time::Duration;

use crate::hosts::Endpoint;
use crate::{Config, Digest};

/// How long a pull waits for a connection to such a mirror. It is still tried, so its return is noticed at once.
const DIAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Shortens the wait for the mirrors among `endpoints` that were silent in an earlier pull. Blocks.
pub(crate) fn recall(config: &Config, endpoints: &mut [Endpoint]) {
    let Some((_registry, mirrors)) = endpoints.split_last_mut() else { return };
    for mirror in mirrors {
        if mirror.dial_timeout.is_none() && path(config, mirror).exists() {
            mirror.was_silent = true;
            mirror.dial_timeout = Some(DIAL_TIMEOUT);
        }
    }
}

pub(crate) fn remember(config: &Config, mirror: &Endpoint) {
    let path = path(config, mirror);
    let create = || path.parent().map_or(Ok(()), std::fs::create_dir_all).and_then(|()| std::fs::write(&path, ""));
    coracle_tasks::blocking(create).ok();
}

pub(crate) fn forget(config: &Config, mirror: &Endpoint) {
    if mirror.was_silent {
        coracle_tasks::blocking(|| std::fs::remove_file(path(config, mirror))).ok();
    }
}

fn path(config: &Config, mirror: &Endpoint) -> PathBuf {
    config.dir.join("silent-mirrors").join(Digest::of(mirror.authority.as_bytes()).hex())
}
