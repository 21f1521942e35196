//! Spares a busy task from polling what it rarely waits for. `select!` polls all of its branches at every wake-up, and a
//! cancellation token takes two locks for that.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// Awaits a future, and polls it again only once it has asked for that.
pub(crate) async fn when_woken<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    let mut last: Option<Arc<Signal>> = None;

    poll_fn(move |context| {
        if last.as_ref().is_some_and(|signal| signal.will_wake(context.waker())) {
            return Poll::Pending;
        }

        let signal = Arc::new(Signal { task: context.waker().clone(), is_woken: AtomicBool::new(false) });
        last = Some(signal.clone());
        future.as_mut().poll(&mut Context::from_waker(&signal.into()))
    })
    .await
}

/// The waker of one poll.
struct Signal {
    task: Waker,
    is_woken: AtomicBool,
}

impl Signal {
    fn will_wake(&self, task: &Waker) -> bool {
        !self.is_woken.load(Ordering::Acquire) && self.task.will_wake(task)
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn polls_only_after_a_wake_up_or_for_another_task() {
        let wakers = RefCell::new(Vec::new());
        let mut future = pin!(when_woken(poll_fn(|context| {
            wakers.borrow_mut().push(context.waker().clone());
            Poll::<()>::Pending
        })));
        let mut count_polls = |waker: &Waker| {
            assert!(future.as_mut().poll(&mut Context::from_waker(waker)).is_pending());
            wakers.borrow().len()
        };
        let task = Arc::new(Signal { task: Waker::noop().clone(), is_woken: AtomicBool::new(false) });
        let waker = Waker::from(task.clone());
        assert_eq!([count_polls(&waker), count_polls(&waker)], [1, 1]);

        wakers.borrow()[0].wake_by_ref();
        assert!(task.is_woken.load(Ordering::Acquire));
        assert_eq!([count_polls(&waker), count_polls(&waker), count_polls(Waker::noop())], [2, 2, 3]);
    }
}
