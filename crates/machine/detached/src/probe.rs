//! The liveness probe of a detached process: a byte that it echoes on a socket of its own.

use std::convert::Infallible;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_tasks::Watchdog;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

const PERIOD: Duration = Duration::from_secs(2);
/// After this long without a response, the health endpoints fail.
const UNHEALTHY_TIME: Duration = Duration::from_secs(5);
/// Periods are counted instead of time, so that a machine that was paused replaces nothing.
const MISSED_PERIODS_MAX: u32 = 15;
/// Before it serves, a process loads its whole state at once.
const STARTUP_MISSED_PERIODS_MAX: u32 = 45;

/// Probes a process until it hangs or exits.
pub(super) async fn ask(
    mut socket: impl AsyncRead + AsyncWrite + Unpin,
    name: &'static str,
    serves: &AtomicBool,
) -> io::Result<Infallible> {
    let watchdog = Watchdog::new(name, UNHEALTHY_TIME);
    loop {
        let serves = serves.load(Ordering::Relaxed);
        let periods_max = if serves { MISSED_PERIODS_MAX } else { STARTUP_MISSED_PERIODS_MAX };
        let busy = serves.then(|| watchdog.busy());
        socket.write_u8(0).await?;

        let mut missed = 0;
        while tokio::time::timeout(PERIOD, socket.read_u8()).await.ok().transpose()?.is_none() {
            missed += 1;
            if missed == periods_max {
                return Err(io::Error::new(io::ErrorKind::TimedOut, format!("no response for {:?}", PERIOD * missed)));
            }
        }
        drop(busy);
        tokio::time::sleep(PERIOD).await;
    }
}

/// Runs the `work` of a process, and responds to each probe once `check` has completed. Both share a thread, so work that
/// blocks stops the responses.
pub(crate) async fn respond_during(
    socket: std::os::unix::net::UnixStream,
    check: impl AsyncFn(),
    work: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let mut socket = tokio::net::UnixStream::from_std(socket)?;
    let respond = async {
        while let Ok(byte) = socket.read_u8().await {
            check().await;
            let _ = socket.write_u8(byte).await;
        }
        // Coracle has stopped, and the process serves on.
        std::future::pending().await
    };
    tokio::select! {
        result = work => result,
        result = respond => result,
    }
}
