//! Polling for a condition, with a timeout.

use std::fmt::Display;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// What a probe returns: `true`, `Some` or `Ok` ends the wait. The last `Err` appears in the message of a timeout.
pub trait Observation {
    /// What the wait returns.
    type Found;

    /// Returns what was found, or a description of the state that was seen instead.
    fn found(self) -> Result<Self::Found, String>;
}

impl Observation for bool {
    type Found = ();

    fn found(self) -> Result<(), String> {
        self.then_some(()).found()
    }
}

impl<T> Observation for Option<T> {
    type Found = T;

    fn found(self) -> Result<T, String> {
        self.ok_or_else(String::new)
    }
}

impl<T, E: Display> Observation for Result<T, E> {
    type Found = T;

    fn found(self) -> Result<T, String> {
        self.map_err(|state| format!(": {state:#}"))
    }
}

/// Calls `probe` until it finds something, and fails after `limit`. `what` names the condition in the error.
pub fn try_wait_for<O: Observation>(what: &str, limit: Duration, mut probe: impl FnMut() -> O) -> Result<O::Found> {
    let start = Instant::now();
    loop {
        let asked = Instant::now();
        match probe().found() {
            Ok(found) => return Ok(found),
            Err(state) if asked - start > limit => bail!("gave up waiting for {what} after {limit:?}{state}"),
            Err(_) => std::thread::sleep(pause(start.elapsed(), asked.elapsed())),
        }
    }
}

/// Like [`try_wait_for`], but panics after `limit`.
#[track_caller]
pub fn wait_for<O: Observation>(what: &str, limit: Duration, probe: impl FnMut() -> O) -> O::Found {
    match try_wait_for(what, limit, probe) {
        Ok(found) => found,
        Err(error) => panic!("{error}"),
    }
}

/// Like [`wait_for`], on tokio's clock.
pub async fn wait_for_async<O: Observation>(
    what: &str,
    limit: Duration,
    mut probe: impl AsyncFnMut() -> O,
) -> O::Found {
    let start = tokio::time::Instant::now();
    loop {
        let asked = tokio::time::Instant::now();
        let state = match probe().await.found() {
            Ok(found) => return found,
            Err(state) => state,
        };
        assert!(asked - start <= limit, "gave up waiting for {what} after {limit:?}{state}");
        tokio::time::sleep(pause(start.elapsed(), asked.elapsed())).await;
    }
}

/// Repeats `run` until it succeeds and prints `expected`. `script` names it in the error.
pub fn wait_for_output(script: &str, expected: &str, limit: Duration, run: impl Fn() -> Result<String>) -> Result<()> {
    try_wait_for(&format!("`{script}` to print {expected:?}"), limit, || match run()? {
        output if output == expected => Ok(()),
        output => bail!("it prints {output:?}"),
    })
}

/// A probe that starts kubectl costs more CPU than the cluster that it waits for. So the pause grows with the cost of
/// the probe, and with the time already waited, of which it adds at most a tenth.
fn pause(waited: Duration, probe_took: Duration) -> Duration {
    (waited / 10).max(probe_took * 4).clamp(PAUSE_MIN, PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returns_what_the_probe_finds() {
        let mut results = [None, None, Some(7)].into_iter();
        assert_eq!(wait_for("a number", Duration::from_secs(600), || results.next()?), 7);
    }

    #[test]
    fn a_timeout_shows_the_last_state() {
        let error = wait_for_output("echo", "a", Duration::ZERO, || Ok("b".to_owned())).expect_err("never prints a");
        assert_eq!(error.to_string(), r#"gave up waiting for `echo` to print "a" after 0ns: it prints "b""#);
    }
}
