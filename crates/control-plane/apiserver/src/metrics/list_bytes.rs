//! Tracks the memory held by list responses while they are sent.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use super::histogram::Text;

/// Current and peak bytes of list chunks that are encoded but not yet sent.
#[derive(Debug, Default)]
pub(crate) struct ListBytes {
    current: AtomicUsize,
    peak: AtomicUsize,
}

/// A chunk, counted until its last reference is dropped.
struct Chunk {
    bytes: Vec<u8>,
    list_bytes: Arc<ListBytes>,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.list_bytes.current.fetch_sub(self.bytes.capacity(), Ordering::Relaxed);
    }
}

impl ListBytes {
    pub(crate) fn count(self: &Arc<Self>, bytes: Vec<u8>) -> Bytes {
        let size = bytes.capacity();
        let current = self.current.fetch_add(size, Ordering::Relaxed) + size;
        self.peak.fetch_max(current, Ordering::Relaxed);
        Bytes::from_owner(Chunk { bytes, list_bytes: Arc::clone(self) })
    }

    pub(crate) fn render(&self, out: &mut Text) {
        out.family("coracle_list_bytes", "gauge", "Bytes of lists that were made and not yet sent.");
        out.sample("coracle_list_bytes", "", self.current.load(Ordering::Relaxed));
        out.family("coracle_list_bytes_max", "gauge", "Most bytes of lists that were held at once.");
        out.sample("coracle_list_bytes_max", "", self.peak.load(Ordering::Relaxed));
    }
}
