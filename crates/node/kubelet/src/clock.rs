//! The boundary between the wall clock and the monotonic one.
//!
//! Timers and ages are `Instant`s. A wall-clock time from the runtime or a status is converted once, when it is first
//! seen. Only the expiry of tokens follows the wall clock.

use std::time::{Duration, Instant};

use coracle_tasks::Clock;
use jiff::{SignedDuration, Timestamp};

use crate::context::Ctx;

/// Smaller corrections of the wall clock are ignored until they add up.
const JUMP_MIN: Duration = Duration::from_secs(5);

/// Returns the monotonic time as Tokio's timers see it, so that a simulation can run pods faster than real time.
pub(crate) fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// Returns when the wall clock showed `time`, or the present if that seems to lie ahead.
pub(crate) fn instant_of(clock: &Clock, time: Timestamp) -> Instant {
    let now = now();
    let age = Duration::try_from(clock.now().duration_since(time)).unwrap_or_default();
    now.checked_sub(age).unwrap_or(now)
}

/// Waits until `wake`, or for ever without one.
pub(crate) async fn sleep_until(wake: Option<Instant>) {
    match wake {
        Some(wake) => tokio::time::sleep_until(wake.into()).await,
        None => std::future::pending().await,
    }
}

/// Has all pods check their tokens after the wall clock was set or the machine was suspended. No timer notices either.
pub(crate) async fn watch_jumps(ctx: Ctx) {
    let clock = &ctx.config.clock;
    let mut known = ctx.clock_offset;
    loop {
        tokio::time::sleep(ctx.config.monitor_interval).await;
        let jump = offset(clock) - known;
        if jump.unsigned_abs() >= JUMP_MIN {
            tracing::info!(seconds = jump.as_secs(), "the wall clock has jumped; checking the tokens of all pods");
            known += jump;
            ctx.workers.wake_all();
        }
    }
}

/// Returns how far the wall clock is ahead of the steady one.
pub(crate) fn offset(clock: &Clock) -> SignedDuration {
    clock.now().duration_since(clock.steady())
}
