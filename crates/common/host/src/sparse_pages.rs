//! Returns the free parts of mimalloc's pages to the kernel.
//!
//! mimalloc returns a page of 64 KiB or more only when all of its blocks are free, because it links free blocks through
//! their contents. After a burst, a few lasting blocks keep most pages. So [`trim`] allocates the free blocks, discards the
//! contents of those that fill pages of the kernel, and holds them until the next time. They then cost only addresses.

use std::cell::RefCell;
use std::ffi::c_void;
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

use libmimalloc_sys as mi;

/// Smaller blocks are many, and seldom free for a whole page of the kernel.
const BLOCK_BYTES_MIN: usize = 32;
/// A larger block has a page of its own. Source: mimalloc's `MI_LARGE_MAX_OBJ_SIZE`.
const BLOCK_BYTES_MAX: usize = 512 << 10;
/// Limit on the free blocks of one size that one thread takes.
const TAKEN_BYTES_MAX: usize = 64 << 20;

/// The first fields of `mi_heap_area_t`, which describes a page.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Area {
    start: usize,
    reserved_bytes: usize,
    committed_bytes: usize,
    used_blocks: usize,
}

/// An address, and the page that has it.
#[repr(C)]
struct Search(usize, Area);

type Visitor = extern "C" fn(*const c_void, &Area, *mut c_void, usize, &mut Search) -> bool;

unsafe extern "C" {
    safe fn mi_good_size(bytes: usize) -> usize;
    safe fn mi_theap_get_default() -> *mut c_void;
    fn mi_theap_visit_blocks(theap: *const c_void, visit_blocks: bool, visitor: Visitor, search: &mut Search) -> bool;
}

/// Adjacent blocks that this module has allocated. Dropping it frees them.
struct Run {
    addresses: Range<usize>,
    block_bytes: usize,
}

/// The runs that a thread has discarded.
struct Held(Vec<Run>);

/// The runs of threads that have ended. Freeing them would make them resident again.
static ORPHANS: Mutex<Vec<Run>> = Mutex::new(Vec::new());

thread_local! {
    static HELD: RefCell<Held> = const { RefCell::new(Held(Vec::new())) };
}

/// Trims the pages of this thread, and those that no thread owns.
pub(crate) fn trim() {
    // SAFETY: this only reads a constant of the system.
    let Ok(page_bytes) = usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }) else { return };

    HELD.with_borrow_mut(|Held(held)| {
        held.extend(std::mem::take(&mut *ORPHANS.lock().unwrap_or_else(PoisonError::into_inner)));
        let sizes = std::iter::successors(Some(BLOCK_BYTES_MIN), |bytes| Some(mi_good_size(bytes + 1)));
        for block_bytes in sizes.take_while(|bytes| *bytes <= BLOCK_BYTES_MAX) {
            // The last other block of their page may have gone.
            held.retain(|run| run.block_bytes != block_bytes);
            crate::memory::mi_collect(true);
            held.extend(take_free_blocks(block_bytes).into_iter().filter_map(|run| run.discard(page_bytes)));
        }
        held.shrink_to_fit();
    });
}

/// Allocates blocks until mimalloc has to begin a new page.
fn take_free_blocks(block_bytes: usize) -> Vec<Run> {
    let mut blocks = Vec::new();
    let mut area = Area::default();
    while area.used_blocks != 1 && blocks.len() * block_bytes < TAKEN_BYTES_MAX {
        // SAFETY: any size is valid.
        let block = unsafe { mi::mi_malloc(block_bytes) }.expose_provenance();
        if block == 0 {
            break;
        }
        if !area.contains(block) {
            area = Area::of(block);
        }
        if area.used_blocks == 1 {
            drop(Run { addresses: block..block + block_bytes, block_bytes });
        } else {
            blocks.push(block);
        }
    }

    blocks.sort_unstable();
    let runs = blocks.chunk_by(|block, next| block + block_bytes == *next);
    runs.map(|run| Run { addresses: run[0]..run[0] + run.len() * block_bytes, block_bytes }).collect()
}

