//! A connection and the requests on it, driven by one task: a request that goes on wakes no second one, and what all of them
//! have to say by then is written at once.

use std::future::{Future, poll_fn};
use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::task::AtomicWaker;
use futures::{FutureExt as _, Stream as _};
use hyper::rt::Executor;
use tokio::io::AsyncWrite;
use tokio::task::coop;

use crate::coalesce::Waiting;

/// How often a connection and its requests are looked at before other tasks have their turn.
const ROUNDS_MAX: usize = 16;

/// The requests that began on a connection since it was last looked at.
#[derive(Clone, Default)]
pub(crate) struct Begun(Arc<Mutex<Vec<BoxFuture<'static, ()>>>>);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Begun {
    fn execute(&self, request: F) {
        // One that panics ends alone, as if it had a task of its own.
        let request = AssertUnwindSafe(request).catch_unwind().map(drop);
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(Box::pin(request));
    }
}

/// Wakes the task unless it is at work and will look again.
#[derive(Default)]
struct Sleeper {
    at_work: AtomicBool,
    task: AtomicWaker,
}

/// Notes that something can go on.
struct Bell {
    rung: AtomicBool,
    sleeper: Arc<Sleeper>,
}

impl Bell {
    fn new(sleeper: &Arc<Sleeper>) -> (Arc<Self>, Waker) {
        let bell = Arc::new(Self { rung: AtomicBool::new(true), sleeper: Arc::clone(sleeper) });
        (Arc::clone(&bell), Waker::from(bell))
    }

    fn is_rung(&self) -> bool {
        self.rung.load(Ordering::SeqCst)
    }

    /// Whether it was rung since it was last asked.
    fn answer(&self) -> bool {
        self.rung.swap(false, Ordering::SeqCst)
    }
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.rung.swap(true, Ordering::SeqCst) && !self.sleeper.at_work.load(Ordering::SeqCst) {
            self.sleeper.task.wake();
        }
    }
}

/// Ends when the connection does; requests that still run are then given up.
pub(crate) struct Driven<F, S> {
    connection: Pin<Box<F>>,
    begun: Begun,
    requests: FuturesUnordered<BoxFuture<'static, ()>>,
    waiting: Waiting<S>,
    sleeper: Arc<Sleeper>,
    of_connection: (Arc<Bell>, Waker),
    of_requests: (Arc<Bell>, Waker),
}

impl<F: Future, S: AsyncWrite + Unpin> Driven<F, S> {
    pub(crate) fn new(connection: Pin<Box<F>>, begun: Begun, waiting: Waiting<S>) -> Self {
        let sleeper = Arc::default();
        Self {
            connection,
            begun,
            requests: FuturesUnordered::new(),
            waiting,
            of_connection: Bell::new(&sleeper),
            of_requests: Bell::new(&sleeper),
            sleeper,
        }
    }

    /// For whoever has something to tell it: it is looked at again.
    pub(crate) fn inner(&mut self) -> Pin<&mut F> {
        self.of_connection.0.rung.store(true, Ordering::SeqCst);
        self.connection.as_mut()
    }

    fn poll_connection(&mut self) -> Poll<F::Output> {
        let cx = &mut Context::from_waker(&self.of_connection.1);
        let polled = self.connection.as_mut().poll(cx);
        if polled.is_ready() {
            // The last words, as far as there is room for them.
            self.waiting.write_out(cx);
        }
        polled
    }

    fn poll_requests(&mut self) {
        let requests = &mut self.requests;
        // The limit of what one task may do at once is for the connection; its requests are many.
        let all = coop::unconstrained(poll_fn(|cx| {
            while let Poll::Ready(Some(())) = Pin::new(&mut *requests).poll_next(cx) {}
            Poll::Ready(())
        }));
        let _ = pin!(all).poll(&mut Context::from_waker(&self.of_requests.1));
    }

    /// Whether requests began since the last time.
    fn take_begun(&mut self) -> bool {
        let mut begun = self.begun.0.lock().unwrap_or_else(PoisonError::into_inner);
        let some = !begun.is_empty();
        self.requests.extend(begun.drain(..));
        some
    }

    fn is_rung(&self) -> bool {
        self.of_connection.0.is_rung() || self.of_requests.0.is_rung()
    }
}

impl<F: Future, S: AsyncWrite + Unpin> Future for Driven<F, S> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        self.sleeper.task.register(cx.waker());
        self.sleeper.at_work.store(true, Ordering::SeqCst);
        for _ in 0..ROUNDS_MAX {
            if self.of_connection.0.answer()
                && let Poll::Ready(output) = self.poll_connection()
            {
                return Poll::Ready(output);
            }
            let begun = self.take_begun();
            if self.of_requests.0.answer() || begun {
                self.poll_requests();
            }
            if self.is_rung() {
                continue;
            }
            self.waiting.write_out(&mut Context::from_waker(&self.of_connection.1));
            self.sleeper.at_work.store(false, Ordering::SeqCst);
            if !self.is_rung() {
                return Poll::Pending;
            }
            self.sleeper.at_work.store(true, Ordering::SeqCst);
        }
        // Others have their turn.
        self.sleeper.at_work.store(false, Ordering::SeqCst);
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coalesce::coalescing;
    use std::time::Duration;
    use tokio::sync::oneshot;

    /// One request panics, one waits for another thread, one begins when the first two have ended.
    #[tokio::test]
    async fn requests_go_on_beside_each_other() {
        let begun = Begun::default();
        let (first, second) = (oneshot::channel::<()>(), oneshot::channel::<()>());
        begun.execute(async { panic!("expected") });
        let (ready, waits) = (second.0, first.1);
        begun.execute(async move {
            waits.await.expect("told");
            ready.send(()).expect("heard");
        });
        std::thread::spawn(move || {
            std::thread::yield_now();
            first.0.send(()).expect("heard");
        });
        let (late, ended) = (begun.clone(), second.1);
        let connection = async move {
            ended.await.expect("told");
            let (done, ended) = oneshot::channel();
            late.execute(async move { done.send("done").expect("heard") });
            ended.await.expect("told")
        };
        let (_stream, waiting) = coalescing(tokio::io::duplex(64).0, true, None);
        let driven = Driven::new(Box::pin(connection), begun, waiting);
        assert_eq!(tokio::time::timeout(Duration::from_secs(60), driven).await, Ok("done"));
    }

    /// Whoever always has something to do leaves others their turn.
    #[tokio::test]
    async fn busy_connections_give_way() {
        let begun = Begun::default();
        begun.execute(async {
            loop {
                tokio::task::yield_now().await;
            }
        });
        let (end, ended) = oneshot::channel::<()>();
        let other = tokio::spawn(async move { end.send(()) });
        let (_stream, waiting) = coalescing(tokio::io::duplex(64).0, true, None);
        let driven = Driven::new(Box::pin(ended), begun, waiting);
        assert_eq!(tokio::time::timeout(Duration::from_secs(60), driven).await, Ok(Ok(())));
        assert_eq!(other.await.expect("ran"), Ok(()));
    }
}
