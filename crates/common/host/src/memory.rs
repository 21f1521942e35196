//! Reduces the resident memory of this process.

use std::cell::Cell;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use crate::{Context, Result};

unsafe extern "C" {
    pub(crate) safe fn mi_collect(force: bool);
}

/// Counts the calls of [`release_free_pages`].
static RELEASES: AtomicU32 = AtomicU32::new(0);
/// Whether the last release is one of [`release_sparse_pages`].
static TRIMS: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// The last release in which this thread took part.
    static JOINED: Cell<u32> = const { Cell::new(0) };
}

/// Returns the allocator's unused pages to the kernel. It does so itself only while the process keeps allocating.
///
/// The pages of other threads follow when those call [`join_release`].
pub fn release_free_pages() {
    release(false);
}

/// Like [`release_free_pages`], and also returns the free parts of pages that are in use. That visits each free block.
pub fn release_sparse_pages() {
    release(true);
}

fn release(trims: bool) {
    TRIMS.store(trims, Ordering::Relaxed);
    RELEASES.fetch_add(1, Ordering::Release);
    join_release();
}

/// Returns this thread's unused pages, once for each [`release_free_pages`]. Cheap enough to call before every sleep.
pub fn join_release() {
    let release = RELEASES.load(Ordering::Acquire);
    if JOINED.replace(release) != release {
        if TRIMS.load(Ordering::Relaxed) {
            crate::sparse_pages::trim();
        }
        mi_collect(true);
    }
}

/// Ends the trimming of [`release_sparse_pages`], so that a thread that starts or wakes for later work is not delayed.
pub fn end_release() {
    TRIMS.store(false, Ordering::Relaxed);
}

/// Returns the resident anonymous memory of this process, or `None` without `/proc`.
#[must_use]
pub fn anonymous_bytes() -> Option<u64> {
    parse_anonymous_bytes(&std::fs::read_to_string("/proc/self/status").ok()?)
}

pub(crate) fn parse_anonymous_bytes(status: &str) -> Option<u64> {
    let field = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next())?;
    Some(field.parse::<u64>().ok()? << 10)
}

/// Makes the C library return each large block to the kernel when it is freed.
///
/// Otherwise glibc raises its threshold to the largest block so far, and then keeps one such block in each of up to
/// eight arenas per CPU. The compressor of a backup is one. Source: mallopt(3) `M_MMAP_THRESHOLD`.
pub fn release_large_c_blocks_when_freed() {
    // SAFETY: this only sets a parameter, to its initial value, and glibc holds its lock meanwhile.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 128 << 10);
    }
}

/// Drops the resident pages of the executable's code and constants, because startup touches far more of them than an
/// idle process needs. They are faulted in again from the page cache on demand. Returns the size of the mappings in
/// bytes.
pub fn drop_executable_pages() -> Result<usize> {
    let smaps = std::fs::read_to_string("/proc/self/smaps").context(|| "read /proc/self/smaps".to_owned())?;
    let program = std::fs::read_link("/proc/self/exe").context(|| "resolve /proc/self/exe".to_owned())?;
    let mut bytes = 0;
    for Range { start, end } in clean_ranges(&smaps, &program.to_string_lossy()) {
        // SAFETY: the range is a mapping of this program's file that cannot be written, and no page of it differs from
        // the file (see `clean_ranges`). Dropped pages are read from the file again when they are touched, with the
        // same contents. The address is the kernel's own and only handed back to the kernel.
        let result =
            unsafe { libc::madvise(std::ptr::without_provenance_mut(start), end - start, libc::MADV_DONTNEED) };
        if result != 0 {
            return Err(std::io::Error::last_os_error()).context(|| "drop executable pages".to_owned());
        }
        bytes += end - start;
    }
    Ok(bytes)
}

/// Returns the mapping from which mimalloc allocates. `None` without `/proc`, and for the C library's `[heap]`, which also
/// holds thread-local storage.
pub(crate) fn heap() -> Option<Range<usize>> {
    let maps = std::fs::read_to_string("/proc/self/maps").ok()?;
    let on_heap = maps.as_ptr().addr();
    let on_stack = std::ptr::from_ref(&maps).addr();

    let (range, _, name) = maps.lines().filter_map(mapping).find(|(range, ..)| range.contains(&on_heap))?;
    (name != "[heap]" && !range.contains(&on_stack)).then_some(range)
}

/// Returns the read-only mappings of `program` that have no private pages.
fn clean_ranges(smaps: &str, program: &str) -> Vec<Range<usize>> {
    let mut found = Vec::new();
    let mut current: Option<Range<usize>> = None;
    for line in smaps.lines() {
        if let Some((range, permissions, path)) = mapping(line) {
            current = (path == program && !permissions.contains('w')).then_some(range);
        } else if let Some(rest) = line.strip_prefix("Anonymous:")
            && let Some(range) = current.take()
            && rest.split_whitespace().next() == Some("0")
        {
            // Pages written before the mapping became read-only, such as relocations, differ from the file.
            found.push(range);
        }
    }
    found
}

/// Parses the address range, permissions and path from the first line of an entry. Source: proc(5) `/proc/pid/maps`.
fn mapping(line: &str) -> Option<(Range<usize>, &str, &str)> {
    let mut columns = line.splitn(6, ' ');
    let (start, end) = columns.next()?.split_once('-')?;
    let address = |text| usize::from_str_radix(text, 16).ok();
    let range = address(start)?..address(end)?;
    Some((range, columns.next()?, columns.nth(3).unwrap_or_default().trim_start()))
}

/// Returns the CPU time of this process in clock ticks.
#[must_use]
pub fn cpu_ticks() -> u64 {
    crate::process::Stat::of("self").map_or(0, |stat| stat.cpu_ticks.iter().sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_only_clean_mappings_of_the_executable() {
        let smaps = "\
55d0-55e0 r--p 00000000 fe:00 123                        /bin/program
Size:  4 kB
Anonymous:             0 kB
55e0-55f0 r-xp 00001000 fe:00 123                        /bin/program
Anonymous:             0 kB
55f0-5600 r--p 00002000 fe:00 123                        /bin/program
Anonymous:             8 kB
5600-5610 rw-p 00003000 fe:00 123                        /bin/program
Anonymous:             0 kB
7000-7010 r-xp 00000000 fe:00 124                        /lib/other
Anonymous:             0 kB
7f00-7f10 rw-p 00000000 00:00 0
Anonymous:             4 kB
";
        assert_eq!(clean_ranges(smaps, "/bin/program"), vec![0x55d0..0x55e0, 0x55e0..0x55f0]);
    }

    #[cfg(target_env = "gnu")]
    #[test]
    fn large_c_blocks_keep_getting_their_own_mapping() {
        const BYTES: usize = 24 << 20;
        release_large_c_blocks_when_freed();
        for _ in 0..3 {
            // SAFETY: the block is only measured, and freed once.
            let usable = unsafe {
                let block = std::hint::black_box(libc::malloc(BYTES));
                let usable = libc::malloc_usable_size(block);
                libc::free(block);
                usable
            };
            // A mapping is rounded up to pages, and a block of an arena to 16 bytes.
            assert!(usable > BYTES + 1024, "{usable}");
        }
    }

    #[test]
    fn keeps_running_after_dropping_executable_pages() {
        assert!(drop_executable_pages().unwrap() > 0);
        assert_eq!(std::hint::black_box("constants").len(), 9);
        assert!(cpu_ticks() < u64::MAX);
    }
}
