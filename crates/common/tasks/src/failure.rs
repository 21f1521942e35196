//! Ends the process when a task fails.

use std::any::Any;
use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};

/// The exit code after a task has failed. Source: `EX_SOFTWARE` in `sysexits.h`.
pub const FAILURE_EXIT_CODE: i32 = 70;

static IS_SUPERVISING: AtomicBool = AtomicBool::new(false);

/// From now on, a failed task ends the process. The binary calls this first. In a test that runs components in its own
/// process, a failure stays a panic of its task.
pub fn supervise() {
    IS_SUPERVISING.store(true, Ordering::SeqCst);
}

/// Call this before the runtime is dropped: tasks then lose their timers and peers in no particular order.
pub fn stop_supervising() {
    IS_SUPERVISING.store(false, Ordering::SeqCst);
}

pub(crate) fn panicked(name: &str, panic: Box<dyn Any + Send>) -> ! {
    if crate::shortage::is_lack_of_threads(&*panic) {
        fail(name, "lacks a thread");
    } else {
        fail(name, &format!("panicked: {}", message(&*panic)));
    }
    std::panic::resume_unwind(panic)
}

pub(crate) fn returned(name: &str) -> ! {
    fail(name, "ended unexpectedly");
    std::panic::resume_unwind(Box::new(format!("task \"{name}\" ended unexpectedly")))
}

/// Logs the panic of a request, and passes it on to the caller that awaits the task.
pub(crate) fn request_panicked(name: &str, panic: Box<dyn Any + Send>) -> ! {
    tracing::error!(task = name, panic = message(&*panic), "a task panicked; others are not affected");
    std::panic::resume_unwind(panic)
}

fn fail(name: &str, what: &str) {
    if IS_SUPERVISING.load(Ordering::SeqCst) {
        // Not through the log, which a filter can silence. One write, so that another thread's panic cannot split it.
        let line = format!("coracle: exiting, because task \"{name}\" {what}\n");
        let _ = std::io::stderr().write_all(line.as_bytes());
        std::process::exit(FAILURE_EXIT_CODE);
    }
}

pub(crate) fn message(panic: &(dyn Any + Send)) -> &str {
    let owned = || panic.downcast_ref::<String>().map(String::as_str);
    panic.downcast_ref::<&str>().copied().or_else(owned).unwrap_or("no message")
}
