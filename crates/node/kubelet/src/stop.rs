//! Stops one container: preStop hook, stop signal, grace period, SIGKILL. Every stop goes through [`stop`].
//!
//! The [`Marks`] say how far an earlier attempt came, so the hook runs once and the signal is sent once.

mod marks;

use std::time::Duration;

use coracle_cri::{ContainerState, Error, RuntimeService};
use coracle_plan_pods::MINIMUM_GRACE_SECONDS;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

pub(crate) use marks::{Mark, Marks};

const GRACE_MIN: Duration = Duration::from_secs(MINIMUM_GRACE_SECONDS.unsigned_abs());
/// The runtime responds only when the container has exited. A call that has lasted this long has sent the signal.
const SIGNAL_TIME: Duration = Duration::from_millis(250);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the deadline for a grace period, capped at about a century so that the clock cannot overflow.
pub(crate) fn deadline_in(seconds: i64) -> Instant {
    let seconds = u32::try_from(seconds.max(0)).unwrap_or(u32::MAX);
    Instant::now() + Duration::from_secs(seconds.into())
}

/// Runs the container's preStop `hook`, waits for its `turn`, and stops it. The `deadline` may move closer meanwhile.
pub(crate) async fn stop(
    runtime: &dyn RuntimeService,
    marks: &Marks,
    id: &str,
    hook: Option<impl Future<Output = ()>>,
    turn: impl Future<Output = ()>,
    deadline: watch::Receiver<Instant>,
) -> coracle_cri::Result<()> {
    // Dropping it kills its process. As upstream, a hook that overruns lasts as long as its container.
    let mut hook = hook.map(Box::pin);
    let has_time = *deadline.borrow() > Instant::now();
    if let Some(run) = &mut hook
        && has_time
        && !marks.has(Mark::HookRan, id)
    {
        tokio::select! {
            () = run => {}
            () = passed(deadline.clone()) => {}
        }
        marks.set(Mark::HookRan, id).await;
    }
    tokio::select! {
        () = turn => {}
        () = passed(deadline.clone()) => {}
    }

    let earliest_kill = Instant::now() + GRACE_MIN;
    let first_deadline = earliest_kill.max(*deadline.borrow());
    let is_signaled = marks.has(Mark::Signaled, id);
    let must_kill = async {
        passed(deadline.clone()).await;
        sleep_until(earliest_kill).await;
        // The runtime itself keeps the deadline that it was given with the signal.
        if !is_signaled && earliest_kill.max(*deadline.borrow()) >= first_deadline {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        result = signal(runtime, marks, id, first_deadline), if !is_signaled => result,
        () = exited(runtime, id), if is_signaled => Ok(()),
        // Without a timeout, the runtime sends no stop signal.
        () = must_kill => runtime.stop_container(id, Duration::ZERO).await,
    }
}

/// Sends the stop signal, and has the runtime kill the container at `deadline`.
async fn signal(runtime: &dyn RuntimeService, marks: &Marks, id: &str, deadline: Instant) -> coracle_cri::Result<()> {
    let mut call = runtime.stop_container(id, deadline.saturating_duration_since(Instant::now()).max(GRACE_MIN));
    if let Ok(result) = timeout(SIGNAL_TIME, &mut call).await {
        return result;
    }

    marks.set(Mark::Signaled, id).await;
    let result = call.await;
    // The call may never have reached the runtime, and a second signal is better than none.
    if result.as_ref().is_err_and(|error| !matches!(error, Error::DeadlineExceeded(_))) {
        marks.clear(Mark::Signaled, id).await;
    }
    result
}

async fn exited(runtime: &dyn RuntimeService, id: &str) {
    loop {
        match runtime.container_status(id).await {
            Ok(status) if status.state == ContainerState::Exited => return,
            Err(Error::NotFound(_)) => return,
            _ => sleep(EXIT_POLL_INTERVAL).await,
        }
    }
}

/// Waits for a deadline, following changes to it.
async fn passed(mut deadline: watch::Receiver<Instant>) {
    loop {
        let at = *deadline.borrow_and_update();
        tokio::select! {
            () = sleep_until(at) => return,
            Ok(()) = deadline.changed() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extreme_grace_periods_do_not_overflow() {
        let left = |seconds| deadline_in(seconds).saturating_duration_since(Instant::now()).as_secs();
        assert!(left(i64::MAX) > 1_000_000_000 && left(-1) == 0);
    }
}
