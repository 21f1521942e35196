//! Checks that a peer has worked while it was timed. A peer that waits for a time-out would make Coracle look fast.

use super::figures::number;

/// Marks a row that must not be published.
pub const UNEXPLAINED: &str = "**mostly waits, for an unknown cause**";
/// A peer mostly waits if the machine keeps less of one core busy.
const BUSY_SHARE_MIN: f64 = 0.5;

/// The milliseconds that a measurement took.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    pub wall: f64,
    pub cpu: f64,
}

/// Returns whether waiting makes a figure worse. That holds for times and rates, but not for CPU times and sizes.
pub fn needs_clock(name: &str, unit: &str) -> bool {
    unit.ends_with("/s") || (["s", "ms", "µs"].contains(&unit) && !name.contains("CPU"))
}

/// Describes the mean of the peer's measurements. Returns `None` if there are none.
pub fn describe(clocks: &[Clock], waits_for: Option<&str>) -> Option<String> {
    let count = f64::from(u32::try_from(clocks.len()).ok().filter(|count| *count > 0)?);
    let wall = clocks.iter().map(|clock| clock.wall).sum::<f64>() / count;
    let cpu = clocks.iter().map(|clock| clock.cpu).sum::<f64>() / count;

    let times = format!("{} ms of CPU in {} ms", number(cpu), number(wall));
    Some(match waits_for {
        Some(cause) => format!("{times}; waits for {cause}"),
        None if cpu < BUSY_SHARE_MIN * wall => format!("{times}; {UNEXPLAINED}"),
        None => times,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_that_mostly_waits_needs_a_cause() {
        let waiting = [Clock { wall: 17_000.0, cpu: 3400.0 }];
        assert!(describe(&waiting, None).expect("a text").ends_with(UNEXPLAINED));
        assert_eq!(
            describe(&waiting, Some("a timer")).expect("a text"),
            "3,400 ms of CPU in 17,000 ms; waits for a timer"
        );

        let working = [Clock { wall: 4.0, cpu: 0.0 }, Clock { wall: 8.0, cpu: 10.0 }];
        assert_eq!(describe(&working, None).expect("a text"), "5 ms of CPU in 6 ms");
    }
}
