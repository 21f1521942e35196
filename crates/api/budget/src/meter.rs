//! The meter of a thread.

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::Fault;

/// The limit of steps, and cancellation, are checked once in this many steps.
const STEPS_PER_CHECK: u64 = 1024;

/// An amount of work.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cost {
    /// An estimate of the memory of what was produced.
    pub bytes: u64,
    /// Small units of work, such as a comparison or the lookup of a field.
    pub steps: u64,
}

#[derive(Clone, Copy)]
struct Budget {
    start: Cost,
    limit: Cost,
}

thread_local! {
    static BYTES: Cell<u64> = const { Cell::new(0) };
    static STEPS: Cell<u64> = const { Cell::new(0) };
    /// The count of steps at which the next check is due.
    static NEXT_CHECK: Cell<u64> = const { Cell::new(0) };
    static BUDGET: Cell<Option<Budget>> = const { Cell::new(None) };
    static CANCELLED: RefCell<Option<Arc<AtomicBool>>> = const { RefCell::new(None) };
}

impl Cost {
    /// What one planner, compiler or admission step may spend on one object.
    pub const OBJECT_MAX: Self = Self { bytes: 64 << 20, steps: 50_000_000 };

    /// Subtracts each part, down to zero.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        Self { bytes: self.bytes.saturating_sub(other.bytes), steps: self.steps.saturating_sub(other.steps) }
    }
}

/// Runs `work` within `limit`. Fails if it is over budget, is cancelled or panics.
pub fn run<T>(limit: Cost, work: impl FnOnce() -> T) -> Result<T, Fault> {
    contain(|| limited(limit, work))
}

/// Runs `work` without a limit of its own. Fails if it panics, or if [`limited`] work in it ends early.
pub fn contain<T>(work: impl FnOnce() -> T) -> Result<T, Fault> {
    catch_unwind(AssertUnwindSafe(work)).map_err(Fault::from_unwind)
}

/// Like [`run`], but a fault unwinds further, to a caller that passes it to [`Fault::from_unwind`]. While `work` runs,
/// its limit replaces that of an enclosing budget.
pub fn limited<T>(limit: Cost, work: impl FnOnce() -> T) -> T {
    let outer = BUDGET.replace(Some(Budget { start: charged(), limit }));
    let _restore = OnDrop(|| BUDGET.set(outer));
    NEXT_CHECK.set(0);
    work()
}

/// Runs `work` so that the budgets in it end with [`Fault::Cancelled`] once another thread sets `cancelled`.
pub fn cancellable<T>(cancelled: &Arc<AtomicBool>, work: impl FnOnce() -> T) -> T {
    let mut outer = CANCELLED.replace(Some(cancelled.clone()));
    let _restore = OnDrop(|| CANCELLED.set(outer.take()));
    work()
}

/// Charges for steps that are about to be taken. Unwinds if the budget is exhausted.
#[inline]
pub fn spend(steps: usize) {
    let total = STEPS.get().saturating_add(steps as u64);
    STEPS.set(total);
    if total >= NEXT_CHECK.get() {
        check();
    }
}

/// Charges for bytes that are about to be produced. Unwinds if the budget is exhausted.
pub fn produce(bytes: usize) {
    BYTES.set(BYTES.get().saturating_add(bytes as u64));
    check();
}

/// Returns all that was ever charged on this thread.
#[must_use]
pub fn charged() -> Cost {
    Cost { bytes: BYTES.get(), steps: STEPS.get() }
}

fn check() {
    NEXT_CHECK.set(STEPS.get().saturating_add(STEPS_PER_CHECK));
    let Some(Budget { start, limit }) = BUDGET.get() else { return };

    let used = charged().minus(start);
    let fault = if used.bytes > limit.bytes {
        Fault::Bytes(limit.bytes)
    } else if used.steps > limit.steps {
        Fault::Steps(limit.steps)
    } else if CANCELLED.with_borrow(|flag| flag.as_ref().is_some_and(|flag| flag.load(Ordering::Relaxed))) {
        Fault::Cancelled
    } else {
        return;
    };

    // Unwinding from a destructor during an unwind would abort the process.
    if !std::thread::panicking() {
        resume_unwind(Box::new(fault));
    }
}

struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: Cost = Cost { bytes: 100, steps: 100 };

    fn work_long() {
        (0..100_000).for_each(|_| spend(1));
    }

    #[test]
    fn work_ends_at_its_limit_and_the_next_starts_afresh() {
        assert_eq!(run(SMALL, work_long), Err(Fault::Steps(100)));
        assert_eq!(run(SMALL, || produce(101)), Err(Fault::Bytes(100)));
        assert_eq!(run(SMALL, || produce(100)), Ok(()));
        assert_eq!(contain(work_long), Ok(()));
    }

    #[test]
    fn an_outer_budget_applies_again_after_an_inner_fault() {
        let outer = run(Cost { bytes: 500, ..SMALL }, || {
            assert_eq!(run(SMALL, || produce(300)), Err(Fault::Bytes(100)));
            produce(300);
        });
        assert_eq!(outer, Err(Fault::Bytes(500)));
    }

    #[test]
    fn a_panic_keeps_its_message() {
        assert_eq!(run::<()>(SMALL, || panic!("broken")), Err(Fault::Panic("broken".to_owned())));
    }

    #[test]
    fn only_work_within_a_budget_is_cancelled() {
        cancellable(&Arc::new(AtomicBool::new(true)), || {
            assert_eq!(contain(work_long), Ok(()));
            assert_eq!(run(Cost::OBJECT_MAX, work_long), Err(Fault::Cancelled));
        });
        assert_eq!(run(Cost::OBJECT_MAX, work_long), Ok(()));
    }
}
