//! Asynchronous packet IO on a TUN device.

use std::fs::File;
use std::io::{self, Read as _, Write as _};

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::error::Context;
use crate::{Error, Result};

/// An open TUN device. The device and its routes stay when this is dropped.
pub struct Tun(AsyncFd<File>);

impl Tun {
    /// Attaches to the device, creating it if needed. Must be called inside a tokio runtime.
    pub fn open(name: &str) -> Result<Tun> {
        let file = coracle_host::tun::open(name).map_err(|error| Error::Invalid(error.to_string()))?;
        // The descriptor is owned, so the unsafe `register` would guarantee nothing more.
        #[allow(deprecated)]
        AsyncFd::new(file).map(Tun).context(|| format!("poll TUN device {name}"))
    }

    /// Fails if the kernel has no TUN support.
    pub fn check_support() -> Result<()> {
        let path = coracle_host::tun::CLONE_DEVICE;
        File::open(path).map(drop).context(|| format!("open {path}"))
    }

    /// Receives one packet that the kernel routed to the device. Fails once the device is deleted. Cancel safe.
    pub async fn recv(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.async_io(Interest::READABLE | Interest::ERROR, |mut file| file.read(buffer)).await
    }

    /// Passes one packet to the kernel. Never blocks.
    pub fn send(&self, packet: &[u8]) -> io::Result<()> {
        self.0.get_ref().write(packet).map(drop)
    }
}
