//! Drives a connection and all its requests on one task, so that progress on a request wakes no second task and the
//! output of all requests is flushed together.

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

use crate::coalesce::Flusher;

/// Polling rounds before the task yields.
const ROUNDS_MAX: usize = 16;

/// A hyper executor that queues new request futures for the [`ConnectionDriver`].
#[derive(Clone, Default)]
pub(crate) struct RequestExecutor(Arc<Mutex<Vec<BoxFuture<'static, ()>>>>);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for RequestExecutor {
    fn execute(&self, request: F) {
        // Contain a panic to its request, as a separate task would.
        let request = AssertUnwindSafe(request).catch_unwind().map(drop);
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(Box::pin(request));
    }
}

/// The task's waker, and whether the task is being polled and so needs no wake-up.
#[derive(Default)]
struct TaskState {
    is_polling: AtomicBool,
    task: AtomicWaker,
}

/// A waker that records which part of the driver can make progress.
struct WakeFlag {
    woken: AtomicBool,
    state: Arc<TaskState>,
}

impl WakeFlag {
    fn new(state: &Arc<TaskState>) -> (Arc<Self>, Waker) {
        let flag = Arc::new(Self { woken: AtomicBool::new(true), state: Arc::clone(state) });
        (Arc::clone(&flag), Waker::from(flag))
    }

    fn is_woken(&self) -> bool {
        self.woken.load(Ordering::SeqCst)
    }

    /// Returns and clears the flag.
    fn take(&self) -> bool {
        self.woken.swap(false, Ordering::SeqCst)
    }
}

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.woken.swap(true, Ordering::SeqCst) && !self.state.is_polling.load(Ordering::SeqCst) {
            self.state.task.wake();
        }
    }
}

/// A future that completes with the connection. Requests that are still running are then cancelled.
pub(crate) struct ConnectionDriver<F, S> {
    connection: Pin<Box<F>>,
    executor: RequestExecutor,
    requests: FuturesUnordered<BoxFuture<'static, ()>>,
    flusher: Flusher<S>,
    state: Arc<TaskState>,
    connection_waker: (Arc<WakeFlag>, Waker),
    requests_waker: (Arc<WakeFlag>, Waker),
}

impl<F: Future, S: AsyncWrite + Unpin> ConnectionDriver<F, S> {
    pub(crate) fn new(connection: Pin<Box<F>>, executor: RequestExecutor, flusher: Flusher<S>) -> Self {
        let state = Arc::default();
        Self {
            connection,
            executor,
            requests: FuturesUnordered::new(),
            flusher,
            connection_waker: WakeFlag::new(&state),
            requests_waker: WakeFlag::new(&state),
            state,
        }
    }

    /// Returns the connection and marks it to be polled again.
    pub(crate) fn inner(&mut self) -> Pin<&mut F> {
        self.connection_waker.0.woken.store(true, Ordering::SeqCst);
        self.connection.as_mut()
    }

    fn poll_connection(&mut self) -> Poll<F::Output> {
        let cx = &mut Context::from_waker(&self.connection_waker.1);
        let polled = self.connection.as_mut().poll(cx);
        if polled.is_ready() {
            // Flush the final bytes, as far as the socket accepts them.
            self.flusher.write_out(cx);
        }
        polled
    }

    fn poll_requests(&mut self) {
        let requests = &mut self.requests;
        // Tokio's cooperative budget applies to the connection. It is too small to share among all requests.
        let all = coop::unconstrained(poll_fn(|cx| {
            while let Poll::Ready(Some(())) = Pin::new(&mut *requests).poll_next(cx) {}
            Poll::Ready(())
        }));
        let _ = pin!(all).poll(&mut Context::from_waker(&self.requests_waker.1));
    }

    /// Adopts newly started requests and returns whether there were any.
    fn take_new_requests(&mut self) -> bool {
        let mut executor = self.executor.0.lock().unwrap_or_else(PoisonError::into_inner);
        let has_new = !executor.is_empty();
        self.requests.extend(executor.drain(..));
        has_new
    }

    fn is_woken(&self) -> bool {
        self.connection_waker.0.is_woken() || self.requests_waker.0.is_woken()
    }
}

impl<F: Future, S: AsyncWrite + Unpin> Future for ConnectionDriver<F, S> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        self.state.task.register(cx.waker());
        self.state.is_polling.store(true, Ordering::SeqCst);
        for _ in 0..ROUNDS_MAX {
            if self.connection_waker.0.take()
                && let Poll::Ready(output) = self.poll_connection()
            {
                return Poll::Ready(output);
            }
            let has_new = self.take_new_requests();
            if self.requests_waker.0.take() || has_new {
                self.poll_requests();
            }
            if self.is_woken() {
                continue;
            }
            self.flusher.write_out(&mut Context::from_waker(&self.connection_waker.1));
            self.state.is_polling.store(false, Ordering::SeqCst);
            if !self.is_woken() {
                return Poll::Pending;
            }
            self.state.is_polling.store(true, Ordering::SeqCst);
        }
        // Yield to other tasks.
        self.state.is_polling.store(false, Ordering::SeqCst);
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

    /// One request panics, one waits for another thread, and a third starts after both have ended.
    #[tokio::test]
    async fn requests_run_concurrently() {
        let executor = RequestExecutor::default();
        let first = oneshot::channel::<()>();
        let second = oneshot::channel::<()>();
        executor.execute(async { panic!("expected") });
        let ready = second.0;
        let waits = first.1;
        executor.execute(async move {
            waits.await.expect("received");
            ready.send(()).expect("sent");
        });
        std::thread::spawn(move || {
            std::thread::yield_now();
            first.0.send(()).expect("sent");
        });
        let late = executor.clone();
        let ended = second.1;
        let connection = async move {
            ended.await.expect("received");
            let (done, ended) = oneshot::channel();
            late.execute(async move { done.send("done").expect("sent") });
            ended.await.expect("received")
        };
        let (_stream, flusher) = coalescing(tokio::io::duplex(64).0, true);
        let driver = ConnectionDriver::new(Box::pin(connection), executor, flusher);
        assert_eq!(tokio::time::timeout(Duration::from_secs(60), driver).await, Ok("done"));
    }

    #[tokio::test]
    async fn busy_connections_yield() {
        let executor = RequestExecutor::default();
        executor.execute(async {
            loop {
                tokio::task::yield_now().await;
            }
        });
        let (end, ended) = oneshot::channel::<()>();
        let other = tokio::spawn(async move { end.send(()) });
        let (_stream, flusher) = coalescing(tokio::io::duplex(64).0, true);
        let driver = ConnectionDriver::new(Box::pin(ended), executor, flusher);
        assert_eq!(tokio::time::timeout(Duration::from_secs(60), driver).await, Ok(Ok(())));
        assert_eq!(other.await.expect("ran"), Ok(()));
    }
}
