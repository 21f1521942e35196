//! The order of Coracle's releases, and the oldest one that may still run.

/// The oldest release that may run beside this one, as a node or as the shim of a pod. Data has no such limit.
pub const OLDEST: &str = "0.8.0";

/// Returns whether a program of this release may run beside this one. It may not if the text names no release.
#[must_use]
pub fn may_run(release: &str) -> bool {
    precedence(release) >= precedence(OLDEST)
}

/// Returns a key that orders releases, or `None` if the text names none. The pre-releases of one release count as equal.
#[must_use]
pub fn precedence(release: &str) -> Option<([u64; 3], bool)> {
    let release = release.split('+').next()?;
    let numbers: Option<Vec<u64>> = release.split('-').next()?.split('.').map(|number| number.parse().ok()).collect();
    Some((numbers?.try_into().ok()?, !release.contains('-')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_ordered_by_their_numbers() {
        let ascending = ["1.x", "0.3.0", "0.9.0+local-1", "0.10.0-rc.1", "0.10.0", "1.0.0"];
        assert!(ascending.map(precedence).is_sorted_by(|one, other| one < other));
    }

    #[test]
    fn this_release_may_run_and_an_old_or_unknown_one_may_not() {
        assert_eq!([env!("CARGO_PKG_VERSION"), OLDEST, "0.7.0", ""].map(may_run), [true, true, false, false]);
    }
}
