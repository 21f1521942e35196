//! The system clock, on which certificates and tokens depend.

use std::path::Path;

use jiff::{SignedDuration, Timestamp};

use crate::{Check, Finding};

/// 2025-01-01. An earlier time means that the clock was never set, as on a board without a real-time clock.
const EARLIEST: Timestamp = Timestamp::constant(1_735_689_600, 0);
const SKEW_MAX: SignedDuration = SignedDuration::from_mins(5);

#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    now: Timestamp,
    synchronized: bool,
    /// When the cluster's certificates were last written.
    certificates_written: Option<Timestamp>,
}

pub(crate) fn probe(data_dir: &Path) -> Clock {
    let modified = std::fs::metadata(data_dir.join("pki")).and_then(|metadata| metadata.modified());
    Clock {
        now: Timestamp::now(),
        synchronized: coracle_host::clock::is_synchronized(),
        certificates_written: modified.ok().and_then(|time| time.try_into().ok()),
    }
}

pub(crate) fn check(clock: &Clock) -> Finding {
    let now = format!("{:.0}", clock.now);
    let remedy = "set the time, for example with `timedatectl set-ntp true`";
    if clock.now < EARLIEST {
        Check::Clock.error(format!("the clock says {now}, so new certificates would be expired: {remedy}"))
    } else if clock.certificates_written.is_some_and(|written| written.duration_since(clock.now) > SKEW_MAX) {
        Check::Clock.warning(format!("the clock says {now}, before the cluster's certificates were issued: {remedy}"))
    } else if clock.synchronized {
        Check::Clock.ok(format!("{now}, synchronized"))
    } else {
        Check::Clock.note(format!("{now}, not synchronized: if that is wrong, {remedy}"))
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::lines;

    #[test]
    fn reports_an_unset_or_late_clock() {
        let now: Timestamp = "2026-06-01T12:00:00.5Z".parse().expect("time");
        let healthy = Clock { now, synchronized: true, certificates_written: Some(now + SKEW_MAX) };
        let clocks = [
            healthy,
            Clock { synchronized: false, ..healthy },
            Clock { now: now - SKEW_MAX, ..healthy },
            Clock { now: Timestamp::UNIX_EPOCH, ..healthy },
        ];
        expect![[r#"
            ok      clock      2026-06-01T12:00:00Z, synchronized
            note    clock      2026-06-01T12:00:00Z, not synchronized: if that is wrong, set the time, for example with `timedatectl set-ntp true`
            warning clock      the clock says 2026-06-01T11:55:00Z, before the cluster's certificates were issued: set the time, for example with `timedatectl set-ntp true`
            error   clock      the clock says 1970-01-01T00:00:00Z, so new certificates would be expired: set the time, for example with `timedatectl set-ntp true`
        "#]].assert_eq(&lines(clocks.iter().map(check)));
    }
}
