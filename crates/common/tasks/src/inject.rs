//! Faults for tests of the binary: `CORACLE_TEST_FAULT=panic:NAME`, `return:NAME` or `stall:NAME`. Only builds with
//! debug assertions contain the code that reads the variable.

/// Returns whether a test asks for `fault` in the task or watchdog `name`.
#[cfg(debug_assertions)]
pub(crate) fn is_requested(fault: &str, name: &str) -> bool {
    static REQUESTED: std::sync::LazyLock<Option<String>> =
        std::sync::LazyLock::new(|| std::env::var("CORACLE_TEST_FAULT").ok());
    REQUESTED.as_deref().and_then(|requested| requested.split_once(':')) == Some((fault, name))
}

#[cfg(not(debug_assertions))]
pub(crate) const fn is_requested(_: &str, _: &str) -> bool {
    false
}

pub(crate) fn panic_if_requested(name: &str) {
    assert!(!is_requested("panic", name), "injected by a test");
}
