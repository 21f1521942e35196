//! Chooses how often a long test repeats its scenario: CI runs one mode, and the gate runs all.

/// Returns whether `CORACLE_TEST_MODES` is `all`, as it is in the gate and in `scripts/test-slow`.
///
/// # Panics
/// If the variable has another value.
#[must_use]
pub fn runs_all_modes() -> bool {
    let value = std::env::var_os("CORACLE_TEST_MODES").unwrap_or_default();
    assert!(value.is_empty() || value == "all", "CORACLE_TEST_MODES is `all` or empty");
    !value.is_empty()
}

/// Returns the first of `modes`, and the others too if [`runs_all_modes`].
pub fn modes_to_run<T>(modes: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
    modes.into_iter().take(if runs_all_modes() { usize::MAX } else { 1 })
}
