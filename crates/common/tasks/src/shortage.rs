//! Turns the lack of threads into an error. tokio and scoped threads panic instead, or wait for ever.

use std::any::Any;
use std::io;

use tokio::runtime::{Builder, Runtime};

use crate::failure::message;

/// How the panics of tokio and of `std` begin. They have no type of their own.
const PANICS: [&str; 2] = ["OS can't spawn worker thread", "failed to spawn thread"];
const ERROR: &str =
    "cannot start a thread: the limit of processes (`ulimit -u`, or a cgroup's pids.max) or of memory is reached";

/// From now on, a thread that cannot start gives one line on standard error. If the main thread needs it, the process exits with 1.
pub fn report_lack_of_threads() {
    let print_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if !is_lack_of_threads(panic.payload()) {
            return print_panic(panic);
        }
        crate::complain!("coracle: {ERROR}");
        // Unwinding would wait for the threads of a runtime that has none.
        if std::thread::current().name() == Some("main") {
            std::process::exit(1);
        }
    }));
}

/// Builds a runtime with worker threads. Fails unless one more thread can start, because blocking calls would wait for it.
pub fn start_runtime(builder: &mut Builder) -> io::Result<Runtime> {
    let runtime = builder.build()?;
    match std::thread::Builder::new().spawn(|| ()) {
        Ok(probe) => drop(probe.join()),
        Err(error) => {
            runtime.shutdown_background();
            return Err(io::Error::new(error.kind(), ERROR));
        }
    }
    Ok(runtime)
}

pub(crate) fn is_lack_of_threads(panic: &(dyn Any + Send)) -> bool {
    PANICS.iter().any(|start| message(panic).starts_with(start))
}
