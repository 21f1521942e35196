//! Runs a function on many threads, for state that only its own thread can reach, such as the allocator's.

use std::io;
use std::sync::LazyLock;

use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

static LATEST: LazyLock<watch::Sender<fn()>> = LazyLock::new(|| watch::Sender::<fn()>::new(|| ()));

/// Wakes each thread that follows broadcasts, to call `function`. A busy thread calls only the latest one.
pub fn send(function: fn()) {
    LATEST.send_replace(function);
}

/// Calls the functions that are sent from now on, on the thread that polls the future. Never ends.
pub fn follow() -> impl Future<Output = ()> {
    let mut latest = LATEST.subscribe();
    async move {
        while latest.changed().await.is_ok() {
            let function = *latest.borrow_and_update();
            function();
        }
    }
}

/// Builds the runtime of one long-lived thread, which then follows broadcasts.
pub fn runtime(builder: &mut Builder) -> io::Result<Runtime> {
    let runtime = builder.build()?;
    crate::Task::finite("broadcasts", follow()).spawn_on(runtime.handle());
    Ok(runtime)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::Notify;

    use super::*;

    #[test]
    fn a_waiting_thread_calls_the_function() {
        static CALLED: Notify = Notify::const_new();
        let runtime = runtime(Builder::new_current_thread().enable_time()).expect("a runtime");
        let called = async { tokio::time::timeout(Duration::from_secs(60), CALLED.notified()).await };
        let waiting = crate::spawn_thread("waiting", move || runtime.block_on(called)).expect("a thread");

        send(|| {
            assert_eq!(std::thread::current().name(), Some("waiting"));
            CALLED.notify_one();
        });
        assert!(waiting.join().expect("no panic").is_ok());
    }
}
