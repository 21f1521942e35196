//! Lets the unpacker read an archive while it is being downloaded.
//!
//! The two share the download's file, so neither waits for the other to make room in memory.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, OnceLock};

use coracle_host::Context as _;
use tokio::sync::watch;

use crate::{Error, Result};

/// Until an archive is verified, its files may take this many times its size. Layers compress to about a third.
const UNVERIFIED_GROWTH_MAX: u64 = 10;

/// What a download has written.
#[derive(Clone, Default)]
pub(crate) struct Arrived {
    /// `None` until it has opened the file.
    pub file: Option<Arc<File>>,
    pub length: u64,
    /// Whether the file is complete and matches its digest.
    pub is_verified: bool,
}

/// The download's side. If it is dropped before the archive is verified, every wait of the [`Arrival`] fails.
pub(crate) type Announcer = watch::Sender<Arrived>;

/// The unpacker's side. All but [`Self::has_begun`] and [`Self::is_verified`] block.
pub(crate) struct Arrival {
    arrived: watch::Receiver<Arrived>,
    size: u64,
    /// What must stay free while the archive is not verified.
    reserve: OnceLock<Space>,
}

/// Reads an [`Arrival`] from its beginning. The end comes only when the archive is verified.
pub(crate) struct ArrivalReader<'a> {
    arrival: &'a Arrival,
    position: u64,
}

impl Arrival {
    /// Returns both sides for an archive of `size` bytes.
    pub fn new(size: u64) -> (Announcer, Self) {
        let (announcer, arrived) = watch::channel(Arrived::default());
        (announcer, Self { arrived, size, reserve: OnceLock::new() })
    }

    /// Waits for the first bytes. Returns `false` if none will come.
    pub async fn has_begun(&self) -> bool {
        self.arrived.clone().wait_for(|arrived| arrived.length > 0).await.is_ok()
    }

    pub fn is_verified(&self) -> bool {
        self.arrived.borrow().is_verified
    }

    pub fn reader(&self) -> ArrivalReader<'_> {
        ArrivalReader { arrival: self, position: 0 }
    }

    pub fn wait_until_verified(&self) -> Result<()> {
        self.wait_for(|_| false).map(drop)
    }

    /// Returns at once while the disk has room for files that may turn out to be wrong, and else when they are verified.
    ///
    /// It asks the file system, because a few bytes of an archive can create many directories.
    pub fn wait_for_room(&self) -> Result<()> {
        let Arrived { file: Some(file), is_verified: false, .. } = self.wait_for(|_| true)? else { return Ok(()) };
        let stat = rustix::fs::fstatvfs(&file).context(|| "stat the file system of the image store".into())?;
        let free = Space { bytes: stat.f_bavail.saturating_mul(stat.f_frsize), inodes: stat.f_favail };

        let reserve = self.reserve.get_or_init(|| free.reserve_for(self.size));
        if free.bytes > reserve.bytes && free.inodes >= reserve.inodes {
            return Ok(());
        }
        self.wait_until_verified()
    }

    /// Waits until `is_enough` or until the archive is verified.
    fn wait_for(&self, is_enough: impl Fn(&Arrived) -> bool) -> Result<Arrived> {
        let mut receiver = self.arrived.clone();
        loop {
            // In this order, because a download that succeeds announces that before it ends.
            let has_ended = receiver.has_changed().is_err();
            let arrived = receiver.borrow_and_update().clone();
            if has_ended && !arrived.is_verified {
                return Err(Error::Registry("the download was interrupted".into()));
            }
            if arrived.is_verified || is_enough(&arrived) {
                return Ok(arrived);
            }
            futures::executor::block_on(receiver.changed()).ok();
        }
    }
}

impl Read for ArrivalReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let arrived = self.arrival.wait_for(|arrived| arrived.length > self.position).map_err(io::Error::other)?;
        let Some(file) = arrived.file else { return Ok(0) };

        let count = arrived.length.saturating_sub(self.position).min(buffer.len() as u64) as usize;
        file.read_exact_at(&mut buffer[..count], self.position)?;
        self.position += count as u64;
        Ok(count)
    }
}

/// Room on a file system. One that has no limit of inodes reports none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Space {
    bytes: u64,
    inodes: u64,
}

impl Space {
    /// Returns how much of this free space an unverified archive of `size` bytes must leave.
    fn reserve_for(self, size: u64) -> Self {
        let allowed = size.saturating_mul(UNVERIFIED_GROWTH_MAX).min(self.bytes / 2);
        Self { bytes: self.bytes - allowed, inodes: self.inodes / 2 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unverified_archive_gets_ten_times_its_size_and_at_most_half_of_the_disk() {
        let free = Space { bytes: 1000, inodes: 40 };
        assert_eq!([0, 30, 51, u64::MAX].map(|size| free.reserve_for(size).bytes), [1000, 700, 500, 500]);
        assert_eq!(free.reserve_for(30).inodes, 20);
    }

    #[test]
    fn a_reader_gets_only_what_is_announced_and_an_end_only_if_that_is_verified() {
        for is_verified in [true, false] {
            let file = Arc::new(tempfile::tempfile().unwrap());
            file.write_all_at(b"abcdef", 0).unwrap();
            let (announcer, arrival) = Arrival::new(4);
            let mut reader = arrival.reader();
            announcer.send_replace(Arrived { file: Some(file.clone()), length: 3, is_verified: false });
            assert_eq!(reader.read(&mut [0; 9]).unwrap(), 3);

            announcer.send_replace(Arrived { file: Some(file), length: 4, is_verified });
            drop(announcer);
            assert_eq!(io::read_to_string(reader).ok(), is_verified.then(|| "d".to_owned()));
            assert_eq!(arrival.wait_until_verified().is_ok(), is_verified);
        }
    }
}