impl Area {
    /// Returns the page of a block, or an empty one if this thread does not own it.
    fn of(block: usize) -> Self {
        extern "C" fn visit(_: *const c_void, area: &Area, _: *mut c_void, _: usize, search: &mut Search) -> bool {
            let is_found = area.contains(search.0);
            if is_found {
                search.1 = *area;
            }
            !is_found
        }

        let mut search = Search(block, Self::default());
        // SAFETY: the pages are this thread's own, and the visitor does not allocate.
        unsafe { mi_theap_visit_blocks(mi_theap_get_default(), false, visit, &mut search) };
        search.1
    }

    fn contains(&self, address: usize) -> bool {
        address.wrapping_sub(self.start) < self.reserved_bytes
    }
}

impl Run {
    /// Returns the kernel's pages within the run to it, and frees the blocks that lie outside of them.
    fn discard(mut self, page_bytes: usize) -> Option<Self> {
        let Range { start, end } = self.addresses;
        let pages = start.next_multiple_of(page_bytes)..end - end % page_bytes;
        if pages.is_empty() {
            return None;
        }
        // SAFETY: the pages lie within blocks that this run owns, and whose contents nothing reads.
        unsafe { libc::madvise(std::ptr::with_exposed_provenance_mut(pages.start), pages.len(), libc::MADV_DONTNEED) };

        let block_bytes = self.block_bytes;
        self.addresses = pages.start - (pages.start - start) % block_bytes..pages.end + (end - pages.end) % block_bytes;
        drop(Self { addresses: start..self.addresses.start, block_bytes });
        drop(Self { addresses: self.addresses.end..end, block_bytes });
        Some(self)
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        for block in self.addresses.clone().step_by(self.block_bytes) {
            // SAFETY: each block comes from `mi_malloc`, and belongs to exactly one run.
            unsafe { mi::mi_free(std::ptr::with_exposed_provenance_mut(block)) };
        }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        ORPHANS.lock().unwrap_or_else(PoisonError::into_inner).append(&mut self.0);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;

    /// Source: proc_pid_pagemap(5).
    fn count_resident(addresses: &[usize]) -> usize {
        let pagemap = std::fs::File::open("/proc/self/pagemap").unwrap();
        // SAFETY: as in `trim`.
        let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as u64;
        let is_resident = |address: &&usize| {
            let mut entry = [0; 8];
            pagemap.read_exact_at(&mut entry, **address as u64 / page_bytes * 8).unwrap();
            u64::from_ne_bytes(entry) >> 63 == 1
        };
        addresses.iter().filter(is_resident).count()
    }

    /// Fills blocks with ones, and frees all but every `step`th.
    fn leave_sparse_pages(bytes: usize, step: usize) -> Vec<usize> {
        // SAFETY: each block is written within its size.
        let filled = |_| unsafe { libc::memset(mi::mi_malloc(bytes), 1, bytes) }.expose_provenance();
        let blocks: Vec<usize> = (0..20 * step).map(filled).collect();
        for block in blocks.chunks(step).flat_map(|chunk| &chunk[1..]) {
            drop(Run { addresses: *block..block + bytes, block_bytes: bytes });
        }
        blocks
    }

    #[test]
    fn a_few_blocks_keep_their_contents_but_not_their_neighbors() {
        // As the binary does. Otherwise khugepaged can fill the gaps again at any time.
        crate::huge_pages::forbid();
        for (bytes, step) in [(160, 400), (1280, 50), (20 << 10, 24)] {
            let mut blocks =
                std::thread::scope(|scope| scope.spawn(|| leave_sparse_pages(bytes, step)).join().unwrap());
            blocks.extend(leave_sparse_pages(bytes, step));
            for _ in 0..2 {
                trim();
                assert!(count_resident(&blocks) < blocks.len() * 2 / 5, "{bytes}: {}", count_resident(&blocks));
            }
            for block in blocks.into_iter().step_by(step) {
                // SAFETY: the block is initialized, and never freed.
                let contents =
                    unsafe { std::slice::from_raw_parts(std::ptr::with_exposed_provenance::<u8>(block), bytes) };
                assert_eq!(contents, vec![1; bytes]);
            }
        }
    }
}
