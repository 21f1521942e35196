//! Asynchronous packet IO on a TUN device.
//!
//! The kernel exchanges up to 64 KiB of a TCP stream at once. Callers see only ordinary packets.

mod coalesce;
mod frame;
mod segment;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::{self, Read as _, Write as _};

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::error::Context;
use crate::{Error, Result};

/// An open TUN device. The device and its routes stay when this is dropped.
pub struct Tun {
    file: AsyncFd<File>,
    received: Vec<u8>,
    unsent: coalesce::Coalescer,
}

impl Tun {
    /// Attaches to the device, creating it if needed. Must be called inside a tokio runtime.
    pub fn open(name: &str) -> Result<Tun> {
        let file = coracle_host::tun::open(name).map_err(|error| Error::Invalid(error.to_string()))?;
        if let Err(error) = coracle_host::tun::enable_offloads(&file) {
            tracing::info!(%error, name, "the tunnel reads one packet at a time");
        }

        // The descriptor is owned, so the unsafe `register` would guarantee nothing more.
        #[allow(deprecated)]
        let file = AsyncFd::new(file).context(|| format!("poll TUN device {name}"))?;
        Ok(Tun { file, received: vec![0; frame::BYTES_MAX], unsent: coalesce::Coalescer::default() })
    }

    /// Fails if the kernel has no TUN support.
    pub fn check_support() -> Result<()> {
        let path = coracle_host::tun::CLONE_DEVICE;
        File::open(path).map(drop).context(|| format!("open {path}"))
    }

    /// Receives packets that the kernel routed to the device. Fails once the device is deleted. Cancel safe.
    pub async fn recv(&mut self) -> io::Result<Packets<'_>> {
        let interest = Interest::READABLE | Interest::ERROR;
        let length = self.file.async_io(interest, |mut file| file.read(&mut self.received)).await?;
        Ok(Packets(&mut self.received[..length]))
    }

    /// Passes a packet to the kernel, at the latest in [`Self::flush`]. Never blocks.
    pub fn send(&mut self, packet: &[u8]) {
        self.unsent.push(packet, |frame| write(self.file.get_ref(), frame));
    }

    /// Passes on the packets that wait for more of their stream.
    pub fn flush(&mut self) {
        self.unsent.flush(|frame| write(self.file.get_ref(), frame));
    }
}

/// The IP packets of one read.
pub struct Packets<'a>(&'a mut [u8]);

impl Packets<'_> {
    /// Visits them in order.
    pub fn for_each(self, visit: impl FnMut(&[u8])) {
        if segment::split(self.0, visit).is_none() {
            tracing::trace!("dropped a malformed packet");
        }
    }
}

fn write(mut file: &File, frame: &[u8]) {
    if let Err(error) = file.write(frame) {
        tracing::trace!(%error, "dropped a tunnel packet");
    }
}
