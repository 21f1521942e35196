//! Transparent huge pages. They make a large heap faster, and round a small one up by megabytes.
//!
//! The switch is per process, and children inherit it, also across `execve`. Source: prctl(2) `PR_SET_THP_DISABLE`.

/// The size of the heap from which huge pages waste only a small share of it. They add about 100 MB while pods come and
/// go, and the watch history of a small, busy cluster alone passes 128 MiB.
const WORTHWHILE_BYTES: u64 = 512 << 20;

/// Makes the program use small pages from its start. Use it once, in a binary's crate.
///
/// `main` would be too late, because the allocator's constructor has taken huge pages by then.
#[macro_export]
macro_rules! forbid_huge_pages_from_the_start {
    () => {
        // SAFETY: the section holds pointers to C functions, and this one needs neither the allocator nor Rust's runtime.
        // Lower numbers run first, and the constructors of C code have 101 or more.
        #[unsafe(link_section = ".init_array.00100")]
        #[used]
        static FORBID_HUGE_PAGES: extern "C" fn() = $crate::huge_pages::forbid;
    };
}

/// Makes this process use small pages from now on. It runs before `main`, so it must not allocate.
pub extern "C" fn forbid() {
    set_forbidden(true);
}

/// Leaves the use of huge pages to the host's settings again.
pub fn allow() {
    set_forbidden(false);
}

/// Returns whether this process has grown enough to gain from huge pages.
#[must_use]
pub fn are_worthwhile() -> bool {
    is_large(&std::fs::read_to_string("/proc/self/status").unwrap_or_default())
}

fn is_large(status: &str) -> bool {
    crate::memory::parse_anonymous_bytes(status).is_some_and(|bytes| bytes >= WORTHWHILE_BYTES)
}

/// A failure changes only the size or the speed of the process.
fn set_forbidden(is_forbidden: bool) {
    let _ = rustix::thread::disable_transparent_huge_pages(is_forbidden);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_heap_makes_a_process_large() {
        let status = |heap: u32| format!("VmRSS:\t  900000 kB\nRssAnon:\t  {heap} kB\nRssFile:\t  700000 kB\n");
        assert_eq!([131_072, 524_287, 524_288].map(|heap| is_large(&status(heap))), [false, false, true]);
        assert!(!is_large(""));
    }
}
