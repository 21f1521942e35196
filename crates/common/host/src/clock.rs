//! State of the system clock.

/// Returns whether a time daemon keeps the clock synchronized, by the same test as `timedatectl`.
#[must_use]
pub fn is_synchronized() -> bool {
    /// The kernel's cap on the maximum error, in microseconds. Source: `NTP_PHASE_LIMIT` in `include/linux/timex.h`.
    const UNSYNCHRONIZED_ERROR: libc::c_long = 16_000_000;
    // SAFETY: `timex` holds only integers, so all zeroes is a valid value. With `modes` zero, `adjtimex` changes nothing and
    // only writes to the structure, which outlives the call.
    let (state, timex) = unsafe {
        let mut timex: libc::timex = std::mem::zeroed();
        (libc::adjtimex(&raw mut timex), timex)
    };
    state >= 0 && timex.maxerror < UNSYNCHRONIZED_ERROR
}
