//! The global allocator, backed by mimalloc.

use std::alloc::{GlobalAlloc, Layout};
use std::sync::atomic::{AtomicBool, AtomicIsize, Ordering};

use libmimalloc_sys as mi;

/// The alignment that `mi_malloc` guarantees for every size.
const MIN_ALIGNMENT: usize = 8;

static IS_COUNTING: AtomicBool = AtomicBool::new(false);
static LIVE_BYTES: AtomicIsize = AtomicIsize::new(0);

/// A global allocator like `mimalloc::MiMalloc`.
///
/// It calls the unaligned functions whenever possible, because the aligned ones are slower and reserve more memory.
#[derive(Debug, Default, Clone, Copy)]
pub struct Allocator;

impl Allocator {
    /// Starts to count for [`Self::live_bytes`]. All threads then share one counter, which slows allocation down.
    pub fn start_counting() {
        IS_COUNTING.store(true, Ordering::Relaxed);
    }

    /// Returns the bytes that were allocated since [`Self::start_counting`], less those that were freed.
    #[must_use]
    pub fn live_bytes() -> Option<isize> {
        IS_COUNTING.load(Ordering::Relaxed).then(|| LIVE_BYTES.load(Ordering::Relaxed))
    }
}

// SAFETY: mimalloc upholds the contract of `GlobalAlloc`: blocks have the requested size and alignment, do not move
// until freed, and no function unwinds. `mi_free` accepts blocks from any of mimalloc's allocation functions.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(0, layout.size());
        if layout.align() <= MIN_ALIGNMENT {
            return unsafe { mi::mi_malloc(layout.size()) }.cast();
        }
        unsafe { mi::mi_malloc_aligned(layout.size(), layout.align()) }.cast()
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(0, layout.size());
        if layout.align() <= MIN_ALIGNMENT {
            return unsafe { mi::mi_zalloc(layout.size()) }.cast();
        }
        unsafe { mi::mi_zalloc_aligned(layout.size(), layout.align()) }.cast()
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        count(layout.size(), 0);
        unsafe { mi::mi_free(block.cast()) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        count(layout.size(), bytes);
        if layout.align() <= MIN_ALIGNMENT {
            return unsafe { mi::mi_realloc(block.cast(), bytes) }.cast();
        }
        unsafe { mi::mi_realloc_aligned(block.cast(), bytes, layout.align()) }.cast()
    }
}

#[inline(always)]
fn count(freed: usize, allocated: usize) {
    if IS_COUNTING.load(Ordering::Relaxed) {
        LIVE_BYTES.fetch_add(allocated.cast_signed() - freed.cast_signed(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_are_aligned_and_counted_and_survive_realloc() {
        assert_eq!(Allocator::live_bytes(), None);
        Allocator::start_counting();
        let sizes = (1..600_usize).chain([1000, 1024, 1025, 4097, 70_001, 5_000_001]);
        for (bytes, shift) in sizes.flat_map(|bytes| (0..13).map(move |shift| (bytes, shift))) {
            let layout = Layout::from_size_align(bytes, 1 << shift).expect("layout");
            // SAFETY: each block is used within its size and freed once.
            unsafe {
                let block = Allocator.alloc_zeroed(layout);
                assert!(!block.is_null() && (block as usize).is_multiple_of(layout.align()), "{layout:?}");
                assert_eq!((*block, *block.add(bytes - 1)), (0, 0), "{layout:?}");
                block.add(bytes - 1).write(7);
                let grown = Allocator.realloc(block, layout, 2 * bytes);
                assert!((grown as usize).is_multiple_of(layout.align()), "{layout:?}");
                assert_eq!(*grown.add(bytes - 1), 7, "{layout:?}");
                assert_eq!(Allocator::live_bytes(), Some(2 * bytes.cast_signed()));
                Allocator.dealloc(grown, Layout::from_size_align_unchecked(2 * bytes, layout.align()));
            }
        }
    }
}
